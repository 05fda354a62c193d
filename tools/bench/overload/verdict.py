"""The result of a trial of the overload experiment, and the rules that judge it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

__all__ = ["CALM_S", "OverloadTrial", "Trigger", "Trouble", "describe", "judge", "listed"]

#: The cluster must be calm this long after the end of a trigger.
CALM_S: Final = 30.0


class Trigger(StrEnum):
    KILL = "kill"
    RESTART = "restart"
    SQUEEZE = "squeeze"
    ROLLOUT = "rollout"
    DELETE = "delete"


class Trouble(StrEnum):
    """An event that does not happen in a calm cluster."""

    ELECTION = "elections"
    MANAGER = "managers appointed"
    SESSION = "sessions ended"
    NODE = "nodes marked"
    EXIT = "programs ended"
    SLOW_POD = "new pods late"
    LOST_POD = "pods lost"
    TRACEBACK = "tracebacks"


#: These fail a trial at any time. The others only show that the cluster is not calm yet.
_FORBIDDEN: Final = (Trouble.NODE, Trouble.LOST_POD, Trouble.EXIT, Trouble.TRACEBACK)


@dataclass(frozen=True, slots=True)
class OverloadTrial:
    """The result of one trigger.

    Attributes:
        lasted_s: the duration of the trigger, or None if it did not end within the time limit.
        calm_s: the time from its end until the cluster was calm, or None if the time limit came first.
        troubles: all events since its beginning.
    """

    trigger: Trigger
    lasted_s: float | None
    calm_s: float | None
    troubles: Counter[Trouble]

    @property
    def needless_elections(self) -> int:
        needed = 1 if self.trigger in (Trigger.KILL, Trigger.RESTART) else 0
        return max(0, self.troubles[Trouble.ELECTION] - needed)

    @property
    def is_slow(self) -> bool:
        return self.calm_s is None or self.calm_s > CALM_S

    def violations(self) -> Iterator[str]:
        """Yield the rules of safety that the trial has broken."""
        if self.calm_s is None:
            yield "not calm within the time limit"
        if self.needless_elections:
            yield f"needless elections: {self.needless_elections}"
        yield from (f"{trouble}: {self.troubles[trouble]}" for trouble in _FORBIDDEN if self.troubles[trouble])


def listed(troubles: Counter[Trouble]) -> str:
    """Return the numbers of the events as a text."""
    return ", ".join(f"{trouble}: {troubles[trouble]}" for trouble in Trouble if troubles[trouble]) or "no events"


def describe(trial: OverloadTrial) -> str:
    """Return one line with the result of a trial."""
    word = "FAIL" if any(trial.violations()) else "SLOW" if trial.is_slow else "PASS"
    lasted = "did not end" if trial.lasted_s is None else f"lasted {trial.lasted_s:.0f} s"
    calm = "never calm" if trial.calm_s is None else f"calm {trial.calm_s:.0f} s later"
    return f"{word}  {trial.trigger} {lasted}, {calm}; {listed(trial.troubles)}"


def judge(trials: Sequence[OverloadTrial]) -> tuple[bool, list[str]]:
    """Return whether all trials have passed, and the lines that say so."""
    lines = []
    for trigger in dict.fromkeys(trial.trigger for trial in trials):
        own = [trial for trial in trials if trial.trigger == trigger]
        late = sum(trial.is_slow for trial in own)
        lines.append(
            f"  {'FAIL' if late else 'PASS'}  {trigger}: calm within {CALM_S:g} s in {len(own) - late} of {len(own)}"
        )
        lines += [f"  FAIL  {trigger}: {violation}" for trial in own for violation in trial.violations()]
    is_safe = not any(any(trial.violations()) for trial in trials)
    is_quick = not any(trial.is_slow for trial in trials)
    lines.append(f"safety {'PASS' if is_safe else 'FAIL'}, speed {'PASS' if is_quick else 'FAIL'}")
    return is_safe and is_quick, lines
