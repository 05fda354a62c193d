"""Finds the points at which each fault applies, from a run without faults, and puts the likeliest first."""

from __future__ import annotations

import hashlib
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from controlplane.testing.operators.compare import RightOutcome
from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.records import OperatorCall, TrialRecord
from controlplane.testing.operators.scenario import Scenario

__all__ = ["in_order", "points_of"]

#: A point, and how promising it is among the points of its fault.
Rated = tuple[float, FaultPoint]

#: The share of the trials that each fault gets until its points are used up. Most published bugs of operators need a
#: crash or a stale state.
_SHARES: Final = {
    OperatorFault.CRASH: 8,
    OperatorFault.STALE_LIST: 2,
    OperatorFault.LOST_ANSWER: 2,
    OperatorFault.REFUSED: 2,
    OperatorFault.LAGGING_WATCH: 2,
    OperatorFault.MISSED_STATE: 1.5,
    OperatorFault.TWO_LEADERS: 1,
    OperatorFault.RESTORE: 0.7,
    OperatorFault.SILENT_WATCH: 0.5,
    OperatorFault.DEAD_LEADER: 0.5,
}
#: An operator with a timer repeats a write without end. Only the first repetitions in a step are points.
_REPEATS_MAX: Final = 10


def points_of(scenario: Scenario, right: RightOutcome) -> list[Rated]:
    """Return every point of a scenario that some run without faults has reached."""
    found: dict[FaultPoint, float] = {}
    seen_in = Counter[FaultPoint]()
    for run in right.runs:
        rated = {point: rating for rating, point in _points(scenario, right, run)}
        found = rated | found
        seen_in.update(rated.keys())
    # A request that only some runs have made will probably not occur in the trial.
    return [
        (rating * (1 if seen_in[point] == len(right.runs) else 0.1), point)
        for point, rating in found.items()
        if point.last_step >= scenario.first_new_step
    ]


def in_order(points: Iterable[Rated], faults: Collection[str], seed: int = 0) -> list[FaultPoint]:
    """Order the points so that the faults take turns by their shares, each with its most promising points first.

    A seed other than 0 draws the order by lot, in which promising points have better chances.
    """
    if seed:
        points = [(rating * _sampling_factor(point, seed), point) for rating, point in points]
    by_fault: dict[OperatorFault, list[Rated]] = defaultdict(list)
    taken = Counter[tuple[str, str, int | str]]()
    for rating, point in sorted(points, key=lambda one: -one[0]):
        if point.fault in faults:
            # Spread the trials, because the points of one step, or with one target, tend to find the same bug.
            place, target = (point.fault, point.scenario, point.step), (point.fault, point.target, point.option)
            taken.update((place, target))
            by_fault[OperatorFault(point.fault)].append((rating / (taken[place] * taken[target]) ** 0.5, point))
    turns = [
        ((number - 0.5) / _SHARES[fault], point)
        for fault, rated in by_fault.items()
        for number, (_, point) in enumerate(sorted(rated, key=lambda one: -one[0]), 1)
    ]
    return [point for _, point in sorted(turns, key=lambda one: one[0])]


def _sampling_factor(point: FaultPoint, seed: int) -> float:
    """Return a factor for weighted sampling. It does not depend on the other points, which are learned one by one."""
    number = int.from_bytes(hashlib.sha256(f"{seed} {point}".encode()).digest()[:4])
    return -1 / math.log((number + 0.5) / 2**32)


def _points(scenario: Scenario, right: RightOutcome, run: TrialRecord) -> Iterator[Rated]:
    for step in range(run.last_step + 1):
        calls = [call for call in run.calls if call.step == step and not call.is_noise]
        watched = {one.kind for one in run.calls if one.verb == "watch" and one.step <= step and not one.is_noise}
        at = FaultPoint(scenario.name, step, "", "")
        yield from _at_writes(at, [call for call in calls if call.changed], right, run, watched if step else set())
        for target in dict.fromkeys(right.target(call) for call in calls if call.verb in ("get", "list")):
            yield (0.8 if step else 0.2), at._replace(fault=OperatorFault.REFUSED, target=target, option="500")
        if step:
            yield from _at_watches(at, scenario, run, watched)
            yield from _stale_lists(at, run)


