"""Draws the random faults of an experiment in advance from a seed: their times, kinds, targets and durations. Only the
victims are chosen later, with the same seed, from the processes that run at that moment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from chaos.cluster.undo import JSON
from controlplane.base.rand import Rand

__all__ = ["FaultChoice", "FaultSchedule", "ScheduledFault", "draw"]


@dataclass(frozen=True, slots=True)
class FaultChoice:
    """One kind of fault that may be drawn.

    ``weight`` is its frequency relative to the other choices. ``for_s`` is the shortest and the longest duration. An
    ``optional`` fault is left out if it cannot be injected on this cluster, and the verdict mentions it.
    """

    fault: str
    weight: float = 1.0
    target: str = ""
    mode: str | None = None
    value: int = 0
    for_s: tuple[float, float] = (1.0, 3.0)
    params: Mapping[str, JSON] = field(default_factory=dict)
    optional: bool = False


@dataclass(frozen=True, slots=True)
class FaultSchedule:
    """The random faults of an experiment.

    ``duration_s``: new faults start during this time. ``every_s``: shortest and longest time between the starts of two
    faults. ``at_most``: maximum number of active faults; a fault that would exceed it is left out.
    """

    duration_s: float
    every_s: tuple[float, float]
    at_most: int
    faults: Sequence[FaultChoice]


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """One fault of a drawn schedule. ``at_s`` is its time from the start of the schedule, and ``number`` counts from
    1."""

    number: int
    at_s: float
    for_s: float
    choice: FaultChoice

    @property
    def arguments(self) -> dict[str, JSON]:
        """The arguments with which the fault is injected."""
        aim = {"target": self.choice.target, "mode": self.choice.mode, "value": self.choice.value}
        return {name: value for name, value in aim.items() if value} | {**self.choice.params, "for_s": self.for_s}


def draw(schedule: FaultSchedule, choices: Sequence[FaultChoice], rand: Rand) -> list[ScheduledFault]:
    """Draw the faults in order of time. ``choices`` are those of the schedule that are possible here. Two faults of the
    same kind with the same target are never active at the same time."""
    found: list[ScheduledFault] = []
    total = sum(choice.weight for choice in choices)
    at_s = _between(schedule.every_s, rand)
    while total > 0 and round(at_s, 2) < schedule.duration_s:
        point = rand.random() * total
        chosen = choices[-1]
        for choice in choices:
            point -= choice.weight
            if point < 0:
                chosen = choice
                break
        drawn = ScheduledFault(len(found) + 1, round(at_s, 2), round(_between(chosen.for_s, rand), 2), chosen)
        in_force = [other for other in found if other.at_s + other.for_s > drawn.at_s]
        same = any((other.choice.fault, other.choice.target) == (chosen.fault, chosen.target) for other in in_force)
        if len(in_force) < schedule.at_most and not same:
            found.append(drawn)
        at_s += _between(schedule.every_s, rand)
    return found


def _between(bounds: tuple[float, float], rand: Rand) -> float:
    return bounds[0] + rand.random() * (bounds[1] - bounds[0])
