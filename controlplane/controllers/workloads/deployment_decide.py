"""Decide the next step of a Deployment, from the Deployment and its ReplicaSets. All functions are pure.

This module finds the new ReplicaSet, assigns revisions, limits the history, and decides whether to roll out, scale,
wait or clean up. ``rollout_decide`` computes the size of each ReplicaSet, and ``deployment_status_decide`` the status.

A rollback needs no special code: when a user restores an old template, the ReplicaSet with that template becomes the
new one again and gets the next revision.

Unlike in Kubernetes, a new size that comes together with a new template starts no pods of the replaced templates.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from controlplane.api.rules.core.pod_defaults import default_pod_template
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.workloads.rollout_decide import (
    Bounds,
    SetSize,
    bounds_of,
    scale_in_proportion,
    step_new,
    step_old,
)
from controlplane.kube.encoding.presence import same
from controlplane.kube.pod_moves import REBALANCE, RECORD
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import PodTemplateSpec

__all__ = [
    "DESIRED_REPLICAS",
    "MAX_REPLICAS",
    "REVISION",
    "REVISION_HISTORY",
    "TEMPLATE_HASH_LABEL",
    "CreateReplicaSet",
    "DeleteReplicaSet",
    "DeploymentStep",
    "Intent",
    "UpdateReplicaSet",
    "decide",
    "find_new",
    "new_replica_set",
    "revision_of",
    "same_template",
    "template_hash",
]

REVISION = "deployment.kubernetes.io/revision"
REVISION_HISTORY = "deployment.kubernetes.io/revision-history"
DESIRED_REPLICAS = "deployment.kubernetes.io/desired-replicas"
MAX_REPLICAS = "deployment.kubernetes.io/max-replicas"
TEMPLATE_HASH_LABEL = "pod-template-hash"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"

#: Annotations of a Deployment that its ReplicaSets do not inherit.
_OWN_ANNOTATIONS = frozenset(
    {LAST_APPLIED, REVISION, REVISION_HISTORY, DESIRED_REPLICAS, MAX_REPLICAS, REBALANCE, RECORD}
)

HISTORY_LIMIT_DEFAULT = 10
#: A name has at most 253 characters, and the hash needs 11 of them.
_BASE_NAME_MAX = 242


@dataclass(frozen=True, slots=True)
class CreateReplicaSet:
    """Create the ReplicaSet of the current template."""

    replica_set: ReplicaSet


@dataclass(frozen=True, slots=True)
class UpdateReplicaSet:
    """Set the size, ``minReadySeconds`` and these annotations of an existing ReplicaSet. Its other annotations stay."""

    replica_set: ReplicaSet
    replicas: int
    min_ready_s: int
    annotations: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class DeleteReplicaSet:
    """Delete an old revision beyond the history limit."""

    replica_set: ReplicaSet


Intent = CreateReplicaSet | UpdateReplicaSet | DeleteReplicaSet


@dataclass(frozen=True, slots=True)
class DeploymentStep:
    """The next actions for a Deployment, its new ReplicaSet (None until it exists), the old ones, and the new
    revision."""

    new: ReplicaSet | None
    old: tuple[ReplicaSet, ...]
    revision: int
    intents: tuple[Intent, ...] = field(default=())


def template_hash(template: PodTemplateSpec, collision_count: int) -> str:
    """A hash of ten characters that identifies a template. A different ``collision_count`` gives another hash for the
    same template, for use when the first name is taken."""
    plain = _without_hash(template).SerializeToString(deterministic=True)
    digest = hashlib.sha256(plain + b"/%d" % collision_count).digest()
    return base64.b32encode(digest).decode().lower()[:10]


def same_template(one: PodTemplateSpec, other: PodTemplateSpec) -> bool:
    """Whether two templates produce the same pods. Either of them may lack defaults that are newer than the release
    that stored it."""
    return same(_with_defaults(one), _with_defaults(other))


def _with_defaults(template: PodTemplateSpec) -> PodTemplateSpec:
    complete = PodTemplateSpec()
    complete.CopyFrom(template)
    default_pod_template(complete)
    return complete


def _without_hash(template: PodTemplateSpec) -> PodTemplateSpec:
    plain = PodTemplateSpec()
    plain.CopyFrom(template)
    plain.metadata.labels.pop(TEMPLATE_HASH_LABEL, None)
    if not plain.metadata.ByteSize():
        plain.ClearField("metadata")
    return plain


def revision_of(rs: ReplicaSet) -> int:
    """The revision of a ReplicaSet, or 0 if it has none."""
    return _number(rs, REVISION)


def _number(rs: ReplicaSet, annotation: str) -> int:
    text = rs.metadata.annotations.get(annotation, "")
    return int(text) if text.isdigit() else 0


def _age_order(rs: ReplicaSet) -> tuple[int, str]:
    return rs.metadata.creationTimestamp.seconds, rs.metadata.name


def find_new(deployment: Deployment, sets: Sequence[ReplicaSet]) -> ReplicaSet | None:
    """Find the ReplicaSet that has the Deployment's template.

    If several have exactly this template, the oldest one is returned. If none has, the result is the ReplicaSet with
    the highest revision whose template is semantically equal.
    """
    wanted = _without_hash(deployment.spec.template)
    templates = [(rs, _without_hash(rs.spec.template)) for rs in sorted(sets, key=_age_order)]
    exact = next((rs for rs, template in templates if template == wanted), None)
    if exact is not None:
        return exact
    return max((rs for rs, template in templates if same_template(template, wanted)), key=revision_of, default=None)


def decide(deployment: Deployment, sets: Sequence[ReplicaSet], *, old_pods_exist: bool = False) -> DeploymentStep:
    """Decide the next step of the Deployment.

    Args:
        deployment: the stored object.
        sets: the ReplicaSets that the Deployment owns.
        old_pods_exist: whether old ReplicaSets still have pods, including terminating ones. Recreate waits for them.
    """
    bounds = bounds_of(deployment.spec)
    new = find_new(deployment, sets)
    old = tuple(sorted((rs for rs in sets if rs is not new), key=_age_order))
    highest_old = max((revision_of(rs) for rs in old), default=0)
    revision = max(highest_old + 1, revision_of(new) if new is not None else 0)
    if new is None and deployment.spec.paused:
        revision = max(highest_old, 1)
    if deployment.metadata.HasField("deletionTimestamp"):
        return DeploymentStep(new, old, revision)
    has_begun = new is not None and new.spec.replicas > 0 and revision_of(new) == revision
    plan = _Plan(deployment, bounds, revision, may_grow_old=has_begun or deployment.spec.paused)
    recreates = deployment.spec.strategy.type == "Recreate"
    if _is_scaling(bounds, new, old) and (plan.may_grow_old or not recreates):
        plan.scale(new, old)
    elif deployment.spec.paused:
        if sum(rs.spec.replicas > 0 for rs in sets) <= 1 or (new is not None and _is_saturated(new, bounds)):
            plan.scale(new, old)
        if not plan.intents:
            plan.update_settings(new)
    elif recreates:
        plan.recreate(new, old, old_pods_exist)
    else:
        plan.roll(new, old)
    # Recreate finds the old pods through their ReplicaSets, so these must stay as long as the pods.
    if (_is_complete(bounds, new, old) and not old_pods_exist) or (deployment.spec.paused and not plan.intents):
        plan.clean_up(old)
    return DeploymentStep(new, old, revision, tuple(plan.intents))


class _Plan:
    """The intents of one decision, while they are being collected. Old ReplicaSets may grow only while the Deployment
    is paused, or after the rollout of its template has begun."""

    def __init__(self, deployment: Deployment, bounds: Bounds, revision: int, *, may_grow_old: bool) -> None:
        self.deployment = deployment
        self.bounds = bounds
        self.revision = revision
        self.may_grow_old = may_grow_old
        self.intents: list[Intent] = []

    def roll(self, new: ReplicaSet | None, old: Sequence[ReplicaSet]) -> None:
        """Do one step of a rolling update: grow the new ReplicaSet up to the surge limit, then shrink the old ones as
        far as availability allows."""
        old_sizes = [_size(rs) for rs in old]
        new_size = SetSize(0, 0) if new is None else _size(new)
        target = step_new(self.bounds, new_size, old_sizes)
        if new is None:
            self._create(target)
        else:
            self._resize_new(new, target)
            if target > new.spec.replicas and new.spec.minReadySeconds < self.deployment.spec.minReadySeconds:
                return  # after an undo, its pods may no longer count as available
        grown = SetSize(target, new_size.available)
        for rs, wanted in zip(old, step_old(self.bounds, grown, old_sizes), strict=True):
            self._resize(rs, wanted)

    def recreate(self, new: ReplicaSet | None, old: Sequence[ReplicaSet], old_pods_exist: bool) -> None:
        """Scale all old ReplicaSets to zero, and start the new one only when their pods are gone."""
        for rs in old:
            self._resize(rs, 0)
        if old_pods_exist or not all(map(_is_idle, old)):
            self.update_settings(new)
        elif new is None:
            self._create(self.bounds.desired)
        else:
            self._resize_new(new, self.bounds.desired)

    def update_settings(self, new: ReplicaSet | None) -> None:
        """Give the new ReplicaSet its revision and its settings, but keep its size."""
        if new is not None:
            self._resize_new(new, new.spec.replicas)

    def scale(self, new: ReplicaSet | None, old: Sequence[ReplicaSet]) -> None:
        """Resize the ReplicaSets after a change of ``replicas`` or while the Deployment is paused. The ratio between
        the revisions stays the same."""
        sets = [*old] if new is None else [*old, new]
        active = [rs for rs in sets if rs.spec.replicas > 0]
        if not active and sets:
            active = [new if new is not None else max(sets, key=revision_of)]
        if len(active) == 1:
            self._resize_any(active[0], self.bounds.desired, new)
            return
        rolling = self.deployment.spec.strategy.type != "Recreate"
        if new is not None and _is_saturated(new, self.bounds):
            for rs in old:
                self._resize(rs, 0)
            self._resize_new(new, self.bounds.desired)
            return
        if not rolling:
            return
        total = self.bounds.ceiling if self.bounds.desired > 0 else 0
        # Each set has its own write. If only some writes have succeeded, the other sets share the remaining pods.
        pending = [rs for rs in active if not _is_sized_for(rs, self.bounds)]
        if pending:
            total = max(0, total - sum(rs.spec.replicas for rs in active if _is_sized_for(rs, self.bounds)))
            active = pending
        # Of equal sets, the newer one grows first, and the older one shrinks first.
        active.sort(key=_age_order, reverse=total > sum(rs.spec.replicas for rs in active))
        sizes = [rs.spec.replicas for rs in active]
        ceilings = [_number(rs, MAX_REPLICAS) for rs in active] if total == self.bounds.ceiling else []
        resized = zip(active, scale_in_proportion(sizes, total, ceilings), strict=True)
        # The new set comes last, because its write may begin the rollout.
        for rs, wanted in sorted(resized, key=lambda one: one[0] is new):
            self._resize_any(rs, wanted, new)

    def clean_up(self, old: Sequence[ReplicaSet]) -> None:
        """Delete the oldest revisions beyond the history limit that have no pods."""
        spec = self.deployment.spec
        limit = spec.revisionHistoryLimit if spec.HasField("revisionHistoryLimit") else HISTORY_LIMIT_DEFAULT
        staying = sorted((rs for rs in old if not rs.metadata.HasField("deletionTimestamp")), key=revision_of)
        self.intents += map(DeleteReplicaSet, filter(_is_idle, staying[: max(0, len(staying) - limit)]))

    def _create(self, replicas: int) -> None:
        self.intents.append(CreateReplicaSet(new_replica_set(self.deployment, replicas, self.revision, self._sizes())))

    def _sizes(self) -> dict[str, str]:
        return {DESIRED_REPLICAS: str(self.bounds.desired), MAX_REPLICAS: str(self.bounds.ceiling)}

    def _resize_any(self, rs: ReplicaSet, replicas: int, new: ReplicaSet | None) -> None:
        if rs is new:
            self._resize_new(rs, replicas)
        else:
            self._resize(rs, replicas if self.may_grow_old else min(replicas, rs.spec.replicas))

    def _resize_new(self, rs: ReplicaSet, replicas: int) -> None:
        inherited = _inherited(self.deployment)
        annotations = {**inherited, **self._sizes(), REVISION: str(self.revision)}
        before = revision_of(rs)
        if before and before != self.revision:
            past = [r for r in rs.metadata.annotations.get(REVISION_HISTORY, "").split(",") if r]
            annotations[REVISION_HISTORY] = ",".join([*past, str(before)])
        self._update(rs, replicas, annotations, self.deployment.spec.minReadySeconds)

    def _resize(self, rs: ReplicaSet, replicas: int) -> None:
        if replicas > 0 or rs.spec.replicas > 0:
            self._update(rs, replicas, self._sizes(), rs.spec.minReadySeconds)

    def _update(self, rs: ReplicaSet, replicas: int, annotations: Mapping[str, str], min_ready_s: int) -> None:
        present = rs.metadata.annotations
        told = all(present.get(k) == v for k, v in annotations.items())
        if rs.spec.replicas != replicas or rs.spec.minReadySeconds != min_ready_s or not told:
            self.intents.append(UpdateReplicaSet(rs, replicas, min_ready_s, annotations))


def _inherited(deployment: Deployment) -> dict[str, str]:
    return {k: v for k, v in deployment.metadata.annotations.items() if k not in _OWN_ANNOTATIONS}


def _size(rs: ReplicaSet) -> SetSize:
    return SetSize(rs.spec.replicas, rs.status.availableReplicas)


def _is_idle(rs: ReplicaSet) -> bool:
    seen = rs.status.observedGeneration >= rs.metadata.generation
    return seen and not rs.spec.replicas and not rs.status.replicas


def _is_sized_for(rs: ReplicaSet, bounds: Bounds) -> bool:
    """Whether the ReplicaSet was last resized for the Deployment's current ``replicas``."""
    return rs.metadata.annotations.get(DESIRED_REPLICAS) == str(bounds.desired)


