"""Compute the status of a Deployment: the replica counts and the conditions Available, Progressing and
ReplicaFailure. All functions are pure.

Reasons and messages are the same as in Kubernetes, because ``kubectl rollout status`` and scripts match on them.
"""

from __future__ import annotations

from collections.abc import Sequence

from controlplane.controllers.workloads.rollout_decide import bounds_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet

__all__ = ["condition_of", "deadline_s", "decide_status", "is_complete"]

PROGRESS_DEADLINE_DEFAULT_S = 600
#: The value that means "no deadline" in Kubernetes.
_NO_DEADLINE = 2**31 - 1
_OWN_CONDITIONS = ("Available", "Progressing", "ReplicaFailure")


def deadline_s(deployment: Deployment) -> int | None:
    """Seconds without progress after which a rollout counts as failed, or None if it never does."""
    spec = deployment.spec
    value = spec.progressDeadlineSeconds if spec.HasField("progressDeadlineSeconds") else PROGRESS_DEADLINE_DEFAULT_S
    return None if value == _NO_DEADLINE else value


def condition_of(status: DeploymentStatus, kind: str) -> DeploymentCondition | None:
    """The condition of this type, or None."""
    return next((c for c in status.conditions if c.type == kind), None)


def is_complete(deployment: Deployment, status: DeploymentStatus) -> bool:
    """Whether all desired pods have the current template and are available, and no other pods are left."""
    desired = bounds_of(deployment.spec).desired
    return status.updatedReplicas == status.replicas == status.availableReplicas == desired


def decide_status(
    deployment: Deployment,
    new: ReplicaSet | None,
    old: Sequence[ReplicaSet],
    *,
    now_s: int,
    progress_age_s: float,
    created: str = "",
    failure: str = "",
) -> DeploymentStatus:
    """Compute the status to write.

    Args:
        deployment: the Deployment with its current status.
        new: its new ReplicaSet, or None if it does not exist yet.
        old: its other ReplicaSets.
        now_s: the time in seconds since 1970, used only for timestamps.
        progress_age_s: seconds since the rollout last made progress, measured by the caller's monotonic clock.
        created: the name of the new ReplicaSet if this reconcile created it.
        failure: why the new ReplicaSet could not be created, or empty.
    """
    before = deployment.status
    sets = [*old] if new is None else [*old, new]
    status = DeploymentStatus(
        observedGeneration=deployment.metadata.generation,
        replicas=sum(rs.status.replicas for rs in sets),
        updatedReplicas=new.status.replicas if new is not None else 0,
        readyReplicas=sum(rs.status.readyReplicas for rs in sets),
        availableReplicas=sum(rs.status.availableReplicas for rs in sets),
        terminatingReplicas=sum(rs.status.terminatingReplicas for rs in sets),
    )
    wanted = sum(rs.spec.replicas for rs in sets)
    status.unavailableReplicas = max(0, wanted - status.availableReplicas)
    if before.HasField("collisionCount"):
        status.collisionCount = before.collisionCount
    status.conditions.extend(c for c in before.conditions if c.type not in _OWN_CONDITIONS)
    _set(status, before, _available(deployment, status), now_s)
    progressing = _progressing(deployment, status, new, progress_age_s, created, failure)
    if progressing is not None:
        _set(status, before, progressing, now_s, moved=_moved(before, status) or bool(created))
    if (refused := _replica_failure(sets)) is not None:
        status.conditions.append(refused)
    return status


def _replica_failure(sets: Sequence[ReplicaSet]) -> DeploymentCondition | None:
    """A copy of the condition by which a ReplicaSet reports that it cannot create or delete pods. The last of ``sets``
    takes precedence."""
    found = next((c for rs in reversed(sets) for c in rs.status.conditions if c.type == "ReplicaFailure"), None)
    if found is None:
        return None
    return DeploymentCondition(
        type=found.type,
        status=found.status,
        reason=found.reason,
        message=found.message,
        lastUpdateTime=found.lastTransitionTime,
        lastTransitionTime=found.lastTransitionTime,
    )


