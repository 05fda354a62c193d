"""Finds the first step after which two plays of a history differ, explains the difference, and shrinks the history.

Both control planes have races and ties. So they agree if any of several plays of each have the same states.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import operator
import re
from collections import Counter
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import takewhile
from pathlib import Path

import yaml

from tests.controller_diff import simulated
from tests.controller_diff.histories import generate
from tests.sim.violation import ViolationError

_THEIR_PLAYS, _OUR_PLAYS, _PLAYS_WITHOUT_FAULTS = 4, 10, 20
_KEPT_FILE = Path(__file__).with_name("expected.yaml")
FAULT_RATES = (0.02, 0.04, 0.08, 0.16)


@cache
def kept_differences(file=_KEPT_FILE):
    return yaml.safe_load(file.read_text()) or []


@dataclass(frozen=True)
class Difference:
    """``history`` ends with the step after which the states differ. ``before`` is the last common state."""

    kept_file = _KEPT_FILE

    history: list
    before: list
    wanted: list
    found: list

    def __str__(self):
        wanted, found = Counter(self.wanted), Counter(self.found)
        parts = {"<": Counter(self.before), "=": wanted & found, "-": wanted - found, "+": found - wanted}
        lines = [f"{sign} {line}" for sign, some in parts.items() for line in some.elements()]
        return "\n".join([*(f"> {json.dumps(step)}".replace('"', "") for step in self.history), *lines])

    @property
    def symptom(self):
        """The kinds and the fields that differ. ``other`` stands for messages, and for objects that swap fields."""
        if str(self.found).startswith("['violation:"):
            return "violation"
        wanted, found = (
            Counter((line.split()[0], word) for line in state for word in re.sub('/".*?[^\\\\]"', "", line).split()[1:])
            for state in (self.wanted, self.found)
        )
        fields = {f"{kind}.{re.split('[=@-]', word)[0]}" for kind, word in (wanted - found) + (found - wanted)}
        kinds = {
            line.split()[0] for line in {*self.wanted, *self.found} if self.wanted.count(line) != self.found.count(line)
        }
        return " ".join(
            sorted(fields | {f"{kind}.other" for kind in kinds - {one.partition(".")[0] for one in fields}})
        )

    def explanations(self, *, lasting=True):
        """Return the names of the kept differences that together cover the symptom, or nothing."""
        text, fields, names = str(self), set(self.symptom.split()), []
        for kept in kept_differences(self.kept_file):
            covered = {one for one in fields if re.fullmatch(kept.get("fields", ""), one)}
            is_allowed = covered and (lasting or not kept.get("lasting"))
            if is_allowed and all(re.search(pattern, text, re.MULTILINE) for pattern in kept["when"]):
                fields -= covered
                names.append(kept["name"])
        return [] if fields else names


def are_compatible(theirs, ours):
    """Whether two states differ at most in ways that are kept, and that do not affect later steps."""
    return theirs == ours or bool(Difference([], [], theirs, ours).explanations(lasting=False))


def have_equal_pods(theirs, ours):
    return [one for one in theirs if one.startswith("Pod ")] == [one for one in ours if one.startswith("Pod ")]


def first_difference(history, wanted, found, agree=operator.eq):
    """Compare two lists of plays. Return the latest first difference of any pair, or None if a pair agrees."""
    pairs = [(one, other) for one in wanted for other in found]
    lengths = [len(list(takewhile(bool, map(agree, *pair, strict=False)))) for pair in pairs]
    if (common := max(lengths)) == len(history):
        return None
    latest = [
        Difference(history[: common + 1], one[common - 1] if common else [], one[common], other[common])
        for (one, other), length in zip(pairs, lengths, strict=True)
        if length == common
    ]
    return max(latest, key=lambda one: bool(one.explanations()))


def _our_play(history, expected=(), *args):
    try:
        return simulated.play(history, expected, *args)
    except (ViolationError, AssertionError) as error:
        return [[f"violation: {error}"]] * len(history)


def _violation(history, plays):
    return next((Difference(history, [], [], one[0]) for one in plays if "violation:" in str(one[0])), None)


@lru_cache(maxsize=1)
def _without_faults(seed):
    return _our_play(generate(seed))


def under_faults(seed):
    """Return how a play with faults differs from all plays without, or None. Also return the numbers of the faults.
    Consecutive seeds play one history with each of the ``FAULT_RATES``."""
    number, rate = divmod(seed, len(FAULT_RATES))
    history, plain, faults = generate(number), [_without_faults(number)], Counter()
    faulty = _our_play(history, plain, 2 * seed + 2, operator.eq, FAULT_RATES[rate], faults)
    while (found := first_difference(history, plain, [faulty])) and len(plain) < _PLAYS_WITHOUT_FAULTS:
        if _violation(history, [*plain, faulty]):
            break
        plain.append(_our_play(history, [faulty], len(plain)))
    return _violation(history, [*plain, faulty]) or found, faults


class Judge:
    """Compares histories. Our plays run in ``pool``. The folder ``answers`` keeps Kubernetes' plays."""

    def __init__(self, kubernetes, pool, answers: Path, *, only_pods=False):
        self._agree, self._are_equal = [have_equal_pods] * 2 if only_pods else [are_compatible, operator.eq]
        self._kubernetes, self._pool, self._answers = kubernetes, pool, answers

    async def compare(self, history, their_plays=_THEIR_PLAYS, our_plays=_OUR_PLAYS):
        """Return the difference that ends the comparison, or else the first other one, or None."""
        file = self._answers / f"{hashlib.sha256(json.dumps(history).encode()).hexdigest()[:16]}.json"
        theirs, ours = json.loads(file.read_text()) if file.exists() else [], []
        while True:
            if not ours or len(ours) < min(our_plays, 3 * len(theirs)):
                arguments = history, list(theirs), len(ours), self._agree
                ours.append(await asyncio.get_running_loop().run_in_executor(self._pool, _our_play, *arguments))
            else:
                theirs.append(await self._kubernetes.play(history, ours, lambda our, their: self._agree(their, our)))
                their_plays -= 1
                file.write_text(json.dumps(theirs))
            if broken := _violation(history, ours):
                return broken
            if theirs:
                if not (found := first_difference(history, theirs, ours, self._agree)):
                    pair = next((a, b) for a in theirs for b in ours if all(map(self._agree, a, b, strict=False)))
                    return first_difference(history, pair[:1], pair[1:], self._are_equal)
                if found.explanations() or (not their_plays and len(ours) >= our_plays):
                    return found

    async def shrink(self, found):
        """Remove steps while the symptom stays."""

        async def without(numbers):
            other = await self.compare([step for n, step in enumerate(found.history) if n not in numbers], 1, 1)
            return other if other and other.symptom == found.symptom else None

        states = await asyncio.get_running_loop().run_in_executor(self._pool, _our_play, found.history)
        unchanged = (n for n in range(1, len(states) - 1) if states[n] == states[n - 1])
        found = await without([n for n in unchanged if found.history[n].keys() & {"kubelets", "pod", "clear"}]) or found
        return await shortest_of(found, range(1, len(found.history) - 1), without)


async def shortest_of(found, numbers, without):
    """Return the shortest difference that remains ``without`` some of the steps with these numbers. A play takes many
    seconds, so many removals are tried at once."""
    singles = await asyncio.gather(*(without([number]) for number in numbers))
    needless = [number for number, one in zip(numbers, singles, strict=True) if one]
    groups = await asyncio.gather(*(without(needless[start:]) for start in range(len(needless) - 1)))
    return min(filter(None, [found, *singles, *groups]), key=lambda one: len(one.history))
