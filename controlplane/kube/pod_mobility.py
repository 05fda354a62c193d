"""Decide whether a new pod on another node can take the place of a pod. All functions are pure."""

from __future__ import annotations

from typing import Final

from controlplane.kube.objects import containers_of
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["is_interchangeable", "is_written", "persistent_volume_of"]

#: The controllers that create another pod as soon as one is deleted, as (API group, kind). A Job is none of them: it
#: counts the pod as failed, waits for its back-off, and loses the work that the pod has done.
_REPLACE_AT_ONCE: Final = frozenset({("apps", "ReplicaSet"), ("", "ReplicationController")})
#: The volume sources that start afresh in each pod.
_DISPOSABLE: Final = frozenset({"configMap", "downwardAPI", "emptyDir", "gitRepo", "image", "projected", "secret"})
_CLAIMS: Final = frozenset({"ephemeral", "persistentVolumeClaim"})


def is_interchangeable(pod: Pod) -> bool:
    """Whether the pod's controller replaces it at once, and the replacement needs no data of the pod."""
    replaced = any(
        owner.controller and (owner.apiVersion.rpartition("/")[0], owner.kind) in _REPLACE_AT_ONCE
        for owner in pod.metadata.ownerReferences
    )
    return replaced and not persistent_volume_of(pod)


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