def _available(deployment: Deployment, status: DeploymentStatus) -> DeploymentCondition:
    bounds = bounds_of(deployment.spec)
    # Recreate deletes all pods for a new template, but the Deployment still counts as unavailable meanwhile.
    least = bounds.desired if deployment.spec.strategy.type == "Recreate" else bounds.floor
    if status.availableReplicas >= least:
        return DeploymentCondition(
            type="Available",
            status="True",
            reason="MinimumReplicasAvailable",
            message="Deployment has minimum availability.",
        )
    return DeploymentCondition(
        type="Available",
        status="False",
        reason="MinimumReplicasUnavailable",
        message="Deployment does not have minimum availability.",
    )


def _moved(before: DeploymentStatus, after: DeploymentStatus) -> bool:
    """Whether the rollout made progress between two statuses."""
    return (
        after.updatedReplicas > before.updatedReplicas
        or after.replicas - after.updatedReplicas < before.replicas - before.updatedReplicas
        or after.readyReplicas > before.readyReplicas
        or after.availableReplicas > before.availableReplicas
    )


def _progressing(
    deployment: Deployment,
    status: DeploymentStatus,
    new: ReplicaSet | None,
    progress_age_s: float,
    created: str,
    failure: str,
) -> DeploymentCondition | None:
    limit_s = deadline_s(deployment)
    if limit_s is None:
        return None
    before = condition_of(deployment.status, "Progressing")

    def verdict(value: str, reason: str, message: str) -> DeploymentCondition:
        return DeploymentCondition(type="Progressing", status=value, reason=reason, message=message)

    name = new.metadata.name if new is not None else created
    subject = f'ReplicaSet "{name}"' if name else f'Deployment "{deployment.metadata.name}"'
    if failure:
        return verdict("False", "ReplicaSetCreateError", failure)
    is_late = before is not None and before.reason == "ProgressDeadlineExceeded"
    if deployment.metadata.HasField("deletionTimestamp") or (deployment.spec.paused and is_late):
        return before and verdict(before.status, before.reason, before.message)
    if deployment.spec.paused:
        return verdict("Unknown", "DeploymentPaused", "Deployment is paused")
    if before is not None and before.reason == "DeploymentPaused":
        return verdict("Unknown", "DeploymentResumed", "Deployment is resumed")
    if name and is_complete(deployment, status):
        return verdict("True", "NewReplicaSetAvailable", f"{subject} has successfully progressed.")
    settled = before is not None and before.reason == "NewReplicaSetAvailable"
    if settled and status.updatedReplicas == status.replicas and before is not None and name and name in before.message:
        # The rollout is complete; only pods are being replaced.
        return verdict(before.status, before.reason, before.message)
    if created:
        return verdict("True", "NewReplicaSetCreated", f'Created new replica set "{created}"')
    # Recreate has no ReplicaSet for a new template at first.
    has_begun = settled or (new is None and deployment.status.observedGeneration < deployment.metadata.generation)
    if _moved(deployment.status, status) or before is None or has_begun:
        return verdict("True", "ReplicaSetUpdated", f"{subject} is progressing.")
    if is_late:
        return verdict(before.status, before.reason, before.message)
    if progress_age_s >= limit_s:
        return verdict("False", "ProgressDeadlineExceeded", f"{subject} has timed out progressing.")
    if before.status == "False":
        return verdict("True", "ReplicaSetUpdated", f"{subject} is progressing.")
    return verdict(before.status, before.reason, before.message)


def _set(
    status: DeploymentStatus,
    before: DeploymentStatus,
    condition: DeploymentCondition,
    now_s: int,
    *,
    moved: bool = False,
) -> None:
    """Add the condition. An unchanged condition keeps its timestamps."""
    old = condition_of(before, condition.type)
    same = old is not None and old.status == condition.status
    unchanged = same and old is not None and old.reason == condition.reason and old.message == condition.message
    condition.lastTransitionTime.seconds = old.lastTransitionTime.seconds if same and old is not None else now_s
    condition.lastUpdateTime.seconds = (
        old.lastUpdateTime.seconds if unchanged and not moved and old is not None else now_s
    )
    status.conditions.append(condition)
