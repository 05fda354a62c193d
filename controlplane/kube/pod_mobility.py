"""Decide whether a new pod on another node can take the place of a pod. All functions are pure.

The control plane marks such a pod as *lost* when its node seems to have failed. The pod's controller then creates a
replacement, but the pod and its files stay, because the suspicion may be wrong.
"""

from __future__ import annotations

from typing import Final

from controlplane.kube.objects import containers_of, pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodCondition

__all__ = [
    "LOST",
    "ONE_COPY",
    "is_interchangeable",
    "is_lost",
    "is_one_copy",
    "is_written",
    "lost_mark",
    "persistent_volume_of",
    "with_lost_mark",
]

#: The type of the condition that only a lost pod has.
LOST: Final = "quarterdeck.dev/Lost"
#: The annotation of a pod whose successor must wait for its end. ``controllers.nodes.one_copy`` maintains it.
#: Its value names the setting that asks for one copy, such as ``Recreate``.
ONE_COPY: Final = "quarterdeck.dev/one-copy"
#: The controllers that create another pod as soon as one is deleted, as (API group, kind). A Job is none of them: it
#: counts the pod as failed, waits for its back-off, and loses the work that the pod has done.
_REPLACE_AT_ONCE: Final = frozenset({("apps", "ReplicaSet"), ("", "ReplicationController")})
#: The volume sources that start afresh in each pod.
_DISPOSABLE: Final = frozenset({"configMap", "downwardAPI", "emptyDir", "gitRepo", "image", "projected", "secret"})
_CLAIMS: Final = frozenset({"ephemeral", "persistentVolumeClaim"})


def is_interchangeable(pod: Pod) -> bool:
    """Whether the pod's controller replaces it at once, and the replacement may run beside it and needs none of its
    data."""
    replaced = any(
        owner.controller and (owner.apiVersion.rpartition("/")[0], owner.kind) in _REPLACE_AT_ONCE
        for owner in pod.metadata.ownerReferences
    )
    return replaced and not is_one_copy(pod) and not persistent_volume_of(pod)


def is_one_copy(pod: Pod) -> bool:
    """Whether an owner or a claim of the pod asks that a successor waits for the pod's end."""
    return ONE_COPY in pod.metadata.annotations


def lost_mark(pod: Pod) -> PodCondition | None:
    """Return the condition that marks the pod as lost, if it has one."""
    for condition in pod.status.conditions:
        if condition.type == LOST:
            return condition
    return None


def is_lost(pod: Pod) -> bool:
    """Whether the pod is marked as lost and is not ready. Such a pod counts for no quota and no autoscaler."""
    return lost_mark(pod) is not None and not pod_is_ready(pod)


def with_lost_mark(pod: Pod, reason: str, wall_ms: int) -> Pod:
    """Return a copy of the pod that is marked as lost."""
    changed = Pod()
    changed.CopyFrom(pod)
    message = f"node {pod.spec.nodeName} seems to have failed; this pod is replaced, but stays if the node recovers"
    mark = changed.status.conditions.add(type=LOST, status="True", reason=reason, message=message)
    mark.lastTransitionTime.seconds = wall_ms // 1000
    return changed


def persistent_volume_of(pod: Pod) -> str:
    """The name of a volume in which the pod may keep data, or an empty string. Every claim counts. Other storage, such
    as ``hostPath`` or ``nfs``, counts unless all containers mount it read-only."""
    for volume in pod.spec.volumes:
        sources = {field.name for field, _ in volume.volumeSource.ListFields()}
        if sources & _CLAIMS or (sources - _DISPOSABLE and is_written(pod, volume.name)):
            return volume.name
    return ""


def is_written(pod: Pod, volume: str) -> bool:
    """Whether a container mounts the volume with write access."""
    mounts = (mount for container in containers_of(pod.spec) for mount in container.volumeMounts)
    return any(mount.name == volume and not mount.readOnly for mount in mounts)
