"""Desired numbers for experiments (listed in docs/reference/experiments.md), and whether they were reached.

Targets do not influence the verdict. PASS and FAIL depend on the budgets and the checks, which leave room for a busy
machine.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from chaos.judge.availability import ClientResults
from chaos.judge.findings import Verdict
from chaos.judge.verdict import TrialReport

__all__ = ["TARGETS", "MeasuredTarget", "TimeTarget", "measured", "measured_of_each", "targets_of", "word_of"]

Statistic = Literal["median", "worst"]


def _gap_of(found: ClientResults) -> float | None:
    """Return the longest gap between acknowledged writes. Return None if the load itself was stalled for more than half
    of the gap, because the gap then says more about the load than about the cluster."""
    gap_s = found.longest_write_gap_s
    return None if 2 * found.write_gap_stalled_s > gap_s else gap_s


#: Name of a number with a target -> function that reads it from a trial, in seconds. None means that it was not
#: measured.
_NUMBERS: Final[Mapping[str, Callable[[TrialReport], float | None]]] = {
    "write gap": lambda trial: _gap_of(trial.served),
    "replaced": lambda trial: trial.observed.get("replaced_s"),
    "first write": lambda trial: trial.observed.get("first_write_s"),
    "p99": lambda trial: trial.observed.get("api_p99_s"),
}


@dataclass(frozen=True, slots=True)
class TimeTarget:
    """A number that should be at most ``limit_s`` seconds.

    ``number`` is the longest gap between acknowledged writes, the time from the fault until the pods are Ready on other
    nodes, the time from the loss of the control plane to the first write, or the 99th percentile of the bystanders'
    requests. ``statistic`` is computed over all trials.
    """

    number: str
    statistic: Statistic
    limit_s: float


@dataclass(frozen=True, slots=True)
class MeasuredTarget:
    """The measured value for a target. ``measured_s`` is None if no trial has that number."""

    target: TimeTarget
    measured_s: float | None
    trials: int

    @property
    def met(self) -> bool | None:
        """Whether the target was reached. It is None if nothing was measured."""
        return None if self.measured_s is None else self.measured_s <= self.target.limit_s


#: Experiment -> its targets. They only apply to our own store, because the times of an etcd store depend on etcd.
TARGETS: Final[Mapping[str, tuple[TimeTarget, ...]]] = {
    "leader-kill": (TimeTarget("write gap", "median", 0.1), TimeTarget("write gap", "worst", 0.3)),
    "leader-pause": (TimeTarget("write gap", "worst", 1.2),),
    "leader-stop": (TimeTarget("write gap", "worst", 0.03),),
    "leader-move": (TimeTarget("write gap", "worst", 0.05),),
    "node-kill": (TimeTarget("replaced", "worst", 3.0),),
    # The requirement is for 20,000 keys of 1 KB, but a run has written only a few hundred. So a target that is missed
    # here would also be missed there.
    "disaster": (TimeTarget("first write", "worst", 1.4),),
    "restore-drill": (TimeTarget("first write", "worst", 1.4),),
    **dict.fromkeys(("noisy-program", "list-flood", "etcd-flood"), (TimeTarget("p99", "worst", 0.25),)),
}


def targets_of(trial: TrialReport) -> Sequence[TimeTarget]:
    """Return the targets of the trial's experiment."""
    return TARGETS.get(trial.experiment, ()) if trial.store == "embedded" else ()


def measured_of_each(trials: Sequence[TrialReport]) -> list[tuple[str, MeasuredTarget]]:
    """Return (experiment name, measured value) for every target of all experiments among the trials."""
    names = dict.fromkeys(trial.experiment for trial in trials)
    return [(name, one) for name in names for one in measured([trial for trial in trials if trial.experiment == name])]


def measured(trials: Iterable[TrialReport]) -> list[MeasuredTarget]:
    """Compare the trials of one experiment with its targets. INCONCLUSIVE trials are ignored, because their numbers may
    come from a time without writes."""
    trials = list(trials)
    targets = targets_of(trials[0]) if trials else ()
    found = []
    for target in targets:
        take = _NUMBERS[target.number]
        told = [trial for trial in trials if trial.verdict is not Verdict.INCONCLUSIVE]
        values = [float(value) for trial in told if (value := take(trial)) is not None]
        measured = None
        if values:
            measured = statistics.median(values) if target.statistic == "median" else max(values)
        found.append(MeasuredTarget(target, measured, len(values)))
    return found


def word_of(one: MeasuredTarget) -> str:
    """Return ``met``, ``missed`` or ``not measured``."""
    return {True: "met", False: "missed", None: "not measured"}[one.met]
