"""Which claims a pod uses, and which PersistentVolumes and nodes suit a claim."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from controlplane.kube.labels import compile_selector
from controlplane.kube.node_selection import matches_node
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import (
    Node,
    NodeSelector,
    PersistentVolume,
    PersistentVolumeClaim,
    PersistentVolumeClaimSpec,
    Pod,
    Volume,
)
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = [
    "ATTRIBUTES_FINALIZER",
    "BOUND_BY_US",
    "BY_HAND",
    "CLAIM_FINALIZER",
    "CLASS_ANNOTATION",
    "DEFAULT_CLASS_MARKS",
    "LOCAL_PROVISIONER",
    "ON_DEMAND",
    "SELECTED_NODE",
    "VOLUME_FINALIZER",
    "assign",
    "attribute_classes",
    "claim_name",
    "claim_reference",
    "claims_of",
    "class_of",
    "default_claim",
    "default_claim_spec",
    "default_storage_class",
    "fits",
    "is_bound",
    "is_for",
    "is_free",
    "names_class",
    "newest_marked",
    "nodes_of",
    "requested",
    "smallest",
    "storage_in",
    "topology_allows",
    "volume_allows",
]


#: The provisioner that creates directories on nodes. Its volumes have a CSI driver of the same name.
LOCAL_PROVISIONER: Final = "local.quarterdeck.dev"
#: These finalizers keep a claim while pods use it, and a volume while it is bound.
CLAIM_FINALIZER: Final = "kubernetes.io/pvc-protection"
VOLUME_FINALIZER: Final = "kubernetes.io/pv-protection"
#: This finalizer keeps a VolumeAttributesClass while claims or volumes name it.
ATTRIBUTES_FINALIZER: Final = "kubernetes.io/vac-protection"
#: The annotations that mark a StorageClass as the default. The second is deprecated.
DEFAULT_CLASS_MARKS: Final = (
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
)
#: The annotation that named the StorageClass of a claim or volume before the field did.
CLASS_ANNOTATION: Final = "volume.beta.kubernetes.io/storage-class"
_ZONE_LABELS: Final = ("topology.kubernetes.io/zone", "failure-domain.beta.kubernetes.io/zone")


def claim_name(pod: Pod, volume: Volume) -> str:
    """The name of the claim for a pod's volume; empty if the volume has no claim. The claim of an ephemeral volume is
    named after the pod and the volume."""
    source = volume.volumeSource
    if source.HasField("ephemeral"):
        return f"{pod.metadata.name}-{volume.name}"
    return source.persistentVolumeClaim.claimName if source.HasField("persistentVolumeClaim") else ""


def claims_of(pod: Pod) -> list[str]:
    """The names of the claims that a pod uses, without duplicates."""
    names: list[str] = []
    for volume in pod.spec.volumes:
        if (name := claim_name(pod, volume)) and name not in names:
            names.append(name)
    return names


def default_claim(claim: PersistentVolumeClaim) -> None:
    default_claim_spec(claim.spec)


def default_claim_spec(spec: PersistentVolumeClaimSpec) -> None:
    """Fill in the defaults of a claim's spec. Claim templates have such a spec too."""
    if not spec.HasField("volumeMode"):
        spec.volumeMode = "Filesystem"


def class_of(obj: PersistentVolume | PersistentVolumeClaim) -> str:
    """The name of the StorageClass of a claim or volume. The annotation has precedence over the field."""
    return obj.metadata.annotations.get(CLASS_ANNOTATION, obj.spec.storageClassName)


def names_class(claim: PersistentVolumeClaim) -> bool:
    """Whether a claim specifies a class. An empty name counts: it requests a volume without a class."""
    return claim.spec.HasField("storageClassName") or CLASS_ANNOTATION in claim.metadata.annotations


def newest_marked(classes: Iterable[ObjectMeta], marks: Sequence[str]) -> str:
    """The name of the newest class that one of the annotations ``marks`` makes the default, or an empty string."""
    marked = (meta for meta in classes if any(meta.annotations.get(mark) == "true" for mark in marks))
    return min(((-meta.creationTimestamp.seconds, meta.name) for meta in marked), default=(0, ""))[1]


def attribute_classes(claim: PersistentVolumeClaim) -> set[str]:
    """The VolumeAttributesClasses that a claim has, asks for, or is changing to."""
    status = claim.status
    target = status.modifyVolumeStatus.targetVolumeAttributesClassName
    return {claim.spec.volumeAttributesClassName, status.currentVolumeAttributesClassName, target} - {""}


def requested(claim: PersistentVolumeClaim) -> int:
    """The requested storage of a claim, in billionths of a byte."""
    return storage_in(claim.spec.resources.requests)


def storage_in(amounts: Mapping[str, Any]) -> int:
    """The amount of storage in a list of resources, in billionths of a byte. Zero if it is absent or malformed."""
    try:
        return to_nano(amounts["storage"].string) if "storage" in amounts else 0
    except QuantityError:
        return 0


def default_storage_class(storage_class: StorageClass) -> None:
    if not storage_class.HasField("reclaimPolicy"):
        storage_class.reclaimPolicy = "Delete"
    if not storage_class.HasField("volumeBindingMode"):
        storage_class.volumeBindingMode = "Immediate"


