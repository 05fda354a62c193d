"""PersistentVolumeClaims, PersistentVolumes and StorageClasses for the controllers and the scheduler, with the rules
for matching them.

All functions are pure. Only :class:`StorageObjects` has state, which it updates from the caches.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.api.encoding.quantity import QuantityError, to_nano
from controlplane.api.rules.volume_rules import (
    LOCAL_PROVISIONER,
    claim_name,
    claims_of,
    default_claim,
    default_storage_class,
)
from controlplane.api.workloads import as_message
from controlplane.client.caches import Caches
from controlplane.client.kinds import info_of
from controlplane.client.labels import compile_requirement, compile_selector
from controlplane.client.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import (
    Node,
    NodeSelector,
    NodeSelectorTerm,
    PersistentVolume,
    PersistentVolumeClaim,
)
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "BOUND_BY_US",
    "BY_HAND",
    "LOCAL_PROVISIONER",
    "ON_DEMAND",
    "SELECTED_NODE",
    "StorageObjects",
    "assign",
    "claim_name",
    "claim_reference",
    "claims_of",
    "fits",
    "is_bound",
    "is_for",
    "is_free",
    "read",
    "smallest",
    "topology_allows",
    "volume_allows",
]

log = logging.getLogger("quarterdeck.volumes")

#: Annotation of a claim with the node on which the scheduler wants its volume.
SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"
#: The binding mode of classes whose claims wait for a pod.
ON_DEMAND: Final = "WaitForFirstConsumer"
#: The provisioner of classes whose volumes are created by users.
BY_HAND: Final = "kubernetes.io/no-provisioner"
#: Annotation of claims and volumes that the controller bound to each other, as opposed to a user.
BOUND_BY_US: Final = "pv.kubernetes.io/bound-by-controller"


# -- nodes ------------------------------------------------------------------------------------------------------------


def volume_allows(volume: PersistentVolume, node: Node) -> bool:
    """Whether the node affinity of the volume allows this node."""
    affinity = volume.spec.nodeAffinity
    return not affinity.HasField("required") or _selects(affinity.required, node)


def _selects(selector: NodeSelector, node: Node) -> bool:
    return any(_matches(term, node) for term in selector.nodeSelectorTerms)


def _matches(term: NodeSelectorTerm, node: Node) -> bool:
    if not term.matchExpressions and not term.matchFields:
        return False
    fields = {"metadata.name": node.metadata.name}
    return all(compile_requirement(one)(node.metadata.labels) for one in term.matchExpressions) and all(
        compile_requirement(one)(fields) for one in term.matchFields
    )


def topology_allows(storage_class: StorageClass, node: Node) -> bool:
    """Whether the storage class allows volumes on this node."""
    labels = node.metadata.labels
    return not storage_class.allowedTopologies or any(
        all(labels.get(one.key) in one.values for one in term.matchLabelExpressions)
        for term in storage_class.allowedTopologies
    )


# -- claims and volumes -----------------------------------------------------------------------------------------------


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
    if not volume.spec.persistentVolumeSource.ListFields():
        return "volumes of its kind are not served"  # stored before validation refused such volumes
    if _size(volume.spec.capacity) < _size(claim.spec.resources.requests):
        return "requested PV is too small"
    if volume.spec.storageClassName != claim.spec.storageClassName:
        return "storageClassName does not match"
    if (volume.spec.volumeMode or "Filesystem") != (claim.spec.volumeMode or "Filesystem"):
        return "incompatible volumeMode"
    if not set(claim.spec.accessModes) <= set(volume.spec.accessModes):
        return "incompatible accessMode"
    if claim.spec.HasField("selector") and not compile_selector(claim.spec.selector)(volume.metadata.labels):
        return "the selector does not match"
    return ""


def _size(amounts: Mapping[str, Any]) -> int:
    try:
        return to_nano(amounts["storage"].string) if "storage" in amounts else 0
    except QuantityError:  # the object was stored without the API's validation
        return 0


def smallest(volumes: Iterable[PersistentVolume]) -> PersistentVolume | None:
    """The smallest volume, or None if there are none."""
    return min(volumes, key=lambda one: (_size(one.spec.capacity), one.metadata.name), default=None)


def assign(options: Sequence[Sequence[PersistentVolume]]) -> list[PersistentVolume] | None:
    """Assign a different volume to each claim, preferring small ones. Returns None if there are not enough volumes.

    Args:
        options: the matching volumes for each claim.
    """
    by_size = [sorted(volumes, key=lambda one: (_size(one.spec.capacity), one.metadata.name)) for volumes in options]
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


# -- caches -----------------------------------------------------------------------------------------------------------

_COMPLETE: Final[dict[type[Message], Callable[[Any], None]]] = {
    PersistentVolumeClaim: default_claim,
    PersistentVolume: lambda _volume: None,
    StorageClass: default_storage_class,
}


class StorageObjects:
    """All claims, volumes and storage classes as typed messages. Each version of an object is parsed once. Invalid
    objects are omitted and logged.

    Attributes:
        claims: by ``namespace/name``.
        volumes, classes: by name.
    """

    def __init__(self, caches: Caches) -> None:
        self._caches = caches
        self.claims: dict[str, PersistentVolumeClaim] = {}
        self.volumes: dict[str, PersistentVolume] = {}
        self.classes: dict[str, StorageClass] = {}

    def follow(self, changed: Callable[[Any, Any], None]) -> None:
        """Update the objects from the caches from now on. Call this only once. ``changed`` is called with the old and
        the new state of each object, where None means that it does not exist."""
        tables: tuple[tuple[type[Message], dict[str, Any]], ...] = (
            (StorageClass, self.classes),
            (PersistentVolume, self.volumes),
            (PersistentVolumeClaim, self.claims),
        )
        for message, table in tables:
            self._caches.of(info_of(message).as_type).on_change(_keep(message, table, changed))

    def available(self, claim: PersistentVolumeClaim) -> list[PersistentVolume]:
        """The volumes that the claim can get: the one that is reserved for it, or else all free ones that match."""
        there = [one for one in self.volumes.values() if not one.metadata.HasField("deletionTimestamp")]
        reserved = smallest(one for one in there if is_for(one, claim))
        wanted = [reserved] if reserved is not None else filter(is_free, there)
        return [one for one in wanted if not fits(one, claim)]


def _keep(
    message: type[Message], table: dict[str, Any], changed: Callable[[Any, Any], None]
) -> Callable[[Unstructured | None, Unstructured | None], None]:
    def keep(old: Unstructured | None, new: Unstructured | None) -> None:
        found = new if new is not None else old
        if found is None:
            return
        key = queue_key(found)
        before = table.pop(key, None)
        now = read(new, message) if new is not None else None
        if now is not None:
            table[key] = now
        if before is not None or now is not None:
            changed(before, now)

    return keep


def read(obj: Unstructured, message: type[Any]) -> Any:
    """Convert an object to its typed message with defaults. If it is invalid, log an error and return None."""
    try:
        made = as_message(obj, message)
    except ValueError as error:
        log.error("event=unusable_object kind=%s key=%s reason=%s", obj.kind, queue_key(obj), error)
        return None
    _COMPLETE[message](made)
    return made
