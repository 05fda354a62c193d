"""Decide the next step of PersistentVolumeClaims and PersistentVolumes. All functions are pure.

A claim is bound to one volume forever. The binding is written first into the volume's ``claimRef`` and then into the
claim's ``volumeName``. So two claims never get the same volume, because the store accepts only one of two concurrent
changes of a volume.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.kube.volumes import (
    BY_HAND,
    LOCAL_PROVISIONER,
    ON_DEMAND,
    SELECTED_NODE,
    class_of,
    fits,
    is_for,
    is_free,
    requested,
    smallest,
    topology_allows,
    volume_allows,
)
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = [
    "Bind",
    "ClaimStep",
    "Lose",
    "Provision",
    "Reselect",
    "Wait",
    "autoscaler_annotations",
    "decide_claim",
    "has_outgrown",
    "new_volume",
    "phase_of",
    "provisioned_name",
]

#: The directory that contains the local volumes on a kubelet's machine.
_KUBELET_VOLUMES: Final = "/var/lib/quarterdeck-volumes"
#: Access modes that a directory on one node supports.
_LOCAL_MODES: Final = frozenset({"ReadWriteOnce", "ReadWriteOncePod"})
#: cluster-autoscaler does not know that a volume is a directory on its node, and removes no node with this annotation.
_NO_SCALE_DOWN: Final = "cluster-autoscaler.kubernetes.io/scale-down-disabled"
#: Says that the controller has set that annotation, and not a user.
_KEPT_FOR_VOLUMES: Final = "quarterdeck.dev/kept-for-volumes"


@dataclass(frozen=True, slots=True)
class Bind:
    """Bind the claim to this volume."""

    volume: PersistentVolume


@dataclass(frozen=True, slots=True)
class Provision:
    """Create a volume for the claim on this node."""

    node: str


@dataclass(frozen=True, slots=True)
class Reselect:
    """Ask the scheduler to choose another node, because the claim cannot have its volume on the selected one."""

    message: str


@dataclass(frozen=True, slots=True)
class Lose:
    """Mark the claim as lost. It was bound, but its volume is gone or belongs to another claim."""

    reason: str
    message: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Take no action now. If there is a reason, an Event reports it."""

    reason: str = ""
    message: str = ""
    type: str = "Normal"


ClaimStep = Bind | Provision | Reselect | Lose | Wait


def decide_claim(
    claim: PersistentVolumeClaim,
    volumes: Mapping[str, PersistentVolume],
    storage_class: StorageClass | None,
    nodes: Mapping[str, Node],
    pod_node: str = "",
) -> ClaimStep:
    """Decide the next step of a claim that is not being deleted.

    Args:
        volumes: all volumes, by name.
        storage_class: the StorageClass of the claim, or None if the claim names none or it does not exist.
        nodes: the nodes that accept pods, and the selected node if a pod that uses the claim tolerates its state.
        pod_node: the node of a pod that already uses the claim, or an empty string.
    """
    if claim.spec.volumeName:
        return _named(claim, volumes.get(claim.spec.volumeName))
    reserved = smallest(one for one in volumes.values() if is_for(one, claim) and _is_staying(one))
    if reserved is not None:
        why = fits(reserved, claim)
        return Wait("VolumeMismatch", _mismatch(reserved, why), "Warning") if why else Bind(reserved)
    waits_for_pod = storage_class is not None and storage_class.volumeBindingMode == ON_DEMAND
    selected = claim.metadata.annotations.get(SELECTED_NODE, "") or pod_node
    if waits_for_pod and not selected:
        return Wait("WaitForFirstConsumer", "waiting for first consumer to be created before binding")
    node = nodes.get(selected)
    if waits_for_pod and node is None:
        return Reselect(f'node "{selected}" is not ready')
    free = [one for one in volumes.values() if is_free(one) and not fits(one, claim)]
    free = [one for one in free if node is None or volume_allows(one, node)]
    # As in Kubernetes, an immediate binding leaves the volumes with more access modes to other claims.
    fewest = min((len(one.spec.accessModes) for one in free), default=0)
    if (found := smallest(one for one in free if waits_for_pod or len(one.spec.accessModes) == fewest)) is not None:
        return Bind(found)
    return _provision(claim, storage_class, node, nodes.values())


