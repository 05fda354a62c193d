"""Decide when a CSI volume is attached to a node, by the rules of Kubernetes. All functions are pure."""

from __future__ import annotations

from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, Pod
from controlplane.pb.k8s.storage_v1_pb2 import CSIDriver

__all__ = ["FORCE_DETACH_S", "attaches", "is_for_one_node", "may_run"]

#: How long a volume that no pod needs may stay mounted on a node that is not ready.
FORCE_DETACH_S: Final = 360.0


def attaches(driver: CSIDriver | None) -> bool:
    """Whether the volumes of a driver need a VolumeAttachment. They do if there is no CSIDriver object."""
    return driver is None or driver.spec.attachRequired or not driver.spec.HasField("attachRequired")


def is_for_one_node(volume: PersistentVolume) -> bool:
    """Whether the access modes allow only one attachment."""
    return bool(modes := volume.spec.accessModes) and {"ReadWriteMany", "ReadOnlyMany"}.isdisjoint(modes)


def may_run(pod: Pod) -> bool:
    """Whether a container may run, by the pod's status. Such a pod keeps its volumes while it is terminating."""
    statuses = (
        *pod.status.initContainerStatuses,
        *pod.status.containerStatuses,
        *pod.status.ephemeralContainerStatuses,
    )
    return not all(one.state.HasField("terminated") or one.state.HasField("waiting") for one in statuses)
