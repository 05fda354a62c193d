"""The result of testing an operator."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatchcase

from controlplane.testing.operators.faults import WATCH_FAULTS, FaultPoint, OperatorFault
from controlplane.testing.operators.records import Discrepancy, DiscrepancyRank, Harm, TrialRecord
from controlplane.testing.operators.role import UsedPermission
from controlplane.testing.operators.scenario import Scenario

__all__ = ["OperatorFinding", "SweepResult", "TrialStatus"]


class TrialStatus(StrEnum):
    """The outcome of the trial at a point. The values are the words of the reports."""

    PASSED = "passed"
    FOUND = "found a bug"
    #: The operator did not make the request in this run.
    NOT_REACHED = "not reached"
    #: The trial went wrong once, but its repetitions did not.
    NOT_REPEATED = "not repeatable"
    #: The time was over while the trial waited for a repair or for its repetition.
    UNDECIDED = "undecided"
    FAILED = "could not run"
    NOT_TRIED = "not tried"


@dataclass(slots=True)
class OperatorFinding:
    """A confirmed bug.

    Attributes:
        point: None if the bug needs no fault.
        also: other points that show the same bug, also those of other faults.
        confirmed_s: the time from the start of the sweep to the confirmation.
    """

    scenario: Scenario
    point: FaultPoint | None
    record: TrialRecord
    discrepancies: list[Discrepancy]
    also: list[FaultPoint] = field(default_factory=list)
    confirmed_s: float = 0.0

    @property
    def sentence(self) -> str:
        """What went wrong, in one sentence."""
        cause = f"When {self.point.describe()}" if self.point else "Without any fault"
        return f"{cause}, {self.discrepancies[0].text}."

    @property
    def harm(self) -> Harm:
        """The worst harm of the discrepancies, without those that probably follow from others."""
        return Harm(min(one.harm for one in self._causes()))

    @property
    def faults(self) -> dict[str, FaultPoint]:
        """The faults that cause the bug, each with its first point."""
        faults: dict[str, FaultPoint] = {}
        for point in filter(None, (self.point, *self.also)):
            faults.setdefault(point.fault, point)
        return faults

    def is_like(self, other: OperatorFinding) -> bool:
        """Whether two findings show one bug: the same differences come from the same fault or the same request."""
        if self.point is None or other.point is None:
            return self.point is other.point and self.discrepancies[0].key == other.discrepancies[0].key
        return self._effects() == other._effects() and not self._roots().isdisjoint(other._roots())

    def _causes(self) -> list[Discrepancy]:
        return [one for one in self.discrepancies if one.rank < DiscrepancyRank.WAIT] or self.discrepancies

    def _effects(self) -> set[tuple[str, int]]:
        return {(_without_ordinal(one.key), one.harm) for one in self._causes()}

    def _roots(self) -> set[str]:
        """Return the faults and their targets. If the fault has shown the operator an old state, add the operator's
        later writes to the wrong objects."""
        roots = set()
        for point in filter(None, (self.point, *self.also)):
            # An operator handles the errors of each kind separately, but several crashes can expose the same gap.
            roots |= {point.target, f"refused {point.kind}" if point.fault == OperatorFault.REFUSED else point.fault}
        if self.point and self.point.fault in (*WATCH_FAULTS, OperatorFault.STALE_LIST):
            fault_s = min((mark.at_s for mark in self.record.marks if mark.sort == "fault"), default=0.0)
            patterns = {one.key.partition(" ")[0] for one in self._causes()}
            roots |= {
                call.target(pattern.partition("/")[2])
                for call in self.record.calls
                for pattern in patterns
                if call.changed and call.at_s >= fault_s and fnmatchcase(f"{call.kind}/{call.name}", pattern)
            }
        return set(map(_without_ordinal, roots))


def _without_ordinal(text: str) -> str:
    """Mask the ordinal of the name in a key or a request, because a bug hits each replica in the same way."""
    return re.sub(r"^(\S*?)-\d+(?=[ /]|$)", r"\1-*", text)


@dataclass(slots=True)
class SweepResult:
    """The trials and findings of a sweep.

    Attributes:
        findings: in the order of their confirmation, which gives them their numbers.
        trials: every point of the learned scenarios, the likeliest first.
        unconfirmed: what was wrong in the trials that are undecided or not repeatable.
        warnings: what is wrong in the runs without faults.
        no_work: if the operator has done no work in these runs, the reason and what to do.
        invalid_write: a write that the API refuses as invalid in all runs of a scenario without faults.
        is_replay: the sweep has only one trial, which the user has named.
        inapplicable: the faults that have no point with this operator.
        has_learned: the runs without faults are complete.
        is_hurried: after them, the budget left too little time to wait for a repair.
        quiet_s: the time without a change after which these runs went on to the next step.
    """

    findings: list[OperatorFinding] = field(default_factory=list)
    trials: dict[FaultPoint, TrialStatus] = field(default_factory=dict)
    scenarios: list[Scenario] = field(default_factory=list)
    inapplicable: list[str] = field(default_factory=list)
    permissions: set[UsedPermission] = field(default_factory=set)
    notes: list[str] = field(default_factory=list)
    has_learned: bool = False
    is_hurried: bool = False
    quiet_s: float = 0.0
    seconds: float = 0.0
    unconfirmed: dict[FaultPoint, list[Discrepancy]] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    no_work: str = ""
    is_replay: bool = False
    invalid_write: str = ""

    def by_harm(self) -> list[tuple[int, OperatorFinding]]:
        """Return the findings with their numbers, the most harmful first."""
        return sorted(enumerate(self.findings, 1), key=lambda one: one[1].harm)

    def counts(self, fault: str = "") -> Counter[TrialStatus]:
        return Counter(status for point, status in self.trials.items() if fault in ("", point.fault))

    @property
    def exit_code(self) -> int:
        """0 if the operator has passed, 1 if there are findings, and 2 if the trials allow no verdict."""
        if self.findings:
            return 1
        counts = self.counts()
        is_incomplete = counts[TrialStatus.FAILED] or self.lacks_time or self.may_lose_data or not self.has_learned
        return 0 if counts[TrialStatus.PASSED] and not (is_incomplete or self.no_work or self.invalid_write) else 2

    @property
    def may_lose_data(self) -> bool:
        """Whether an undecided trial has lost data."""
        undecided = [
            wrong for point, wrong in self.unconfirmed.items() if self.trials.get(point) == TrialStatus.UNDECIDED
        ]
        return any(one.harm == Harm.LOST_DATA for wrong in undecided for one in wrong)

    @property
    def lacks_time(self) -> bool:
        """Whether a trial looks wrong, and the budget was too short for any finding."""
        return self.is_hurried and TrialStatus.UNDECIDED in self.trials.values()
