"""Proves the advice: applies it to the temporary cluster, and repeats the trials that failed.

One change can uncover the next cause, so there are several rounds. Invariant: a change counts as proven only if its
cause was absent in a round in which the faults hit its workload, one of its trials was clearly better, no data was
newly lost, and only proven changes were in force. The figures "after" are those of this round.
"""

from __future__ import annotations

import textwrap
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.app.plan import NODE_FAULTS, PlannedTrial
from chaos.causes import AppResult, AppTrial, TrialCause
from chaos.causes.advice import OVERLAPS
from chaos.causes.cause import short
from chaos.judge.dependencies import DEPENDENCY
from chaos.judge.findings import Verdict
from chaos.report.app import COLUMNS
from controlplane.base.errors import QuarterdeckError
from controlplane.base.formats.text import printable
from controlplane.qd.cli_common.tables import table

__all__ = ["AdviceProof", "prove"]

_ROUNDS_MAX: Final = 4

#: Makes exactly these changes to the original manifests, and returns the nodes of each workload's pods.
Change = Callable[[Sequence[TrialCause]], Awaitable[Mapping[str, Collection[str]]]]
Replay = Callable[[Sequence[PlannedTrial]], Awaitable[AppResult]]


@dataclass(slots=True)
class AdviceProof:
    """The outcome. ``trials`` has each failed trial with its worst repetition under the ``proven`` changes. ``others``
    has each remaining cause with the reason why its change is not proven."""

    proven: Sequence[TrialCause] = ()
    trials: Sequence[tuple[AppTrial, AppTrial]] = ()
    others: dict[tuple[str, str], tuple[TrialCause, str]] = field(default_factory=dict)

    def text(self) -> str:
        """Return the figures before and after, and the outcome of each change."""
        rows = [
            [old.fault, short(old.subject), _effect(old), _effect(new),
             new.verdict.value + f" on {new.subject}" * (new.subject != old.subject)]
            for old, new in self.trials
        ]  # fmt: skip
        lines = [f"Helped: {short(one.subject)}: {one.change}" for one in self.proven]
        lines += [f"Not proven: {one.title}, {short(one.subject)}: {why}" for one, why in self.others.values()]
        wrapped = (textwrap.fill(printable(line), COLUMNS, subsequent_indent="  ") for line in lines)
        figures = table(["REPEATED", "SUBJECT", "BEFORE", "AFTER", "RESULT"], rows, gap=2).rstrip() if rows else ""
        return "\n\n".join(filter(None, [figures, "\n".join(wrapped)])) or "There is no advice to prove."

    def as_dict(self) -> dict[str, Any]:
        """Return the outcome as values that JSON can represent."""
        outcomes = [*((one, "") for one in self.proven), *self.others.values()]
        return {
            "version": 1,
            "trials": [{"before": _figures(old), "after": _figures(new)} for old, new in self.trials],
            "changes": [
                {"id": one.id, "subject": one.subject, "change": one.change, "helped": not why, "reason": why}
                for one, why in outcomes
            ],
            "text": self.text(),
        }


def _effect(trial: AppTrial) -> str:
    if trial.fault == DEPENDENCY:  # its downtime is only the length of its faults
        return f"defects: {len(trial.causes)}"
    return f"{trial.downtime_s:.1f} s down, {trial.failed} failed"


def _figures(trial: AppTrial) -> dict[str, Any]:
    numbers = {"downtime_s": trial.downtime_s, "failed": trial.failed, "requests": trial.requests}
    return {"fault": trial.fault, "subject": trial.subject, "verdict": trial.verdict.value, **numbers}