def _is_staying(volume: PersistentVolume) -> bool:
    return not volume.metadata.HasField("deletionTimestamp")


def _mismatch(volume: PersistentVolume, why: str) -> str:
    return f'Cannot bind to requested volume "{volume.metadata.name}": {why}'


def _named(claim: PersistentVolumeClaim, volume: PersistentVolume | None) -> ClaimStep:
    """Decide the next step of a claim with ``volumeName``."""
    was_bound = claim.status.phase in ("Bound", "Lost")
    if volume is None:
        if was_bound:
            return Lose("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!")
        return Wait("FailedBinding", f'volume "{claim.spec.volumeName}" not found.')
    if volume.spec.HasField("claimRef"):
        if is_for(volume, claim):
            return Bind(volume)
        if was_bound:
            why = "Two claims are bound to the same volume, this one is bound incorrectly"
            return Lose("ClaimMisbound", why)
        return Wait("FailedBinding", f'volume "{volume.metadata.name}" already bound to a different claim.')
    if was_bound:
        return Bind(volume)  # a user cleared ``claimRef``, but the volume still belongs to this claim
    if why := fits(volume, claim):
        return Wait("VolumeMismatch", _mismatch(volume, why), "Warning")
    return Bind(volume) if _is_staying(volume) else Wait()


def _provision(
    claim: PersistentVolumeClaim, storage_class: StorageClass | None, node: Node | None, nodes: Iterable[Node]
) -> ClaimStep:
    if storage_class is None:
        if not class_of(claim):
            why = "no persistent volumes available for this claim and no storage class is set"
            return Wait("FailedBinding", why)
        why = f'storageclass.storage.k8s.io "{class_of(claim)}" not found'
        return Wait("ProvisioningFailed", why, "Warning")
    provisioner = storage_class.provisioner
    if provisioner == BY_HAND:
        if node is not None:
            return Reselect(f'node "{node.metadata.name}" has no suitable volume for this claim')
        return Wait("FailedBinding", "no persistent volumes available for this claim")
    if provisioner != LOCAL_PROVISIONER:
        why = (
            f"Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the "
            "system administrator. If volume creation is delayed, please verify that the provisioner is running and "
            "correctly registered."
        )
        return Wait("ExternalProvisioning", why)
    if why := _unsupported(claim, storage_class):
        text = f'failed to provision volume with StorageClass "{storage_class.metadata.name}": {why}'
        return Wait("ProvisioningFailed", text, "Warning")
    if node is None:  # the claim does not wait for a pod, so any node is suitable
        names = sorted(one.metadata.name for one in nodes if topology_allows(storage_class, one))
        if not names:
            return Wait("ProvisioningFailed", "no ready node can hold the volume", "Warning")
        return Provision(names[sum(claim.metadata.uid.encode()) % len(names)])
    return Provision(node.metadata.name)


def _unsupported(claim: PersistentVolumeClaim, storage_class: StorageClass) -> str:
    """Why an empty directory on one node cannot serve a claim, or an empty string if it can."""
    spec = claim.spec
    if spec.HasField("selector"):
        return "claim Selector is not supported"
    if "storage" not in spec.resources.requests:  # old format: a claim stored before the API required a size
        return "the claim requests no storage; set spec.resources.requests.storage"
    if not set(spec.accessModes) <= _LOCAL_MODES:
        return f"{LOCAL_PROVISIONER} creates each volume on one node; use ReadWriteOnce or ReadWriteOncePod"
    other_class = "use a StorageClass of a CSI driver"
    if spec.HasField("dataSource") or spec.HasField("dataSourceRef"):
        return f"{LOCAL_PROVISIONER} creates only empty volumes; for spec.dataSource, {other_class}"
    if spec.volumeMode == "Block":
        return f"{LOCAL_PROVISIONER} creates only directories; for spec.volumeMode Block, {other_class}"
    if spec.volumeAttributesClassName:
        return f"directories have no attributes; for spec.volumeAttributesClassName, {other_class}"
    if storage_class.parameters:
        return (
            f"{LOCAL_PROVISIONER} has no parameters, but the class sets {', '.join(sorted(storage_class.parameters))}"
        )
    return ""