def _is_saturated(rs: ReplicaSet, bounds: Bounds) -> bool:
    told = _is_sized_for(rs, bounds)
    return told and rs.spec.replicas == bounds.desired and rs.status.availableReplicas == bounds.desired


def _is_scaling(bounds: Bounds, new: ReplicaSet | None, old: Sequence[ReplicaSet]) -> bool:
    """Whether ``replicas`` has changed since a ReplicaSet with pods was last resized."""
    sets = [*old] if new is None else [*old, new]
    told = [rs.metadata.annotations.get(DESIRED_REPLICAS) for rs in sets if rs.spec.replicas > 0]
    return any(t is not None and t != str(bounds.desired) for t in told)


def _is_complete(bounds: Bounds, new: ReplicaSet | None, old: Sequence[ReplicaSet]) -> bool:
    return (
        new is not None
        and new.status.replicas == bounds.desired
        and new.status.availableReplicas == bounds.desired
        and not any(rs.status.replicas for rs in old)
    )


def new_replica_set(deployment: Deployment, replicas: int, revision: int, annotations: Mapping[str, str]) -> ReplicaSet:
    """The ReplicaSet for the current template. Its name contains the hash of the template."""
    name = template_hash(deployment.spec.template, deployment.status.collisionCount)
    rs = ReplicaSet()
    rs.metadata.name = f"{deployment.metadata.name[:_BASE_NAME_MAX]}-{name}"
    rs.metadata.namespace = deployment.metadata.namespace
    rs.metadata.labels.update(deployment.spec.template.metadata.labels)
    rs.metadata.labels[TEMPLATE_HASH_LABEL] = name
    rs.metadata.annotations.update({**_inherited(deployment), **annotations, REVISION: str(revision)})
    rs.metadata.ownerReferences.append(controller_reference(deployment))
    rs.spec.replicas = replicas
    rs.spec.minReadySeconds = deployment.spec.minReadySeconds
    rs.spec.selector.CopyFrom(deployment.spec.selector)
    rs.spec.selector.matchLabels[TEMPLATE_HASH_LABEL] = name
    rs.spec.template.CopyFrom(deployment.spec.template)
    rs.spec.template.metadata.labels[TEMPLATE_HASH_LABEL] = name
    return rs
