"""Finds out which trial caused damage that may have appeared late, by repeating the suspects alone.

Invariant: a repetition never turns a run into a PASS. A trial is cleared only if another trial fails in its place.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from chaos.causes import AppTrial

__all__ = ["Attribution", "attribute_damage"]

#: The number of earlier trials that may have caused a trial's damage.
_EARLIER_MAX: Final = 2

#: Plays the trial with the first index again, on repaired data, and watches it for as long as the trials up to the
#: second index have taken. Returns the repetition's index and result, or None if no trial is possible any more.
RepeatTrial = Callable[[int, int], Awaitable[tuple[int, AppTrial] | None]]


@dataclass(slots=True)
class Attribution:
    """``set_aside`` has the indexes of the trials that the result leaves out, because others stand for them."""

    set_aside: list[int] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def _damage(trial: AppTrial) -> str:
    """Name the damage that an earlier fault can cause. Failed requests with a known cause coincide with this fault."""
    return "data" if trial.failed_check else "requests" * any(cause.id == "unknown" for cause in trial.causes)


def _name(trial: AppTrial) -> str:
    return f"{trial.fault}:{trial.subject}"


async def attribute_damage(trials: Sequence[AppTrial], repeat: RepeatTrial, found: Attribution) -> None:
    """Repeat each trial with damage that follows trials without any. Add the outcomes to ``found`` as they come."""
    earlier: list[int] = []
    proven: set[tuple[str, str]] = set()
    for index, trial in enumerate(trials):
        if not _damage(trial):
            earlier = [index, *earlier][:_EARLIER_MAX]
            continue
        causes = {cause.key for cause in trial.causes}
        is_explained = causes <= proven and all(cause.subject for cause in trial.causes)
        if is_explained or not earlier or await _is_confirmed(trials, index, earlier, repeat, found):
            proven |= causes
        earlier = []


async def _is_confirmed(
    trials: Sequence[AppTrial], index: int, earlier: Sequence[int], repeat: RepeatTrial, found: Attribution
) -> bool:
    """Return whether a trial causes its damage alone. If it does not, look for the cause in the ``earlier`` trials."""
    suspect, before = trials[index], trials[earlier[0]]
    # The note comes first, so that it stays if the time limit ends a repetition.
    found.notes.append(
        f"The damage at {_name(suspect)} may be a late effect of the trial before it. "
        f"To find out, run --only {_name(before)} --settle 1m."
    )
    if (alone := await repeat(index, index)) is None:
        return False
    found.set_aside.append(alone[0])
    if _damage(alone[1]) == _damage(suspect):
        found.notes.pop()
        return True
    for other in earlier:
        if (again := await repeat(other, index)) is None:
            return False
        if _damage(again[1]) == _damage(suspect):
            found.set_aside.remove(alone[0])
            found.set_aside += [index, other]
            found.notes[-1] = (
                f"Damage appeared during {_name(suspect)}. Repeated alone, that trial caused none, "
                f"but {_name(trials[other])} did. The table shows the repetitions."
            )
            return False
        found.set_aside.append(again[0])
    found.notes[-1] = (
        f"Repeated alone, neither {_name(suspect)} nor the trials before it caused the damage again. "
        "It may be rare, or need several faults in a row."
    )
    return False
