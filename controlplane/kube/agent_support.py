"""Tell which parts of a pod, and of the volumes of its claims, our agents cannot run.

The API stores every field of Kubernetes, because a kubelet can run the pod. The scheduler, the DaemonSet controller and
the node groups use this module to keep such a pod away from our agents. An agent uses it to refuse the pod, because the
pod would not behave as its author expects. Fields that restrict a pod are in ``protections``, and those that it can
do without in ``node.kubelet.ignored_fields``.

Each check returns the first unsupported field, in words that can follow "does not support", or an empty string.
"""

from __future__ import annotations

from typing import Final

from controlplane.kube.volumes import BY_HAND, LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import (
    PersistentVolume,
    PersistentVolumeClaim,
    PodSpec,
    VolumeSource,
)
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = [
    "DECLARED_FEATURES",
    "unsupported_in_claim",
    "unsupported_in_pod",
    "unsupported_in_volume",
]

#: The ``status.declaredFeatures`` of an agent's Node, besides its protections.
DECLARED_FEATURES: Final = (
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
)
#: The sources of a pod's volumes that agents provide.
_VOLUME_SOURCES: Final = frozenset(
    {
        "configMap", "downwardAPI", "emptyDir", "ephemeral", "hostPath", "image", "nfs", "persistentVolumeClaim",
        "projected", "secret",
    }
)  # fmt: skip
#: The prefix of the provisioners for the disks of clouds that Kubernetes once contained.
_IN_TREE: Final = "kubernetes.io/"


def unsupported_in_pod(spec: PodSpec) -> str:
    """Check a pod without its claims."""
    for index, volume in enumerate(spec.volumes):
        if field := _in_source(volume.volumeSource):
            return f"spec.volumes[{index}].{field}"
    return "spec.resourceClaims" if spec.resourceClaims else ""


def _in_source(source: VolumeSource) -> str:
    if source.HasField("csi"):
        return f"csi (driver {source.csi.driver})"
    return next((field.name for field, _ in source.ListFields() if field.name not in _VOLUME_SOURCES), "")


def unsupported_in_volume(volume: PersistentVolume) -> str:
    """Check a PersistentVolume. Agents mount host paths, local volumes, NFS, and the volumes of our provisioner."""
    source = volume.spec.persistentVolumeSource
    where = f'of PersistentVolume "{volume.metadata.name}"'
    if volume.spec.volumeMode == "Block" and not source.HasField("local"):
        return f"spec.volumeMode (Block) {where}"
    if source.HasField("csi") and source.csi.driver != LOCAL_PROVISIONER:
        return f"spec.csi (driver {source.csi.driver}) {where}"
    others = (field.name for field, _ in source.ListFields() if field.name not in ("csi", "hostPath", "local", "nfs"))
    return next((f"spec.{name} {where}" for name in others), "")


def unsupported_in_claim(claim: PersistentVolumeClaim, storage_class: StorageClass | None) -> str:
    """Check a claim that has no volume yet.

    A provisioner whose name has no slash is taken for a CSI driver, because only their names may not contain one. Other
    provisioners, such as ``rancher.io/local-path``, may create directories. Their volumes are checked when they exist.
    """
    where = f'of PersistentVolumeClaim "{claim.metadata.name}"'
    if claim.spec.volumeMode == "Block" and storage_class is not None and storage_class.provisioner != BY_HAND:
        return f"spec.volumeMode (Block) {where}"
    if storage_class is None or (provisioner := storage_class.provisioner) in (LOCAL_PROVISIONER, BY_HAND):
        return ""
    if "/" not in provisioner or provisioner.startswith(_IN_TREE):
        return f"spec.storageClassName (provisioner {provisioner}) {where}"
    return ""
