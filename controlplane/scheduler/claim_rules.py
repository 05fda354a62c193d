"""Turn the PersistentVolumeClaims of a pod into the nodes that they allow. The module has no side effects."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.kube.agent_support import unsupported_in_claim, unsupported_in_volume
from controlplane.kube.objects import queue_key
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.volumes import (
    BY_HAND,
    ON_DEMAND,
    SELECTED_NODE,
    assign,
    claim_name,
    claims_of,
    class_of,
    is_bound,
    nodes_of,
)
from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.scheduler.nodesets import rows_of
from controlplane.scheduler.plan import Failure
from controlplane.scheduler.plugins.base import ClaimNeeds
from controlplane.scheduler.plugins.node_affinity import matching
from controlplane.scheduler.table import NodeTable

__all__ = ["FOR_ONE_POD", "ClaimRules", "ClaimsError", "Refused"]

_NOTHING: Final = StorageTables()
FOR_ONE_POD: Final = "ReadWriteOncePod"
_NO_ALLOCATION: Final = (
    "spec.resourceClaims needs an allocation of devices, which this scheduler does not make; "
    "let kube-scheduler place the pod on the node of a kubelet"
)
_NO_VOLUMES: Final = "node(s) didn't find available persistent volumes to bind"

Terms = list[NodeSelectorTerm]


@dataclass(frozen=True, slots=True)
class Refused(Failure):
    """No node is possible, for a reason that lies in the claims and not in the nodes."""

    why: str

    @property
    def message(self) -> str:
        return f"0/{self.node_count} nodes are available: {self.why}."


class ClaimsError(Exception):
    """The reason for a :class:`Refused` failure, in the words of Kubernetes."""


class ClaimRules:
    """The constraints that claims impose on pods. The caller keeps the arguments up to date."""

    def __init__(self, stored: StorageTables, table: NodeTable) -> None:
        self._stored = stored
        self._table = table

    def needs(self, pod: Pod, uncached: StorageTables = _NOTHING) -> ClaimNeeds:
        """What all claims of the pod require. ``uncached`` has further claims and volumes. Raises ClaimsError."""
        if pod.spec.resourceClaims:
            raise ClaimsError(_NO_ALLOCATION)
        found = [self._of_claim(pod, name, uncached) for name in claims_of(pod)]
        parts = [terms for terms, _ in found if terms is not None]
        if rivals := self.rivals(pod):
            parts.append([self._with_volumes_for(rivals)])
        claims = (self._claim(pod, name, uncached) for name in claims_of(pod))
        exclusive = tuple(queue_key(claim) for claim in claims if FOR_ONE_POD in claim.spec.accessModes)
        return ClaimNeeds(parts, next((unsupported for _, unsupported in found if unsupported), ""), exclusive)

    def _claim(self, pod: Pod, name: str, uncached: StorageTables) -> PersistentVolumeClaim:
        key = f"{pod.metadata.namespace}/{name}"
        if (claim := self._stored.claims.get(key) or uncached.claims.get(key)) is None:
            raise ClaimsError(_missing(pod, name))
        return claim

    def _of_claim(self, pod: Pod, name: str, uncached: StorageTables) -> tuple[Terms | None, str]:
        """The nodes that one claim allows (None: all nodes), and the part of its volume that our agents do not support.
        Raises ClaimsError."""
        claim = self._claim(pod, name, uncached)
        if claim.metadata.HasField("deletionTimestamp"):
            raise ClaimsError(f'persistentvolumeclaim "{name}" is being deleted')
        if _is_ephemeral(pod, name) and all(ref.uid != pod.metadata.uid for ref in claim.metadata.ownerReferences):
            raise ClaimsError(f"PVC {queue_key(claim)} was not created for pod {queue_key(pod)} (pod is not owner)")
        if claim.status.phase == "Lost":
            gone = claim.spec.volumeName
            raise ClaimsError(f'persistentvolumeclaim "{name}" bound to non-existent persistentvolume "{gone}"')
        if is_bound(claim):
            volume = self._stored.volumes.get(claim.spec.volumeName) or uncached.volumes.get(claim.spec.volumeName)
            if volume is None:
                raise ClaimsError(f'persistentvolume "{claim.spec.volumeName}" not found')
            return _of_volume(volume), unsupported_in_volume(volume)
        storage_class = self._stored.classes.get(class_of(claim))
        if storage_class is None or storage_class.volumeBindingMode != ON_DEMAND or self._awaits_named(claim):
            raise ClaimsError("pod has unbound immediate PersistentVolumeClaims")
        volumes = self._stored.available(claim) if storage_class.provisioner == BY_HAND else []
        unsupported = unsupported_in_claim(claim, storage_class) or min(map(unsupported_in_volume, volumes), default="")
        if selected := claim.metadata.annotations.get(SELECTED_NODE, ""):
            return [_named([selected])], unsupported
        return self._unbound(storage_class, volumes), unsupported

    def _awaits_named(self, claim: PersistentVolumeClaim) -> bool:
        """Whether a user has named the claim's volume, so that no node is chosen for it."""
        return bool(claim.spec.volumeName) and SELECTED_NODE not in claim.metadata.annotations

    def _unbound(self, storage_class: StorageClass, volumes: Sequence[PersistentVolume]) -> Terms | None:
        if storage_class.provisioner == BY_HAND:
            found = [_of_volume(volume) for volume in volumes]
            if not found:
                raise ClaimsError(f"{len(self._table)} {_NO_VOLUMES}")
            return None if None in found else _any_of(term for terms in found for term in terms or ())
        topologies = []
        for topology in storage_class.allowedTopologies:
            term = NodeSelectorTerm()
            for one in topology.matchLabelExpressions:
                term.matchExpressions.add(key=one.key, operator="In", values=one.values)
            topologies.append(term)
        return topologies or None

    def rivals(self, pod: Pod) -> list[PersistentVolumeClaim]:
        """The pod's claims that compete for the same volumes: unbound claims that each need a volume created by a
        user."""
        if len(names := claims_of(pod)) < 2:
            return []
        stored = [self._stored.claims.get(f"{pod.metadata.namespace}/{name}") for name in names]
        found = [claim for claim in stored if claim is not None and not is_bound(claim) and self._is_by_hand(claim)]
        return found if len(found) > 1 else []

    def _is_by_hand(self, claim: PersistentVolumeClaim) -> bool:
        found = self._stored.classes.get(class_of(claim))
        return found is not None and (found.provisioner, found.volumeBindingMode) == (BY_HAND, ON_DEMAND)

    def _with_volumes_for(self, claims: Sequence[PersistentVolumeClaim]) -> NodeSelectorTerm:
        """The nodes that have a separate volume for each of the claims. Raises ClaimsError if there is no such
        node."""
        snapshot = self._table.snapshot()
        options: dict[int, list[list[PersistentVolume]]] = {}
        for index, claim in enumerate(claims):
            for volume in self._stored.available(claim):
                terms = _of_volume(volume)
                for row in rows_of(snapshot.present if terms is None else matching(snapshot, terms)):
                    options.setdefault(row, [[] for _ in claims])[index].append(volume)
        names = [snapshot.names[row] for row, volumes in options.items() if assign(volumes) is not None]
        if not names:
            raise ClaimsError(f"{snapshot.node_count} {_NO_VOLUMES}")
        return _named(names)


