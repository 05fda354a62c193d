"""Choose the cases of a run."""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from tests.api_diff import data
from tests.api_diff.mistakes import Change, Vocabulary, changes_of
from tests.api_diff.results import Results
from tests.api_diff.servers import Answer, Pair
from tests.api_diff.values import Object

UNCHANGED: Final = Change("the valid sample", (), None)


@dataclass(frozen=True)
class Run:
    """The servers, the options and the results of a run.

    Attributes:
        cases: the largest number of changes that each mode tries.
        kinds: only these kinds are tested. Empty for all kinds.
        names: a regular expression. Only samples in whose names it is found are tested.
    """

    pair: Pair
    seed: int
    cases: int
    kinds: frozenset[str] = frozenset()
    names: str = ""
    results: Results = field(default_factory=Results)

    def wants(self, obj: Object) -> bool:
        name = obj.get("metadata", {}).get("name", "")
        return (not self.kinds or obj["kind"] in self.kinds) and re.search(self.names, name) is not None

    def samples(self) -> list[Object]:
        """Return the wanted samples that both servers know."""
        return [sample for sample in data.samples() if "newer" not in sample and self.wants(sample)]

    def choose(self, samples: Sequence[Object], wanted: Callable[[Change], bool]) -> list[tuple[Object, list[Change]]]:
        """Choose changes at random, and return them for each sample."""
        possible = [
            (number, change)
            for number, sample in enumerate(samples)
            for change in changes_of(sample, _vocabulary())
            if wanted(change)
        ]
        chosen: list[tuple[Object, list[Change]]] = [(sample, []) for sample in samples]
        for index in sorted(random.Random(self.seed).sample(range(len(possible)), min(self.cases, len(possible)))):
            number, change = possible[index]
            chosen[number][1].append(change)
        return chosen


@cache
def _vocabulary() -> Vocabulary:
    return Vocabulary(sample for sample in data.samples() if "newer" not in sample)


def title(sample: Object, change: Change) -> str:
    return f"{sample.get('metadata', {}).get('name', '')}: {change.mistake if change is UNCHANGED else change}"


def is_understood(answer: Answer) -> bool:
    """Whether a server has taken all of a valid sample. If not, each of its cases would show the same difference."""
    return answer.accepted and not any(text.startswith("unknown field") for text in answer.warnings)