async def prove(first: AppResult, change: Change, replay: Replay) -> AdviceProof:
    """Try the advice of a run. An error of ``change`` or ``replay`` ends the proof, and becomes a reason in it."""
    proof = AdviceProof()
    failed = [trial for trial in first.trials if any(cause.patch for cause in trial.causes)]
    #: The causes that each failed trial has shown in any round.
    shown = [{cause.key for cause in trial.causes} for trial in failed]
    active, why = _take_new(proof, first.trials, ()), f"it was not settled in {_ROUNDS_MAX} rounds"
    for _ in range(_ROUNDS_MAX):
        if active == list(proof.proven):
            break
        try:
            nodes = await change(active)
            steps = [_repetitions(trial, nodes) for trial in failed]
            result = await replay(list(dict.fromkeys(step for own in steps for step in own)))
        except QuarterdeckError as error:
            why = f"the trials could not be repeated with it: {error}"
            break
        played = {PlannedTrial(trial.fault, trial.subject): trial for trial in result.trials}
        if missing := [step for own in steps for step in own if step not in played]:
            why = f"the run ended before it could {missing[0]}"
            break
        repeated = [
            (old, keys, played[step]) for old, keys, own in zip(failed, shown, steps, strict=True) for step in own
        ]
        tried = [cause for cause in active if cause not in proof.proven]
        doubts = {cause.key: (cause, doubt) for cause in tried if (doubt := _doubt(cause, repeated, proof.proven))}
        uncovered = [] if doubts else _take_new(proof, result.trials, active)
        better = {key for old, keys, new in repeated if _is_better(new, old) for key in keys}
        useless = {cause.key: (cause, "no trial became clearly better") for cause in tried if cause.key not in better}
        if not doubts and not useless:
            worst = (max((played[step] for step in own), key=_badness) for own in steps)
            proof.proven, proof.trials = active, list(zip(failed, worst, strict=True))
        proof.others |= doubts if doubts or uncovered else useless  # a change may help together with the next one
        for _, keys, new in repeated:
            keys.update(cause.key for cause in new.causes)
        active = [*(cause for cause in active if cause.key not in proof.others), *uncovered]
    proof.others |= {cause.key: (cause, why) for cause in active if cause not in proof.proven}
    return proof


def _take_new(proof: AdviceProof, trials: Sequence[AppTrial], active: Sequence[TrialCause]) -> list[TrialCause]:
    """Return the causes that are new to the proof and have a patch. Record those without a patch."""
    found: dict[tuple[str, str], TrialCause] = {}
    for cause in (cause for trial in trials for cause in trial.causes if cause.subject):
        if cause.key not in proof.others and all(cause.key != one.key for one in active):
            found.setdefault(cause.key, cause)
    proof.others |= {key: (one, "you must make this change yourself") for key, one in found.items() if not one.patch}
    return [one for one in found.values() if one.patch]


def _repetitions(trial: AppTrial, nodes: Mapping[str, Collection[str]]) -> list[PlannedTrial]:
    """A change may move pods, so the fault of a node follows the workloads that it had hit."""
    subjects = [trial.subject]
    if trial.fault in NODE_FAULTS:
        blamed = {cause.subject for cause in trial.causes if cause.patch}
        places = [nodes[name] for name in (blamed if blamed <= set(trial.hit) else trial.hit) if nodes.get(name)]
        subjects = sorted({trial.subject if trial.subject in own else min(own) for own in places}) or subjects
    return [PlannedTrial(trial.fault, subject) for subject in subjects]


def _badness(trial: AppTrial) -> tuple[bool, float, int]:
    return trial.verdict is not Verdict.PASS, trial.downtime_s, trial.failed


def _is_better(new: AppTrial, old: AppTrial) -> bool:
    if new.fault == DEPENDENCY:
        return len(new.causes) < len(old.causes)
    return new.verdict is Verdict.PASS or (2 * new.failed < old.failed and new.downtime_s <= old.downtime_s)


def _doubt(
    cause: TrialCause, repeated: Sequence[tuple[AppTrial, Collection[object], AppTrial]], proven: Sequence[TrialCause]
) -> str:
    """Return why a round speaks against a change. ``repeated`` has each failed trial with the keys of the causes that
    it has shown, and with its repetition."""
    for old, keys, new in repeated:
        name, remaining = f"{new.fault} {short(new.subject)}", {one.key for one in new.causes}
        # A check that failed before cannot show that a second pod does no harm.
        needs_check = old.is_checked and (not old.failed_check or cause.id in OVERLAPS)
        if needs_check and (new.failed_check or not new.is_checked):
            return f"the check did not pass at {name}, so pods may keep their own data"
        if any(one.key in remaining for one in proven):
            return f"an earlier cause came back at {name}"
        if cause.key in keys and (new.verdict is Verdict.INCONCLUSIVE or new.hit_no_pod):
            return f"{name} showed nothing: {new.doubt or 'it hit no pod'}"
        if cause.key in remaining:
            return f"it did not help at {name}: {_effect(old)} before, and {_effect(new)} after"
    return ""