def provisioned_name(claim: PersistentVolumeClaim) -> str:
    """The name of the volume that is provisioned for a claim. It is the same for every attempt."""
    return f"pvc-{claim.metadata.uid}"


def new_volume(claim: PersistentVolumeClaim, storage_class: StorageClass, node: Node) -> PersistentVolume:
    """The PersistentVolume for a directory that an agent has created, or that a kubelet will create.

    A kubelet cannot delete a directory. So its volume is retained, and shows administrators where the data remain.
    """
    volume = PersistentVolume()
    volume.metadata.name = provisioned_name(claim)
    volume.metadata.annotations["pv.kubernetes.io/provisioned-by"] = LOCAL_PROVISIONER
    spec = volume.spec
    spec.capacity["storage"].CopyFrom(claim.spec.resources.requests["storage"])
    spec.accessModes.extend(claim.spec.accessModes)
    spec.persistentVolumeReclaimPolicy = storage_class.reclaimPolicy
    spec.storageClassName = storage_class.metadata.name
    spec.mountOptions.extend(storage_class.mountOptions)
    spec.volumeMode = "Filesystem"
    ref, meta = spec.claimRef, claim.metadata
    ref.apiVersion, ref.kind, ref.namespace, ref.name, ref.uid = (
        "v1", "PersistentVolumeClaim", meta.namespace, meta.name, meta.uid,
    )  # fmt: skip
    source = spec.persistentVolumeSource
    if has_kubelet(node):
        source.hostPath.path, source.hostPath.type = f"{_KUBELET_VOLUMES}/{volume.metadata.name}", "DirectoryOrCreate"
        spec.persistentVolumeReclaimPolicy = "Retain"
    else:
        source.csi.driver, source.csi.volumeHandle = LOCAL_PROVISIONER, volume.metadata.name
        source.csi.volumeAttributes["node"] = node.metadata.name
    hostname = node.metadata.labels.get("kubernetes.io/hostname", node.metadata.name)
    term = spec.nodeAffinity.required.nodeSelectorTerms.add()
    term.matchExpressions.add(key="kubernetes.io/hostname", operator="In", values=[hostname])
    return volume


def has_outgrown(claim: PersistentVolumeClaim, volume: PersistentVolume) -> bool:
    """Whether a bound claim requests more storage than its volume has."""
    try:
        has = to_nano(volume.spec.capacity["storage"].string) if "storage" in volume.spec.capacity else 0
    except QuantityError:  # the object was stored without the API's validation
        return False
    return claim.status.phase == "Bound" and requested(claim) > has


def phase_of(volume: PersistentVolume, claim: PersistentVolumeClaim | None) -> str:
    """The phase of a volume. ``claim`` is the claim that it was bound to, if that still exists."""
    if not volume.spec.claimRef.uid:
        return "Available"  # or reserved for a claim that does not exist yet
    if claim is None or (claim.spec.volumeName and claim.spec.volumeName != volume.metadata.name):
        return "Released"
    return "Bound"


def autoscaler_annotations(annotations: Mapping[str, str], *, has_volumes: bool) -> dict[str, str | None]:
    """Return the changes of a node's annotations that keep cluster-autoscaler from deleting its volumes. None removes
    an annotation. A user's own annotation stays."""
    if has_volumes and _NO_SCALE_DOWN not in annotations:
        return {_NO_SCALE_DOWN: "true", _KEPT_FOR_VOLUMES: "true"}
    if not has_volumes and _KEPT_FOR_VOLUMES in annotations:
        return {_NO_SCALE_DOWN: None, _KEPT_FOR_VOLUMES: None}
    return {}