#: Annotation of a claim with the node on which the scheduler wants its volume.
SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
#: The binding mode of classes whose claims wait for a pod.
ON_DEMAND: Final = "WaitForFirstConsumer"
#: The provisioner of classes whose volumes are created by users.
BY_HAND: Final = "kubernetes.io/no-provisioner"
#: Annotation of claims and volumes that the controller bound to each other, as opposed to a user.
BOUND_BY_US: Final = "pv.kubernetes.io/bound-by-controller"


def volume_allows(volume: PersistentVolume, node: Node) -> bool:
    """Whether the node affinity of the volume, or else its zone label, allows this node."""
    nodes = nodes_of(volume)
    return nodes is None or matches_node(nodes, node)


def nodes_of(volume: PersistentVolume) -> NodeSelector | None:
    """Return the nodes that can use a volume, or None for all nodes. A volume without a node affinity may name its
    zones in a label. As in Kubernetes, a node without a zone can use it too."""
    if volume.spec.nodeAffinity.HasField("required"):
        return volume.spec.nodeAffinity.required
    zones = next(filter(None, map(volume.metadata.labels.get, _ZONE_LABELS)), "")
    if not zones:
        return None
    nodes = NodeSelector()
    without_zone = nodes.nodeSelectorTerms.add()
    for key in _ZONE_LABELS:
        without_zone.matchExpressions.add(key=key, operator="DoesNotExist")
        nodes.nodeSelectorTerms.add().matchExpressions.add(key=key, operator="In", values=zones.split("__"))
    return nodes


def topology_allows(storage_class: StorageClass, node: Node) -> bool:
    """Whether the storage class allows volumes on this node."""
    labels = node.metadata.labels
    return not storage_class.allowedTopologies or any(
        all(labels.get(one.key) in one.values for one in term.matchLabelExpressions)
        for term in storage_class.allowedTopologies
    )


def is_bound(claim: PersistentVolumeClaim) -> bool:
    """Whether the claim is bound to a volume and its status says so."""
    return bool(claim.spec.volumeName) and claim.status.phase == "Bound"


def is_for(volume: PersistentVolume, claim: PersistentVolumeClaim) -> bool:
    """Whether the volume is reserved for this claim."""
    ref, meta = volume.spec.claimRef, claim.metadata
    if (ref.namespace, ref.name) != (meta.namespace, meta.name):
        return False
    return not ref.uid or ref.uid == meta.uid


def is_free(volume: PersistentVolume) -> bool:
    """Whether the volume is available for any claim."""
    return not volume.spec.HasField("claimRef") and not volume.metadata.HasField("deletionTimestamp")


def fits(volume: PersistentVolume, claim: PersistentVolumeClaim) -> str:
    """Why a volume does not match a claim, in the words of Kubernetes, or an empty string if it matches. Whether the
    volume is reserved for another claim is not checked."""
    if storage_in(volume.spec.capacity) < storage_in(claim.spec.resources.requests):
        return "requested PV is too small"
    if class_of(volume) != class_of(claim):
        return "storageClassName does not match"
    if volume.spec.volumeAttributesClassName != claim.spec.volumeAttributesClassName:
        return "volumeAttributesClassName does not match"
    if (volume.spec.volumeMode or "Filesystem") != (claim.spec.volumeMode or "Filesystem"):
        return "incompatible volumeMode"
    if not set(claim.spec.accessModes) <= set(volume.spec.accessModes):
        return "incompatible accessMode"
    if is_for(volume, claim) or claim.spec.volumeName == volume.metadata.name:
        return ""  # a selector only chooses among other volumes
    if claim.spec.HasField("selector") and not compile_selector(claim.spec.selector)(volume.metadata.labels):
        return "the selector does not match"
    return ""


def smallest(volumes: Iterable[PersistentVolume]) -> PersistentVolume | None:
    """The smallest volume, or None if there are none."""
    return min(volumes, key=lambda one: (storage_in(one.spec.capacity), one.metadata.name), default=None)


def assign(options: Sequence[Sequence[PersistentVolume]]) -> list[PersistentVolume] | None:
    """Assign a different volume to each claim, preferring small ones. Returns None if there are not enough volumes.

    Args:
        options: the matching volumes for each claim.
    """
    by_size = [
        sorted(volumes, key=lambda one: (storage_in(one.spec.capacity), one.metadata.name)) for volumes in options
    ]
    #: Name of a volume → index of the claim that has it.
    given: dict[str, int] = {}

    def give(claim: int, seen: set[str]) -> bool:
        for volume in by_size[claim]:
            name = volume.metadata.name
            if name not in seen:
                seen.add(name)
                if name not in given or give(given[name], seen):  # the claim that has it can take another volume
                    given[name] = claim
                    return True
        return False

    if not all(give(claim, set()) for claim in range(len(options))):
        return None
    names = {claim: name for name, claim in given.items()}
    return [next(one for one in volumes if one.metadata.name == names[i]) for i, volumes in enumerate(options)]


def claim_reference(claim: PersistentVolumeClaim) -> dict[str, str]:
    """The ``claimRef`` of a volume that is bound to this claim."""
    meta = claim.metadata
    name = {"namespace": meta.namespace, "name": meta.name, "uid": meta.uid}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", **name}
