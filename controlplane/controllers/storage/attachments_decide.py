"""Decide when a CSI volume is attached to a node, by the rules of Kubernetes. All functions are pure."""

from __future__ import annotations

import hashlib
from collections.abc import Container, Mapping
from typing import Final, NamedTuple

from controlplane.kube.objects import node_is_out_of_service, node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from controlplane.pb.k8s.storage_v1_pb2 import CSIDriver, VolumeAttachment

__all__ = [
    "FORCE_DETACH_S",
    "AttachPlan",
    "attaches",
    "attachment_name",
    "is_for_one_node",
    "may_run",
    "plan_attachments",
    "volume_name",
]

#: How long a volume that no pod needs may stay mounted on a node that is not ready.
FORCE_DETACH_S: Final = 360.0
_PLUGIN: Final = "kubernetes.io/csi/"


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


def volume_name(volume: PersistentVolume) -> str:
    """The name of a CSI volume in the status of a Node."""
    csi = volume.spec.persistentVolumeSource.csi
    return f"{_PLUGIN}{csi.driver}^{csi.volumeHandle}"


def attachment_name(volume: str, node: str) -> str:
    """The name under which a kubelet looks for the VolumeAttachment of a volume with this :func:`volume_name`."""
    driver, _, handle = volume.removeprefix(_PLUGIN).partition("^")
    return f"csi-{hashlib.sha256(f'{handle}{driver}{node}'.encode()).hexdigest()}"


class AttachPlan(NamedTuple):
    """The changes for one node, in the order in which they must be written."""

    #: The new ``volumesAttached``, or None if it stays.
    reported: list[dict[str, str]] | None
    #: The names of the VolumeAttachments to delete, and of those to create.
    detach: list[str]
    attach: list[str]


def plan_attachments(
    node: Node | None,
    wanted: Mapping[str, PersistentVolume],
    present: Mapping[str, VolumeAttachment],
    overdue: Container[str],
) -> AttachPlan:
    """Compare the wanted and the present attachments of a node, by name. No pod has wanted those in ``overdue`` for
    ``FORCE_DETACH_S``. A deleted node counts as not ready, and may still have all its volumes mounted."""
    live = {name for name, one in present.items() if not one.metadata.HasField("deletionTimestamp")}
    if node is None:
        return AttachPlan(None, [name for name in sorted(live) if name in overdue], [])
    mounted = {attachment_name(one, node.metadata.name) for one in node.status.volumesInUse}
    detach = [
        name
        for name in sorted(live - wanted.keys())
        if name not in mounted or node_is_out_of_service(node) or (name in overdue and not node_is_ready(node))
    ]
    usable = {name for name in live if present[name].status.attached}.difference(detach)
    old = {one.name: one.devicePath for one in node.status.volumesAttached}
    new = {
        name: old.get(name, "")
        for name in (*old, *map(volume_name, wanted.values()))
        if not name.startswith(_PLUGIN) or attachment_name(name, node.metadata.name) in usable
    }
    reported = None if new == old else [{"name": name, "devicePath": path} for name, path in new.items()]
    return AttachPlan(reported, detach, sorted(wanted.keys() - present.keys()))
