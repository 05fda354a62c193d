"""Represent sets of nodes as integers, and a number for every node as bit planes. All functions are pure.

Each node has a row number. A set of nodes is an integer in which bit ``row`` is set if the node is in the set. So
``&``, ``|`` and ``bit_count`` process all nodes at once, in C. To store one number for every node, plane ``i`` is the
set of nodes whose number has the binary digit 2**i. Planes are immutable tuples, so a caller can keep them while others
are computed from them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from controlplane.base.rand import Rand

__all__ = ["FreeAmounts", "Planes", "add", "counted", "draw", "levels", "plus", "points", "rows_of", "take_one"]

Planes = tuple[int, ...]


def add(numbers: Planes, nodes: int, amount: int = 1) -> Planes:
    """Add ``amount`` to the number of each of these nodes."""
    planes = list(numbers)
    digit = carry = 0
    while amount or carry:
        if digit == len(planes):
            planes.append(0)
        more = nodes if amount & 1 else 0
        before = planes[digit]
        planes[digit] = before ^ more ^ carry
        carry = before & more | carry & (before ^ more)
        amount >>= 1
        digit += 1
    return tuple(planes)


def take_one(numbers: Planes, node: int) -> Planes:
    """Subtract one from the number of a node, which must be at least one. The result is empty when all numbers are
    0."""
    planes = list(numbers)
    for digit, plane in enumerate(planes):
        planes[digit] = plane ^ node
        if plane & node:
            break
    while planes and not planes[-1]:
        planes.pop()
    return tuple(planes)


def plus(numbers: Planes, others: Planes) -> Planes:
    """Add two numbers for every node."""
    for digit, plane in enumerate(others):
        numbers = add(numbers, plane, 1 << digit)
    return numbers


def counted(numbers: Planes) -> int:
    """The nodes whose number is greater than 0."""
    nodes = 0
    for plane in numbers:
        nodes |= plane
    return nodes


def levels(numbers: Planes, nodes: int) -> dict[int, int]:
    """Group these nodes by their number."""
    found = {0: nodes} if nodes else {}
    for digit, plane in enumerate(numbers):
        if not plane & nodes:
            continue
        split: dict[int, int] = {}
        for number, members in found.items():
            there = members & plane
            if there:
                split[number | 1 << digit] = there
            if there != members:
                split[number] = members ^ there
        found = split
    return found


def points(numbers: Mapping[int, int], low: int, high: int) -> dict[int, int]:
    """Convert numbers to scores from 0 for ``low`` to 100 for ``high``, as Kubernetes does. The result may omit nodes
    with score 0."""
    scores: dict[int, int] = {}
    if high > low:
        for number, nodes in numbers.items():
            score = round(100 * (min(max(number, low), high) - low) / (high - low))
            scores[score] = scores.get(score, 0) | nodes
    return scores


def rows_of(nodes: int) -> Iterator[int]:
    """Iterate over the rows of a set. This is efficient only for small sets."""
    while nodes:
        node = nodes & -nodes
        yield node.bit_length() - 1
        nodes ^= node


def draw(nodes: int, rand: Rand) -> int:
    """Choose a random row from a set, which must not be empty. All nodes are equally likely."""
    count = nodes.bit_count()
    nth = rand.randint(0, count - 1) if count > 1 else 0
    row = 0
    while count > 1:  # continue with the lower or the upper half of the rows
        half = nodes.bit_length() // 2
        lower = nodes & (1 << half) - 1
        below = lower.bit_count()
        if nth < below:
            nodes, count = lower, below
        else:
            nodes, count, nth, row = nodes >> half, count - below, nth - below, row + half
    return row + nodes.bit_length() - 1


class FreeAmounts:
    """The free amount of a resource on every node. It is negative where the usage exceeds the capacity."""

    __slots__ = ("_planes", "left")

    def __init__(self, rows: int) -> None:
        self.left = [0] * rows
        self._planes: list[int] = []

    def copy(self) -> FreeAmounts:
        made = FreeAmounts(0)
        made.left = self.left.copy()
        made._planes = self._planes.copy()
        return made

    def change(self, row: int, by: int) -> None:
        """Change the free amount of a node."""
        before = self.left[row]
        after = self.left[row] = before + by
        digits = before ^ after if before | after >= 0 else max(0, before) ^ max(0, after)
        if digits.bit_length() > len(self._planes):
            self._planes.extend([0] * (digits.bit_length() - len(self._planes)))
        node = 1 << row
        while digits:
            digit = digits.bit_length() - 1
            self._planes[digit] ^= node
            digits ^= 1 << digit

    def at_least(self, amount: int, nodes: int) -> int:
        """The nodes in ``nodes`` that have at least ``amount`` free. ``amount`` must be greater than 0."""
        if amount.bit_length() > len(self._planes):
            return 0
        enough = nodes  # nodes that have enough according to the digits seen so far, starting with the lowest
        zeros = (amount & -amount).bit_length() - 1  # these lowest digits exclude no node
        amount >>= zeros
        for plane in self._planes[zeros:]:
            enough = enough & plane if amount & 1 else enough | plane
            amount >>= 1
        return enough & nodes
