"""Choose the cases of a run."""

from __future__ import annotations

import random
import re
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from tests.api_diff.comparison import Difference, compare
from tests.api_diff.mistakes import Change, Vocabulary, changes_of, pairs_of
from tests.api_diff.results import Case, Results
from tests.api_diff.sampling import Sample, all_samples, written
from tests.api_diff.servers import Answer, Answers, Pair


@dataclass(frozen=True)
class Run:
    """The servers, the options and the results of a run.

    Attributes:
        cases: the largest number of changes that each mode tries.
        kinds: only these kinds are tested. Empty for all kinds.
        labels: a regular expression. Only samples in whose labels it is found are tested.
        every: only one in so many samples is tested. The seed chooses them.
        again: the kinds and titles of the only changes to try, in place of a random choice.
    """

    pair: Pair
    seed: int
    cases: int
    kinds: frozenset[str] = frozenset()
    labels: str = ""
    every: int = 1
    again: set[tuple[str, str]] | None = None
    results: Results = field(default_factory=Results)

    def wants(self, kind: str, label: str) -> bool:
        if self.again is not None and not any(kind == one and title.startswith(label) for one, title in self.again):
            return False
        if label and zlib.crc32(f"{self.seed} {kind} {label}".encode()) % self.every:
            return False
        return (not self.kinds or kind in self.kinds) and re.search(self.labels, label) is not None

    def samples(self) -> list[Sample]:
        return [sample for sample in all_samples() if self.wants(sample.kind, sample.label)]

    def choose(
        self, samples: Sequence[Sample], wanted: Callable[[Change], bool], one_in: int = 1
    ) -> list[tuple[Sample, list[Change]]]:
        """Choose changes at random, and return them for each sample.

        Args:
            one_in: choose only this fraction of the usual number, in a mode that has fewer things to find.
        """
        rng, count = random.Random(self.seed), self.cases // one_in
        possible = [
            (number, change)
            for number, sample in enumerate(samples if count else ())
            for change in self._changes(sample, wanted)
        ]
        if self.again is None:
            picked = [possible[index] for index in sorted(rng.sample(range(len(possible)), min(count, len(possible))))]
        else:
            picked = [(n, one) for n, one in possible if (samples[n].kind, f"{samples[n].label}: {one}") in self.again]
        chosen: list[tuple[Sample, list[Change]]] = [(sample, []) for sample in samples]
        for number, change in picked:
            chosen[number][1].append(change)
        return chosen

    def _changes(self, sample: Sample, wanted: Callable[[Change], bool]) -> list[Change]:
        if sample.refused:
            return []
        index, shares = sample.share
        single = list(filter(wanted, changes_of(sample.obj, _vocabulary(), sample.part)))
        single = single[(index + self.seed) % shares :: shares]
        return [*single, *pairs_of(single, random.Random(f"{self.seed} {sample.label}"))]


@cache
def _vocabulary() -> Vocabulary:
    return Vocabulary(sample.obj for sample in written() if not sample.refused)


def case_of(mode: str, sample: Sample, change: Change, *requests: Any) -> Case:
    return Case(mode, sample.kind, f"{sample.label}: {change}", change.place, requests)


def is_understood(answer: Answer) -> bool:
    """Whether a server has taken all of a valid sample. If not, each of its cases would show the same difference."""
    return answer.accepted and not any(text.startswith("unknown field") for text in answer.warnings)


def usual_differences(created: Answers) -> list[Difference]:
    """Return the differences between two new objects. The mode for creates reports them, so other modes need not."""
    return compare(*created, ())[1]
