"""Restrict pods to the nodes that their PersistentVolumeClaims allow.

Before planning, :meth:`PodClaims.admit` turns the claims into node selector terms, and notes the volumes that our
agents cannot mount. So the plan needs no knowledge of volumes. Pods with ResourceClaims are refused, because this
scheduler does not allocate devices.

After planning, :meth:`PodClaims.hold` delays pods whose claims have no volume yet. It writes the chosen node into the
claims, and the volume is created there. The pod is then scheduled again, and can go only to that node.

If several claims of a pod need volumes that users created, the node must have a volume for each of them. These volumes
are reserved together, so that no claim gets the volume that another one needs.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.client.caches import Caches
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError
from controlplane.client.storage_objects import StorageObjects, read
from controlplane.kube.agent_support import unsupported_in_claim, unsupported_in_volume
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_finished, queue_key
from controlplane.kube.volumes import (
    BOUND_BY_US,
    BY_HAND,
    LOCAL_PROVISIONER,
    ON_DEMAND,
    SELECTED_NODE,
    assign,
    claim_name,
    claim_reference,
    claims_of,
    class_of,
    is_bound,
    volume_allows,
)
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.scheduler.nodesets import rows_of
from controlplane.scheduler.plan import Candidate, Failure, Placement
from controlplane.scheduler.plugins.base import ClaimNeeds
from controlplane.scheduler.plugins.node_affinity import matching
from controlplane.scheduler.table import NodeTable

__all__ = ["PodClaims"]

log = logging.getLogger("quarterdeck.scheduler")

_CLAIM_ROW: Final[Any] = info_of(PersistentVolumeClaim).as_type
_VOLUME_ROW: Final[Any] = info_of(PersistentVolume).as_type
_FOR_ONE: Final = "ReadWriteOncePod"
_NO_ALLOCATION: Final = (
    "spec.resourceClaims needs an allocation of devices, which this scheduler does not make; "
    "let kube-scheduler place the pod on the node of a kubelet"
)
_NO_VOLUMES: Final = "node(s) didn't find available persistent volumes to bind"

Terms = list[NodeSelectorTerm]


@dataclass(frozen=True, slots=True)
class _Refused(Failure):
    """No node is possible, for a reason that lies in the claims and not in the nodes."""

    why: str

    @property
    def message(self) -> str:
        return f"0/{self.node_count} nodes are available: {self.why}."


class _RefusedError(Exception):
    """The reason for a :class:`_Refused` failure, in the words of Kubernetes."""


class PodClaims:
    """The constraints that PersistentVolumeClaims impose on pods.

    Args:
        client, caches: the API client and the shared informers.
        changed: called when pods that wait for a volume may be retried.
        table: the node table.
    """

    def __init__(
        self, client: FencedClient, caches: Caches, changed: Callable[[], None], table: NodeTable | None = None
    ) -> None:
        self._table = table if table is not None else NodeTable()
        self._client = client
        self._changed = changed
        self._stored = StorageObjects(caches)
        self._stored.follow(lambda _old, _new: changed())
        self._nodes = caches.of(Node)
        #: Claim → uids of the pods with a node that use it.
        self._users: defaultdict[str, set[str]] = defaultdict(set)
        #: Pod uid → constraints from its claims, for pods that wait for a node.
        self._constraints: dict[str, ClaimNeeds] = {}
        self._pods = caches.of(Pod)
        self._pods.on_change(self._pod_changed)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        pod = new if new is not None else old
        if pod is None or not pod.spec.volumes:
            return
        uses = new is not None and bool(new.spec.nodeName) and not pod_is_finished(new)
        if new is None or new.spec.nodeName:
            self._constraints.pop(pod.metadata.uid, None)
        for name in claims_of(pod):
            key = f"{pod.metadata.namespace}/{name}"
            if uses:
                self._users[key].add(pod.metadata.uid)
            elif key in self._users:
                self._users[key].discard(pod.metadata.uid)
                if not self._users[key]:
                    del self._users[key]

    # -- before planning -----------------------------------------------------------------------------------------------

    async def admit(self, candidates: Iterable[Candidate]) -> tuple[list[Candidate], list[Failure]]:
        """Return the pods that can be planned, restricted to the nodes that their claims allow, and the failures of
        pods that cannot.

        This uses only the cache, unless a claim or volume is missing there. In that case the API is asked. If the API
        does not answer, the pod is in neither list.
        """
        admitted: list[Candidate] = []
        refused: list[Failure] = []
        for candidate in candidates:
            try:
                if candidate.pod.spec.resourceClaims:
                    raise _RefusedError(_NO_ALLOCATION)
                if claims_of(candidate.pod):
                    self._constraints[candidate.facts.uid] = await self._of_claims(candidate.pod)
                admitted.append(self.tied(candidate))
            except _RefusedError as error:
                refused.append(_Refused(candidate, len(self._nodes.list()), {}, str(error)))
            except ApiError as error:
                log.info("claims of the pod not read pod=%s reason=%s", queue_key(candidate.pod), error)
        return admitted, refused

    def tied(self, candidate: Candidate) -> Candidate:
        """The pod with the constraints of its claims at its last admission."""
        constraints = self._constraints.get(candidate.facts.uid)
        return candidate if constraints is None else candidate.with_claims(constraints)

    async def _of_claims(self, pod: Pod) -> ClaimNeeds:
        """What all claims of the pod require. Raises _RefusedError."""
        found = [await self._of_claim(pod, name) for name in claims_of(pod)]
        parts = [terms for terms, _ in found if terms is not None]
        if rivals := self._rivals(pod):
            parts.append([self._with_volumes_for(rivals)])
        return ClaimNeeds(parts, next((unsupported for _, unsupported in found if unsupported), ""))

    async def _of_claim(self, pod: Pod, name: str) -> tuple[Terms | None, str]:
        """The nodes that one claim allows (None: all nodes), and the part of its volume that our agents do not support.
        Raises _RefusedError."""
        key = f"{pod.metadata.namespace}/{name}"
        claim = self._stored.claims.get(key) or await self._find(_CLAIM_ROW, name, pod.metadata.namespace)
        if claim is None:
            raise _RefusedError(_missing(pod, name))
        if claim.metadata.HasField("deletionTimestamp"):
            raise _RefusedError(f'persistentvolumeclaim "{name}" is being deleted')
        if _is_ephemeral(pod, name) and all(ref.uid != pod.metadata.uid for ref in claim.metadata.ownerReferences):
            raise _RefusedError(f"PVC {key} was not created for pod {queue_key(pod)} (pod is not owner)")
        if claim.status.phase == "Lost":
            gone = claim.spec.volumeName
            raise _RefusedError(f'persistentvolumeclaim "{name}" bound to non-existent persistentvolume "{gone}"')
        if _FOR_ONE in claim.spec.accessModes and self._users.get(key, set()) - {pod.metadata.uid}:
            raise _RefusedError(
                "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode"
            )
        if is_bound(claim):
            volume = self._stored.volumes.get(claim.spec.volumeName) or await self._find(
                _VOLUME_ROW, claim.spec.volumeName, ""
            )
            if volume is None:
                raise _RefusedError(f'persistentvolume "{claim.spec.volumeName}" not found')
            return _of_volume(volume), unsupported_in_volume(volume)
        storage_class = self._stored.classes.get(class_of(claim))
        if storage_class is None or storage_class.volumeBindingMode != ON_DEMAND:
            raise _RefusedError("pod has unbound immediate PersistentVolumeClaims")
        volumes = self._stored.available(claim) if storage_class.provisioner == BY_HAND else []
        unsupported = unsupported_in_claim(claim, storage_class) or min(map(unsupported_in_volume, volumes), default="")
        if selected := claim.metadata.annotations.get(SELECTED_NODE, ""):
            return [_named([selected])], unsupported
        return self._unbound(storage_class, volumes), unsupported

    def _unbound(self, storage_class: StorageClass, volumes: Sequence[PersistentVolume]) -> Terms | None:
        if storage_class.provisioner == BY_HAND:
            found = [_of_volume(volume) for volume in volumes]
            if not found:
                raise _RefusedError(f"{len(self._nodes.list())} {_NO_VOLUMES}")
            return None if None in found else _any_of(term for terms in found for term in terms or ())
        topologies = []
        for topology in storage_class.allowedTopologies:
            term = NodeSelectorTerm()
            for one in topology.matchLabelExpressions:
                term.matchExpressions.add(key=one.key, operator="In", values=one.values)
            topologies.append(term)
        return topologies or None

    def _rivals(self, pod: Pod) -> list[PersistentVolumeClaim]:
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
        """The nodes that have a separate volume for each of the claims. Raises _RefusedError if there is no such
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
            raise _RefusedError(f"{snapshot.node_count} {_NO_VOLUMES}")
        return _named(names)

    async def _find(self, row: Any, name: str, namespace: str) -> Any:
        """Read an object that is not in the cache. This is needed because a new leader does not wait for these
        caches."""
        try:
            found = await self._client.get(row, name, namespace=namespace)
        except NotFoundError:
            return None
        return read(found, PersistentVolumeClaim if row is _CLAIM_ROW else PersistentVolume)

    # -- after planning ------------------------------------------------------------------------------------------------

    async def hold(self, placements: Sequence[Placement]) -> set[str]:
        """Request or reserve the volumes that claims do not have yet. Returns the uids of pods that must wait for them
        and must not be bound yet."""
        held = set()
        for placement in placements:
            pod = placement.candidate.pod
            uid, alone = pod.metadata.uid, []
            rivals = self._rivals(pod)
            await self._reserve(rivals, placement.node_name)
            for name in claims_of(pod):
                key = f"{pod.metadata.namespace}/{name}"
                claim = self._stored.claims.get(key)
                if claim is None:  # the cache does not have it yet
                    held.add(uid)
                    continue
                if _FOR_ONE in claim.spec.accessModes:
                    alone.append(key)
                if not is_bound(claim):
                    held.add(uid)
                    if claim not in rivals and SELECTED_NODE not in claim.metadata.annotations:
                        await self._select(claim, placement.node_name)
            if any(self._users.get(key, set()) - {uid} for key in alone):
                held.add(uid)
            elif uid not in held:
                for key in alone:  # if a plan has several such pods, the first one gets the claim
                    self._users[key].add(uid)
        return held

    async def _reserve(self, claims: Sequence[PersistentVolumeClaim], node_name: str) -> None:
        """Reserve for each claim a volume that a user created for this node. If another pod took a volume first, the
        next attempt selects other volumes."""
        node = self._nodes.get(node_name) if claims else None
        if node is None:
            return
        options = [[one for one in self._stored.available(claim) if volume_allows(one, node)] for claim in claims]
        for claim, volume in zip(claims, assign(options) or (), strict=False):
            if volume.spec.HasField("claimRef"):
                continue
            spec = {"claimRef": claim_reference(claim)}
            if not await self._patch(_VOLUME_ROW, volume, {BOUND_BY_US: "yes"}, spec):
                return

    async def _select(self, claim: PersistentVolumeClaim, node_name: str) -> None:
        """Request a volume on the node. An agent can create it only while its node serves, so until then the pod
        waits."""
        storage_class = self._stored.classes.get(class_of(claim))
        by_agent = storage_class is not None and storage_class.provisioner == LOCAL_PROVISIONER
        if by_agent and self._table.is_down(node_name):
            return
        await self._patch(_CLAIM_ROW, claim, {SELECTED_NODE: node_name})

    async def _patch(
        self,
        row: Any,
        obj: PersistentVolume | PersistentVolumeClaim,
        annotations: dict[str, str],
        spec: dict[str, Any] | None = None,
    ) -> bool:
        """Patch an object if it has not changed since the cache received it. Returns whether it was patched."""
        meta = obj.metadata
        condition = {"uid": meta.uid, "resourceVersion": meta.resourceVersion}
        patch = {"metadata": {**condition, "annotations": annotations}} | ({"spec": spec} if spec else {})
        try:
            await self._client.patch(row, meta.name, patch, namespace=meta.namespace)
        except FencedError:
            raise
        except (ConflictError, NotFoundError):
            return False  # it was changed for another pod or deleted; the next attempt uses the new state
        except ApiError as error:
            log.info("volume or claim not written name=%s namespace=%s reason=%s", meta.name, meta.namespace, error)
            return False
        return True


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
    affinity = volume.spec.nodeAffinity
    return list(affinity.required.nodeSelectorTerms) if affinity.HasField("required") else None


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
