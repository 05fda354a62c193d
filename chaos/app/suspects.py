"""Finds out which trial caused damage that may have appeared late, by repeating the suspects alone.

Invariant: a repetition never turns a run into a PASS. A trial is cleared only if another trial fails in its place.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from chaos.causes import AppTrial
from chaos.judge.findings import Verdict

__all__ = ["Attribution", "attribute_damage"]

#: The number of earlier trials that may have caused a trial's damage.
_EARLIER_MAX: Final = 2

#: Plays the trial with the first index again, on repaired data, and watches it for as long as the trials up to the
#: second index have taken. Returns the repetition's index and result, or None if no trial is possible any more. It
#: sets the repetition aside before it begins, because one that is cut short shows nothing.
RepeatTrial = Callable[[int, int], Awaitable[tuple[int, AppTrial] | None]]


@dataclass(slots=True)
class Attribution:
    """``set_aside`` has the indexes of the trials that the result leaves out, because others stand for them."""

    set_aside: list[int] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def _damage(trial: AppTrial) -> set[str]:
    """Name the damage that an earlier fault can cause. Failed requests with a known cause coincide with this fault."""
    return {"data"} if trial.failed_check else {"requests" for cause in trial.causes if cause.id == "unknown"}


def _is_harmless(trial: AppTrial) -> bool:
    """Whether a trial has shown that its fault causes no such damage."""
    return trial.verdict is not Verdict.INCONCLUSIVE and not _damage(trial)


def _name(trial: AppTrial) -> str:
    return f"{trial.fault}:{trial.subject}"


async def attribute_damage(trials: Sequence[AppTrial], repeat: RepeatTrial, found: Attribution) -> None:
    """Repeat each trial with damage that follows trials without such damage. Add the outcomes to ``found`` as they
    come."""
    proven: set[tuple[str, str]] = set()
    for index, trial in enumerate(trials):
        causes = {cause.key for cause in trial.causes}
        if not _damage(trial) or (causes <= proven and all(cause.subject for cause in trial.causes)):
            continue
        earlier: list[int] = []
        for other in reversed(range(max(0, index - _EARLIER_MAX), index)):
            if trials[other].failed_check or _damage(trials[other]) & _damage(trial) or other in found.set_aside:
                break  # the damage of that trial and of those before it has already appeared
            earlier.append(other)
        if not earlier or await _is_confirmed(trials, index, earlier, repeat, found):
            proven |= causes


async def _is_confirmed(
    trials: Sequence[AppTrial], index: int, earlier: Sequence[int], repeat: RepeatTrial, found: Attribution
) -> bool:
    """Return whether a trial causes damage alone. If it causes none, look for the cause in the ``earlier`` trials."""
    suspect, before = trials[index], trials[earlier[0]]
    # The note comes first, so that it stays if the time limit ends a repetition.
    found.notes.append(
        f"The damage at {_name(suspect)} may be a late effect of the trial before it. "
        f"To find out, run --only {_name(before)} --settle 30s."
    )
    if (alone := await repeat(index, index)) is None:
        return False
    if _damage(alone[1]) == _damage(suspect):
        found.notes.pop()
        return True
    for other in earlier if _is_harmless(alone[1]) else ():
        if (again := await repeat(other, index)) is None:
            return False
        if _damage(again[1]) - _damage(trials[other]) and (again[1].failed_check or not suspect.failed_check):
            found.set_aside[:] = sorted({*found.set_aside, index, other} - {alone[0], again[0]})
            found.notes[-1] = (
                f"Damage appeared during {_name(suspect)}. Repeated alone, that trial caused none, "
                f"but {_name(trials[other])} did. The table shows the repetitions."
            )
            return False
        if other == earlier[-1]:
            found.notes[-1] = (
                f"Repeated alone, neither {_name(suspect)} nor the trials before it caused the damage again. "
                "It may be rare, or need several faults in a row."
            )
    return False