def _missing(pod: Pod, name: str) -> str:
    if _is_ephemeral(pod, name):
        return f'waiting for ephemeral volume controller to create the persistentvolumeclaim "{name}"'
    return f'persistentvolumeclaim "{name}" not found'


def _is_ephemeral(pod: Pod, name: str) -> bool:
    """Whether the claim belongs to an ephemeral volume of the pod."""
    return any(one.volumeSource.HasField("ephemeral") and claim_name(pod, one) == name for one in pod.spec.volumes)


# -- node selector terms (a node must match all requirements of at least one term) ------------------------------------


def _named(names: Iterable[str]) -> NodeSelectorTerm:
    term = NodeSelectorTerm()
    term.matchFields.add(key="metadata.name", operator="In", values=names)
    return term


def _of_volume(volume: PersistentVolume) -> Terms | None:
    nodes = nodes_of(volume)
    return None if nodes is None else list(nodes.nodeSelectorTerms)


def _any_of(terms: Iterable[NodeSelectorTerm]) -> Terms:
    """Merge terms that only list values of the same label. This is effective because most volumes belong to one node
    each."""
    values: dict[str, dict[str, None]] = {}
    others: dict[bytes, NodeSelectorTerm] = {}
    for term in terms:
        only = term.matchExpressions[0] if len(term.matchExpressions) == 1 and not term.matchFields else None
        if only is not None and only.operator == "In":
            values.setdefault(only.key, {}).update(dict.fromkeys(only.values))
        else:
            others[term.SerializeToString(deterministic=True)] = term
    merged = []
    for key, found in values.items():
        merged.append(NodeSelectorTerm())
        merged[-1].matchExpressions.add(key=key, operator="In", values=list(found))
    return [*merged, *others.values()]
