"""Writes under the names of field managers that a server treats specially, and with kubectl's annotation."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from controlplane.api.ownership import managers
from controlplane.api.ownership.entries import BEFORE_FIRST_APPLY
from controlplane.api.ownership.upgrade import BEFORE_UPGRADE, LAST_APPLIED
from tests.api_diff.cases import Run
from tests.api_diff.sampling import one_of_each_kind
from tests.api_diff.sequences import Step, play, random_sequences
from tests.api_diff.servers import APPLY_PATCH, JSON, MERGE_PATCH
from tests.api_diff.values import ABSENT, Object, changed, compact

_MODE: Final = "manager's sequence"
_KUBECTL: Final = "kubectl"
_CLIENT_SIDE: Final = "kubectl-client-side-apply"
_OTHERS: Final = (
    _CLIENT_SIDE, "kubectl-last-applied", "helm", "ancient-changes", BEFORE_FIRST_APPLY, BEFORE_UPGRADE,
    managers.API_SERVER, managers.CONTROLLER_MANAGER, managers.KUBELET, managers.SCHEDULER,
)  # fmt: skip
_ANNOTATION: Final = ("metadata", "annotations", LAST_APPLIED)
_LABEL: Final = ("metadata", "labels", "edition")


def run_managers(run: Run) -> None:
    """Play fixed sequences on a sample of each kind, and random ones on the stories."""
    rng = random.Random(run.seed)
    for sample in one_of_each_kind([one for one in run.samples() if one.is_storable and not one.part]):
        obj = changed(sample.obj, ("status",), ABSENT)
        for steps in (_applies(obj, rng), _migration(obj, rng)):
            play(run, _MODE, obj, list(steps))
    names = (*[_KUBECTL] * len(_OTHERS), *_OTHERS)
    for base, steps_of_story in random_sequences(run, run.cases // 4, names):
        play(run, _MODE, base, [_perhaps_saved(step, rng) for step in steps_of_story])


def _applies(obj: Object, rng: random.Random) -> Iterator[Step]:
    """kubectl creates an object with server-side apply, and each other manager tries to change it."""
    yield Step(_KUBECTL, "PATCH", APPLY_PATCH, changed(obj, _LABEL, _KUBECTL))
    obj = changed(obj, ("metadata", "annotations", "meta.helm.sh/release-name"), "sample")
    for manager in _OTHERS:
        yield Step(manager, "PATCH", APPLY_PATCH, changed(obj, _LABEL, manager), force=rng.random() < 0.5)


def _migration(obj: Object, rng: random.Random) -> Iterator[Step]:
    """Server-side apply takes over from client-side apply, but only as kubectl, and only with a usable annotation."""
    first, second = (changed(obj, _LABEL, edition) for edition in ("first", "second"))
    yield Step(_CLIENT_SIDE, "POST", JSON, changed(first, _ANNOTATION, compact(first)))
    for manager in (rng.choice(_OTHERS), _KUBECTL):
        yield Step(manager, "PATCH", APPLY_PATCH, second)
    for text in rng.sample(_damaged(first), 3):
        yield Step(_CLIENT_SIDE, "PATCH", MERGE_PATCH, changed(changed({}, _LABEL, "first"), _ANNOTATION, text))
        for force in (False, True):
            yield Step(_KUBECTL, "PATCH", APPLY_PATCH, second, force=force)


def _damaged(manifest: Object) -> list[str]:
    """Values of the annotation that kubectl would not write for this manifest."""
    changes = (
        ("apiVersion", "other/v1"), ("apiVersion", ABSENT), ("kind", "Other"), ("kind", ABSENT),
        ("metadata", None), ("metadata", ABSENT), ("metadata", []), ("unknown", 1),
    )  # fmt: skip
    return ["", "{", "null", "[]", "{}", *(compact(changed(manifest, (name,), value)) for name, value in changes)]


def _perhaps_saved(step: Step, rng: random.Random) -> Step:
    """Add the annotation to some writes of a whole manifest, as ``kubectl --save-config`` does."""
    if "kind" not in step.body or rng.random() < 0.5:
        return step
    return replace(step, body=changed(step.body, _ANNOTATION, compact(step.body)))