def _at_writes(
    step: FaultPoint, writes: list[OperatorCall], right: RightOutcome, run: TrialRecord, watched: set[str]
) -> Iterator[Rated]:
    counts = Counter[str]()
    users_kind = next((one.kind for one in run.changes if one.step == 1), "")
    written_next = {one.object for one in run.calls if one.step == step.step + 1 and one.changed}
    for number, call in enumerate(writes):
        counts[target := right.target(call)] += 1
        if counts[target] > _REPEATS_MAX:
            continue
        at = step._replace(target=target, nth=counts[target])
        # A deletion destroys what the operator knew, and an object with a random name cannot be created twice.
        rating = {"delete": 3.0, "deletecollection": 3.0, "create": 2.0}.get(call.verb, 1.0)
        rating *= 2 if "*" in target and call.verb == "create" else 1
        rating *= 0.7 if call.resource.endswith("/status") else 1
        first = 3 if number == 0 else 1
        yield rating * first * (0.3 if number == len(writes) - 1 else 1), at._replace(fault=OperatorFault.CRASH)
        is_stored = not call.resource.endswith("/exec")
        if is_stored:
            yield rating, at._replace(fault=OperatorFault.LOST_ANSWER)
        yield max(rating, 1.5), at._replace(fault=OperatorFault.REFUSED, option="500")
        yield rating / 10, at._replace(fault=OperatorFault.REFUSED, option="429")
        if call.verb == "update":  # the API server itself retries other writes after a conflict
            yield rating, at._replace(fault=OperatorFault.REFUSED, option="409")
        yield rating * first, at._replace(fault=OperatorFault.DEAD_LEADER)
        if call.kind in watched:
            yield rating, at._replace(fault=OperatorFault.LAGGING_WATCH)
        # Frameworks filter changes of a status by default, so a restore must undo more than that.
        if step.step and not all(one.resource.endswith("/status") for one in writes[number:]):
            yield first, at._replace(fault=OperatorFault.RESTORE)
        if step.step and run.has_lock and is_stored:
            yield 0.5, at._replace(fault=OperatorFault.TWO_LEADERS)
            # No operator can keep a late creation from outliving the next step's cleanup.
            if call.verb != "create" and call.code != 201 and step.step < run.last_step:
                overwrites = call.object in written_next and call.kind != users_kind
                yield (
                    rating * (6 if overwrites else 2),
                    at._replace(fault=OperatorFault.TWO_LEADERS, option="two-steps"),
                )


def _at_watches(step: FaultPoint, scenario: Scenario, run: TrialRecord, watched: set[str]) -> Iterator[Rated]:
    now, following = ([one for one in run.changes if one.step == number] for number in (step.step, step.step + 1))
    for kind in sorted(watched & {change.kind for change in now}):
        at = step._replace(target=kind)
        deletes = 2 if any(change.kind == kind and change.what == "deleted" for change in now) else 1
        yield 1.5, at._replace(fault=OperatorFault.LAGGING_WATCH)
        yield 1, at._replace(fault=OperatorFault.SILENT_WATCH)
        yield deletes, at._replace(fault=OperatorFault.MISSED_STATE)
        if any(change.kind == kind for change in following) and not scenario.steps[step.step - 1].waits:
            is_of_user = following[0].kind == kind
            yield deletes * (3 if is_of_user else 1), at._replace(fault=OperatorFault.MISSED_STATE, option="two-steps")


def _stale_lists(step: FaultPoint, run: TrialRecord) -> Iterator[Rated]:
    first_changes = {change.step: change.kind for change in reversed(run.changes) if change.step}
    for kind in sorted({call.kind for call in run.calls if call.may_be_stale and not call.is_noise}):
        changes = [change for change in run.changes if change.kind == kind and 0 < change.step <= step.step]
        if not changes or changes[-1].step != step.step:
            continue
        at = step._replace(fault=OperatorFault.STALE_LIST, target=kind)
        weight = 3 if kind in first_changes.values() else 1  # the kinds that the user writes
        for earlier in sorted({change.step for change in changes}):
            of_step = [change for change in changes if change.step == earlier]
            yield weight, at._replace(option=f"end-of-{earlier - 1}")
            if len(of_step) > 1:
                yield weight / 3, at._replace(option=f"start-of-{earlier}")
            if earlier < step.step and any(change.what == "terminating" for change in of_step):
                yield weight * 5, at._replace(option=f"deletion-in-{earlier}")
