# ruff: noqa: T201
"""Count the outcomes of cases, and print them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from tests.api_diff import data
from tests.api_diff.comparison import Aspect, Difference, compare
from tests.api_diff.servers import NO_ANSWER, Answers
from tests.api_diff.values import Object, Place, general, shown

_EXAMPLES: Final = 5
#: Progress is shown after so many cases.
_CASES_PER_SIGN: Final = 500


@dataclass(frozen=True)
class Case:
    """What was sent. `requests` has all that is needed to repeat it."""

    mode: str
    kind: str
    title: str
    place: Place
    requests: tuple[Any, ...]


@dataclass
class Group:
    """All differences with the same mode, kind, path and class."""

    examples: list[tuple[Case, Difference]] = field(default_factory=list)


def _expected(case: Case, found: Difference) -> data.Expected | None:
    texts = {"mode": case.mode, "kind": case.kind, "case": case.title, **vars(found)}
    return next((expected for expected in data.expected() if expected.covers(texts)), None)


class Results:
    def __init__(self, progress: Callable[[], object] = lambda: None) -> None:
        self._progress = progress
        #: For each mode and aspect, the number of cases that are `same`, `different`, or one of `data.OUTCOMES`.
        self.figures: dict[tuple[str, Aspect], Counter[str]] = defaultdict(Counter)
        self.groups: dict[tuple[Aspect, str, str, str, str], Group] = defaultdict(Group)
        self.expected: Counter[str] = Counter()
        self._reported: set[tuple[str, str, str]] = set()
        self.cases = 0
        #: The number of Quarterdeck's answers with status 500.
        self.server_errors = 0

    def add(self, case: Case, answers: Answers, usual: Sequence[Difference] = ()) -> list[Difference]:
        """Compare the answers to a case, and count the outcome. Returns the new differences, also expected ones.

        `usual` are the differences of the unchanged sample. They count in the figures, but are reported only once.
        """
        self.cases += 1
        if self.cases % _CASES_PER_SIGN == 0:
            self._progress()
        if answers[1].code in (500, NO_ANSWER):
            self.server_errors += 1
            self.add_fault(case, "server error", kubernetes=str(answers[0]), quarterdeck=str(answers[1]))
        if answers[0].code == NO_ANSWER:
            self.expected["not compared: the reference gave no answer"] += 1
            return []
        aspects, found = compare(*answers, case.place)
        known = {(one.name, one.path) for one in usual if one.aspect is not Aspect.VERDICT}
        outcomes = defaultdict(set)
        for key, one in {(one.name, one.path): one for one in found}.items():
            expected = _expected(case, one)
            outcomes[one.aspect].add(expected.outcome if expected else "different")
            if key not in known or not (expected or (case.kind, *key) in self._reported):
                self._file(case, one, expected)
        for aspect in aspects:
            worst = next((word for word in ("different", *data.OUTCOMES) if word in outcomes[aspect]), "same")
            self.figures[case.mode, aspect][worst] += 1
        return [one for one in found if (one.name, one.path) not in known]

    def add_fault(self, case: Case, name: str, *, kubernetes: str = "", quarterdeck: str = "") -> None:
        """Report a problem that is not a difference between two answers. No list can excuse it."""
        self._file(case, Difference(Aspect.VERDICT, name, general(shown(case.place)), kubernetes, quarterdeck), None)

    def _file(self, case: Case, found: Difference, expected: data.Expected | None) -> None:
        if expected:
            self.expected[f"{expected.outcome}: {expected.why}"] += 1
        else:
            self._reported.add((case.kind, found.name, found.path))
            self.groups[found.aspect, found.name, case.kind, found.path, case.mode].examples.append((case, found))

    def print(self, top: int, aspects: Sequence[Aspect] = tuple(Aspect)) -> None:
        print("cases with an unexpected difference / compared cases")
        print(f"{'':22}" + "".join(f"{aspect:>16}" for aspect in Aspect))
        for mode in dict.fromkeys(mode for mode, _ in self.figures):
            rows = (self.figures[mode, aspect] for aspect in Aspect)
            print(f"{mode:22}" + "".join(f"{row['different']}/{row.total()}".rjust(16) for row in rows))
        print(f"answers with status 500: {self.server_errors}")
        print("\nexpected differences")
        for why, count in sorted(self.expected.items()):
            print(f"  {count:6}  {why}")
        for aspect in aspects:
            groups = sorted(
                ((k, g) for k, g in self.groups.items() if k[0] is aspect), key=lambda kg: -len(kg[1].examples)
            )
            print(f"\n{aspect}: {len(groups)} groups")
            for (_, name, kind, path, mode), group in groups[:top]:
                case, found = group.examples[0]
                print(f"  {len(group.examples):6}  {kind} {path}: {name} ({mode})\n          {case.title}")
                print(
                    f"          Kubernetes:  {found.kubernetes[:240]}\n          Quarterdeck: {found.quarterdeck[:240]}"
                )

    def as_json(self) -> list[Object]:
        return [
            {
                **dict(zip(("aspect", "class", "kind", "path", "mode"), key, strict=True)),
                "count": len(group.examples),
                "cases": [case.title for case, _ in group.examples],
                "examples": [
                    {"case": case.title, "kubernetes": one.kubernetes, "quarterdeck": one.quarterdeck}
                    for case, one in group.examples[:_EXAMPLES]
                ],
                "requests": group.examples[0][0].requests,
            }
            for key, group in sorted(self.groups.items())
        ]
