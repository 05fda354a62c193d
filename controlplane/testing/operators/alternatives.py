"""Other steps by which a user could show the operator what a fault shows it.

An operator that misses the state between two steps sees one merged step. Its outcome may then rightly differ, for
example in an immutable field. A trial is therefore also compared with a run of these steps without any fault.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from controlplane.api.patches.patch import merge_patch
from controlplane.testing.operators.faults import WATCH_FAULTS, FaultPoint, OperatorFault
from controlplane.testing.operators.records import TrialRecord
from controlplane.testing.operators.scenario import Manifest, Scenario, ScenarioStep, apply_step, reference_to

__all__ = ["AlternativeSteps", "alternative_to", "is_about"]

_SHORT_NAME: Final = re.compile(r"[a-z]{2,5}|deploy|netpol")


class AlternativeSteps(NamedTuple):
    """A scenario in which other steps replace some of the original, up to the original's step ``joins_at``. From there
    on, a step's number is greater by ``shift``."""

    scenario: Scenario
    joins_at: int
    shift: int

    def aligned(self, record: TrialRecord) -> TrialRecord:
        """Return the states of a run of this scenario under the numbers of the original's steps."""
        states = [*[None] * self.joins_at, *record.states[self.joins_at + self.shift :]]
        return TrialRecord(states, is_alternative=True)


def alternative_to(scenario: Scenario, point: FaultPoint, step: int) -> AlternativeSteps | None:
    """Return the steps that the operator may have seen until the end of ``step``, or None for the original steps."""
    first = last = point.step
    if not 0 < first <= len(scenario.steps) or point.fault in (OperatorFault.RESTORE, OperatorFault.TWO_LEADERS):
        return None  # the operator sees every step, and the fault only undoes or repeats its own writes
    before, (current, *after) = scenario.steps[: first - 1], scenario.steps[first - 1 :]
    if point.fault == OperatorFault.STALE_LIST:
        steps = _back_and_forth([*before, current], point)
    elif point.fault in WATCH_FAULTS and point.last_step == first:
        steps = _kind_last(current, point.kind)
    elif step > first and after:  # after an error, the operator may also have waited until the next step
        last += 1
        steps = _merged(before, current, after[0])
    else:
        return None
    if steps is None:
        return None
    steps = [dataclasses.replace(one, waits=()) for one in steps]
    if steps:
        steps[-1] = dataclasses.replace(steps[-1], waits=scenario.steps[last - 1].waits)
    other = dataclasses.replace(scenario, steps=(*before, *steps, *scenario.steps[last:]), checks=())
    return AlternativeSteps(other, last, len(other.steps) - len(scenario.steps))


def is_about(step: ScenarioStep, kind: str, name: str) -> bool:
    """Whether a step applies, patches or deletes an object."""
    if step.action == "apply":
        return any(reference_to(one) == f"{kind}/{name}" for one in step.values["manifests"])
    word, _, target = step.target.partition("/")
    forms = (kind, f"{kind}s", f"{kind}es", f"{kind[:-1]}ies")
    word = word.partition(".")[0]
    # A short name, such as sts, consists of letters of the kind in their order.
    is_short = _SHORT_NAME.fullmatch(word) is not None and re.match(".*".join(word), kind.lower()) is not None
    is_kind = is_short or word.lower() in map(str.lower, forms)
    return step.action in ("patch", "delete") and target == name and is_kind


def _is_for(step: ScenarioStep, manifest: Manifest) -> bool:
    return is_about(step, manifest["kind"], manifest["metadata"]["name"])


def _applied(steps: Sequence[ScenarioStep]) -> list[Manifest]:
    """Return the user's objects after some steps."""
    manifests: list[Manifest] = []
    for step in steps:
        if step.action == "patch" and isinstance(patch := step.values["patch"], dict):
            manifests = [merge_patch(one, patch) if _is_for(step, one) else one for one in manifests]
        elif step.action in ("apply", "delete"):
            manifests = [one for one in manifests if not _is_for(step, one)] + step.values.get("manifests", [])
    return manifests


def _merged(before: Sequence[ScenarioStep], first: ScenarioStep, second: ScenarioStep) -> list[ScenarioStep] | None:
    """Return two steps without the state between them. Steps about different objects change places."""
    if not {first.action, second.action} <= {"apply", "patch", "delete"}:
        return None
    objects = [*_applied(before), *first.values.get("manifests", ()), *second.values.get("manifests", ())]
    is_shared = first.target == second.target or any(_is_for(first, one) and _is_for(second, one) for one in objects)
    if not is_shared:
        return [second, first]
    if first.action == "delete":  # an operator must notice that an object was replaced
        return None
    if first.action == "patch" and second.action != "patch":
        return [second]
    patches = [one.values["patch"] for one in (first, second) if one.action == "patch"]
    if first.action == "patch" and all(isinstance(one, list) for one in patches):
        return [dataclasses.replace(second, values={"patch": patches[0] + patches[1]})]
    if not all(isinstance(one, dict) for one in patches):
        return None
    if first.action == "patch":
        return [dataclasses.replace(second, values={"patch": _combined(*patches)})]
    remaining = _applied([first, second])
    existed = second.action == "delete" and any(_is_for(second, one) for one in _applied(before))
    return [apply_step(remaining)] * bool(remaining) + [second] * existed


def _combined(first: Any, second: Any) -> Any:
    """Return one merge patch for two. Unlike ``merge_patch``, this keeps each null."""
    if not (isinstance(first, dict) and isinstance(second, dict)):
        return second
    return first | {name: _combined(first.get(name), value) for name, value in second.items()}


def _kind_last(step: ScenarioStep, kind: str) -> list[ScenarioStep] | None:
    """Split a step that applies several kinds, so that the operator sees one kind after the others."""
    manifests = step.values.get("manifests", ())
    parts = [[one for one in manifests if (one["kind"] == kind) == is_late] for is_late in (False, True)]
    return list(map(apply_step, parts)) if all(parts) else None


def _back_and_forth(steps: list[ScenarioStep], point: FaultPoint) -> list[ScenarioStep] | None:
    """Return the last step, then patches back to the state that a stale list shows, then the later patches again."""
    shown = int(point.option.rpartition("-")[2])
    old = [one for one in _applied(steps[:shown]) if one["kind"] == point.kind]
    back, forth = [], []
    for step in steps[shown:]:
        if step.action == "patch" and isinstance(patch := step.values["patch"], dict):
            for manifest in (one for one in old if _is_for(step, one)):
                back.append(dataclasses.replace(step, values={"patch": _undoing(patch, manifest)}))
                forth.append(step)
        elif step.action == "apply" and (changed := [one for one in old if _is_for(step, one)]):
            back.append(apply_step(changed))
            forth.append(step)
        elif step.action != "pods":
            return None
    return [steps[-1], *back, *forth] if back else None


def _undoing(patch: Any, old: Any) -> Any:
    if isinstance(patch, dict) and isinstance(old, dict):
        return {name: _undoing(value, old.get(name)) for name, value in patch.items()}
    return old
