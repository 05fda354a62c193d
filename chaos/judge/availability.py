"""Measures how well clients were served in a part of a history: gaps, failures and counts."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Final

from chaos.history import KEYED, WRITES, Op, Stalled

__all__ = [
    "LEASE_GONE",
    "AvailabilitySecond",
    "ClientResults",
    "Timeline",
    "Window",
    "longest_gap",
    "per_second",
    "percentile",
    "served",
]

#: Error message for a write with an expired lease. This is a correct answer, not a failure of the service. A separate
#: rule checks whether the lease expired too early.
LEASE_GONE: Final = "requested lease not found"
_LEASING: Final = frozenset({"grant", "keepalive", "revoke"})
_BLOCK: Final = 512


@dataclass(frozen=True, slots=True)
class Window:
    """A period of time: ``begin_ns`` <= t <= ``end_ns``."""

    begin_ns: int
    end_ns: int

    @property
    def seconds(self) -> float:
        """Length of the window in seconds."""
        return (self.end_ns - self.begin_ns) / 1e9

    def stalled_s(self, stalls: Iterable[Stalled]) -> float:
        """Return for how many seconds of the window the load itself was stalled."""
        overlaps = (min(self.end_ns, s.until_ns) - max(self.begin_ns, s.from_ns) for s in stalls)
        return sum(overlap for overlap in overlaps if overlap > 0) / 1e9

    def holds(self, at_ns: int) -> bool:
        """Report whether the moment is in the window."""
        return self.begin_ns <= at_ns <= self.end_ns

    def touches(self, op: Op) -> bool:
        """Report whether the operation was outstanding at any time in the window."""
        return op.call_ns <= self.end_ns and op.return_ns >= self.begin_ns


class Timeline:
    """Operations sorted by time, to find those of one trial quickly."""

    def __init__(self, ops: Iterable[Op]) -> None:
        ordered = sorted(ops, key=lambda op: op.call_ns)
        #: Blocks in the order of their calls: (first call, last return, operations).
        self._blocks = [
            (block[0].call_ns, max(op.return_ns for op in block), block)
            for block in (ordered[at : at + _BLOCK] for at in range(0, len(ordered), _BLOCK))
        ]

    def touching(self, window: Window) -> list[Op]:
        """Return the operations that were outstanding at any time in the window, in the order of their calls."""
        found: list[Op] = []
        for called_ns, returned_ns, block in self._blocks:
            if called_ns > window.end_ns:
                break
            if returned_ns >= window.begin_ns:
                found += [op for op in block if window.touches(op)]
        return found


@dataclass(frozen=True, slots=True)
class ClientResults:
    """The results that clients saw in a window.

    An operation counts if it was outstanding in the window, so an operation that waited during a fault counts for that
    fault. Gaps are in seconds.
    """

    writes_acknowledged: int
    reads_answered: int
    longest_write_gap_s: float
    longest_read_gap_s: float
    operations_failed: int
    operations_unknown: int
    http_requests: int
    http_attempts_failed: int
    http_requests_failed: int
    #: Grants, renewals and revocations of leases, and how many of them failed or were not answered. A failed renewal
    #: does not count if the next renewal of the same lease succeeded.
    leases_asked: int = 0
    leases_failed: int = 0
    #: How much of the longest gap the load itself was stalled. In that time it could not have seen any answer.
    write_gap_stalled_s: float = 0.0
    read_gap_stalled_s: float = 0.0


def longest_gap(moments_ns: Iterable[int], window: Window) -> Window:
    """Return the longest part of the window without any of these moments; the edges of the window count as moments. If
    several are equally long, return the first."""
    inside = sorted(at for at in moments_ns if window.holds(at))
    edges = [window.begin_ns, *inside, window.end_ns]
    return max((Window(a, b) for a, b in pairwise(edges)), key=lambda gap: gap.seconds)


def served(ops: Sequence[Op], window: Window, stalls: Sequence[Stalled] = ()) -> ClientResults:
    """Count the results in a window. ``stalls`` are the times at which the load itself was stalled."""
    touching = [op for op in ops if window.touches(op)]
    answered = [op for op in touching if op.outcome == "ok" and window.holds(op.return_ns)]
    acked = [op.return_ns for op in answered if op.kind in WRITES]
    read = [op.return_ns for op in answered if op.kind == "get"]
    keyed = [op for op in touching if op.kind in KEYED and LEASE_GONE not in op.error]
    leases = [op for op in touching if op.kind in _LEASING and LEASE_GONE not in op.error]
    http = [op for op in touching if op.kind == "http"]
    write_gap, read_gap = longest_gap(acked, window), longest_gap(read, window)
    return ClientResults(
        writes_acknowledged=len(acked),
        reads_answered=len(read),
        longest_write_gap_s=write_gap.seconds,
        longest_read_gap_s=read_gap.seconds,
        operations_failed=sum(1 for op in keyed if op.outcome == "fail"),
        operations_unknown=sum(1 for op in keyed if op.outcome == "info"),
        http_requests=len(http),
        http_attempts_failed=sum(op.attempts_failed for op in http),
        http_requests_failed=sum(1 for op in http if op.outcome != "ok"),
        leases_asked=len(leases),
        leases_failed=_leases_failed(leases),
        write_gap_stalled_s=write_gap.stalled_s(stalls),
        read_gap_stalled_s=read_gap.stalled_s(stalls),
    )


def _leases_failed(leases: Iterable[Op]) -> int:
    """Count the grants, renewals and revocations that failed or were not answered. A failed renewal does not count if a
    later renewal of the same lease succeeded."""
    failed = 0
    open_renewals: dict[int, int] = {}
    for op in sorted(leases, key=lambda op: op.call_ns):
        if op.kind != "keepalive":
            failed += op.outcome != "ok"
        elif op.outcome == "ok":
            open_renewals.pop(op.lease, None)
        else:
            open_renewals[op.lease] = open_renewals.get(op.lease, 0) + 1
    return failed + sum(open_renewals.values())


@dataclass(frozen=True, slots=True)
class AvailabilitySecond:
    """The operations that ended within one second.

    ``at_s`` is the time since the begin of the window. The ``…_waiting`` fields count operations that were called
    before this second and answered after it.
    """

    at_s: int
    writes_acknowledged: int = 0
    operations_ok: int = 0
    operations_not_ok: int = 0
    operations_waiting: int = 0
    requests_ok: int = 0
    requests_failed: int = 0
    requests_waiting: int = 0

    @property
    def availability(self) -> float | None:
        """Share of the operations that were answered, for the API or the Service, whichever was worse. It is None if
        there were no operations."""
        asked = (
            (self.operations_ok, self.operations_not_ok + self.operations_waiting),
            (self.requests_ok, self.requests_failed + self.requests_waiting),
        )
        return min((ok / (ok + not_ok) for ok, not_ok in asked if ok + not_ok), default=None)


def per_second(ops: Iterable[Op], window: Window, *, step_s: int = 1) -> list[AvailabilitySecond]:
    """Return the window in steps of ``step_s`` seconds, including steps without operations."""
    step_ns = step_s * 1_000_000_000
    counts = [[0] * 7 for _ in range(max(0, window.end_ns - window.begin_ns) // step_ns + 1)]
    #: Change of the number of waiting operations from the previous step to this one. Storing only the changes is quick
    #: even if an operation waits through many steps.
    waiting = [[0, 0] for _ in range(len(counts) + 1)]
    for op in ops:
        http = op.kind == "http"
        if not http and op.kind not in KEYED:
            continue
        called = max(-1, (op.call_ns - window.begin_ns) // step_ns)
        ended = min(len(counts), (op.return_ns - window.begin_ns) // step_ns)
        if called + 1 < ended:
            waiting[called + 1][http] += 1
            waiting[ended][http] -= 1
        if not window.holds(op.return_ns):
            continue
        ok = op.outcome == "ok"
        row = counts[ended]
        row[0] += ok and op.kind in WRITES
        row[(4 if ok else 5) if http else (1 if ok else 2)] += 1
    for column, more in ((3, 0), (6, 1)):
        for row, total in zip(counts, accumulate(change[more] for change in waiting), strict=False):
            row[column] = total
    return [AvailabilitySecond(n * step_s, *row) for n, row in enumerate(counts)]


def percentile(values: Iterable[float], share: float) -> float | None:
    """Return a percentile by the nearest rank, or None without values. ``statistics.quantiles`` would interpolate, and
    so could pass a budget with a time that no request took."""
    ordered = sorted(values)
    return ordered[math.ceil(share * len(ordered)) - 1] if ordered else None
