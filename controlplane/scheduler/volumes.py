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
from dataclasses import replace
from typing import Any, Final

from controlplane.client.caches import Caches
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError
from controlplane.client.storage_objects import StorageObjects, read
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_finished, queue_key
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.volumes import (
    BOUND_BY_US,
    LOCAL_PROVISIONER,
    SELECTED_NODE,
    assign,
    claim_reference,
    claims_of,
    class_of,
    is_bound,
    volume_allows,
)
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.scheduler.claim_rules import FOR_ONE_POD, ClaimRules, ClaimsError, Refused
from controlplane.scheduler.plan import Candidate, Failure, Placement
from controlplane.scheduler.plugins.base import ClaimNeeds
from controlplane.scheduler.snapshot import PodFacts
from controlplane.scheduler.table import NodeTable

__all__ = ["PodClaims"]

log = logging.getLogger("quarterdeck.scheduler")

_CLAIM_ROW: Final[Any] = info_of(PersistentVolumeClaim).as_type
_VOLUME_ROW: Final[Any] = info_of(PersistentVolume).as_type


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
        #: Claim → uids of the pods with a node that use it. Unlike the table, it includes uncertain bindings.
        self._users: defaultdict[str, set[str]] = defaultdict(set)
        self._rules = ClaimRules(self._stored, self._table)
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
                pod = candidate.pod
                if pod.spec.resourceClaims or claims_of(pod):
                    self._constraints[candidate.facts.uid] = self._rules.needs(pod, await self._uncached(pod))
                admitted.append(self.tied(candidate))
            except ClaimsError as error:
                refused.append(Refused(candidate, len(self._nodes.list()), {}, str(error)))
            except ApiError as error:
                log.info("claims of the pod not read pod=%s reason=%s", queue_key(candidate.pod), error)
        return admitted, refused

    def _must_wait(self, pod: PodFacts) -> bool:
        """Whether a claim of the pod is not cached, has no volume, or is for one pod and has another user."""
        return any(
            (claim := self._stored.claims.get(key)) is None
            or not is_bound(claim)
            or (FOR_ONE_POD in claim.spec.accessModes and self._users.get(key, set()) - {pod.uid})
            for key in pod.claims
        )

    def tied(self, candidate: Candidate) -> Candidate:
        """The pod with the constraints of its claims at its last admission."""
        constraints = self._constraints.get(candidate.facts.uid)
        if self._must_wait(candidate.facts):  # its assumed place must not keep its claims from other pods
            candidate = replace(candidate, facts=replace(candidate.facts, claims=()))
        return candidate if constraints is None else candidate.with_claims(constraints)

    async def _uncached(self, pod: Pod) -> StorageTables:
        """Read the pod's claims and their volumes, as far as the caches lack them."""
        claims, volumes, namespace = [], [], pod.metadata.namespace
        for name in claims_of(pod):
            claim = self._stored.claims.get(f"{namespace}/{name}") or await self._find(_CLAIM_ROW, name, namespace)
            if claim is None:
                break
            claims.append(claim)
            if is_bound(claim) and claim.spec.volumeName not in self._stored.volumes:
                volumes.append(await self._find(_VOLUME_ROW, claim.spec.volumeName, ""))
        return StorageTables(claims, filter(None, volumes))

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
            rivals = self._rules.rivals(pod)
            await self._reserve(rivals, placement.node_name)
            for name in claims_of(pod):
                key = f"{pod.metadata.namespace}/{name}"
                claim = self._stored.claims.get(key)
                if claim is None:  # the cache does not have it yet
                    held.add(uid)
                    continue
                if FOR_ONE_POD in claim.spec.accessModes:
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
        except ConflictError, NotFoundError:
            return False  # it was changed for another pod or deleted; the next attempt uses the new state
        except ApiError as error:
            log.info("volume or claim not written name=%s namespace=%s reason=%s", meta.name, meta.namespace, error)
            return False
        return True
