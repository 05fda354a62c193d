# ruff: noqa: T201
"""Count the outcomes of cases, and print them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from tests.api_diff import data
from tests.api_diff.comparison import Aspect, Difference, compare
from tests.api_diff.servers import NO_ANSWER, Answers
from tests.api_diff.values import Object, Place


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
    """All differences with the same mode, kind, path and class, and a few examples."""

    count: int = 0
    examples: list[tuple[Case, Difference]] = field(default_factory=list)


class Results:
    def __init__(self) -> None:
        #: For each mode and aspect, the number of cases that are `same`, `version`, `deliberate` or `different`.
        self.figures: dict[tuple[str, Aspect], Counter[str]] = defaultdict(Counter)
        self.verdicts: dict[str, Counter[str]] = defaultdict(Counter)
        self.groups: dict[tuple[Aspect, str, str, str, str], Group] = defaultdict(Group)
        self.expected: Counter[str] = Counter()

    def add(self, case: Case, answers: Answers, usual: Sequence[Difference] = ()) -> list[Difference]:
        """Compare the answers to a case, and count the outcome. Returns the differences, also expected ones.

        `usual` are the differences of the unchanged sample. They are not counted again for each of its cases.
        """
        if answers[0].code == NO_ANSWER:
            self.expected["not compared: the reference gave no answer"] += 1
            return []
        aspects, found = compare(*answers, case.place)
        known = {(one.name, one.path) for one in usual if one.aspect is not Aspect.VERDICT}
        found = [one for one in found if (one.name, one.path) not in known]
        self.verdicts[case.mode]["/".join("accepted" if one.accepted else "refused" for one in answers)] += 1
        outcomes = defaultdict(set)
        for one in {(one.name, one.path): one for one in found}.values():
            outcomes[one.aspect].add(self._file(case, one))
        for aspect in aspects:
            worst = next((word for word in ("different", "deliberate", "version") if word in outcomes[aspect]), "same")
            self.figures[case.mode, aspect][worst] += 1
        return found

    def add_fault(self, case: Case, name: str, *, kubernetes: str = "", quarterdeck: str = "") -> None:
        """Report a problem that is not a difference between two answers."""
        self._file(case, Difference(Aspect.VERDICT, name, case.title, kubernetes, quarterdeck))

    def _file(self, case: Case, found: Difference) -> str:
        texts = {"mode": case.mode, "kind": case.kind, "case": case.title, **vars(found)}
        for expected in data.expected():
            if expected.covers(texts):
                self.expected[f"{expected.outcome}: {expected.why}"] += 1
                return expected.outcome
        group = self.groups[found.aspect, found.name, case.kind, found.path, case.mode]
        group.count += 1
        if len(group.examples) < 5:
            group.examples.append((case, found))
        return "different"

    def print(self, top: int) -> None:
        for mode, verdicts in self.verdicts.items():
            counts = ", ".join(f"{count} {words}" for words, count in sorted(verdicts.items()))
            print(f"\n{mode}: {verdicts.total()} cases (Kubernetes/Quarterdeck: {counts})")
            print(f"  {'':16}{'compared':>9}{'same':>8}{'version':>9}{'deliberate':>12}{'different':>11}{'agree':>9}")
            for aspect in Aspect:
                if total := (row := self.figures[mode, aspect]).total():
                    print(
                        f"  {aspect:16}{total:9}{row['same']:8}{row['version']:9}{row['deliberate']:12}"
                        f"{row['different']:11}{(row['same'] + row['version']) / total:9.1%}"
                    )
        print("\nexpected differences")
        for why, count in sorted(self.expected.items()):
            print(f"  {count:6}  {why}")
        for aspect in Aspect:
            groups = sorted(((k, g) for k, g in self.groups.items() if k[0] is aspect), key=lambda kg: -kg[1].count)
            print(f"\n{aspect}: {len(groups)} groups")
            for (_, name, kind, path, mode), group in groups[:top]:
                case, found = group.examples[0]
                print(f"  {group.count:6}  {kind} {path}: {name} ({mode})\n          {case.title}")
                print(
                    f"          Kubernetes:  {found.kubernetes[:240]}\n          Quarterdeck: {found.quarterdeck[:240]}"
                )

    def as_json(self) -> list[Object]:
        return [
            {
                **dict(zip(("aspect", "class", "kind", "path", "mode"), key, strict=True)),
                "count": group.count,
                "examples": [
                    {"case": case.title, "kubernetes": one.kubernetes, "quarterdeck": one.quarterdeck}
                    for case, one in group.examples
                ],
                "requests": group.examples[0][0].requests,
            }
            for key, group in sorted(self.groups.items())
        ]
