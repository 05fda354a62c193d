"""The lifecycle controller for nodes without an agent: kubelets and simulated nodes. Such a node is alive while its
Lease or its status is renewed. ``kubelet_lifecycle_decide`` makes the decisions."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from controlplane.api.nodes.node_leases import NodeLeases
from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.timing.rate import TokenBucket
from controlplane.client.interface import ApiError, ConflictError, FencedError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_NODE
from controlplane.controllers.nodes.kubelet_lifecycle_decide import (
    Outage,
    awaits_eviction,
    is_healthy,
    outage_of,
    ready_condition,
    wanted_status,
    wanted_taints,
)
from controlplane.controllers.nodes.nodelifecycle_decide import LEASE_GRACE_S, has_agent
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["KubeletLifecycle"]

log = logging.getLogger("quarterdeck.nodelifecycle")

#: The only key. All nodes are evaluated together, because evictions depend on how many nodes are ready.
_ALL: Final = "nodes"
_PERIOD_S: Final = 5.0
#: The delay after a change of a node. Changes within this time share one run.
_SOON_S: Final = 0.5
#: How many nodes per second may get a taint that evicts pods, as in Kubernetes.
_EVICTIONS_PER_S: Final = 0.1


class KubeletLifecycle(Controller):
    name = "kubeletlifecycle"

    def __init__(self, env: Environment, table: SessionTable, leases: NodeLeases) -> None:
        super().__init__(env)
        self._table = table
        self._leases = leases
        self._nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        #: Node -> when it was created or last posted its status, as far as this process has seen.
        self._posted_s: dict[str, float] = {}
        self._healthy: set[str] = set()
        self._evictions = TokenBucket(1, _EVICTIONS_PER_S)
        self._nodes.on_change(self._node_changed)

    def keys(self) -> Iterable[str]:
        return [_ALL]

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if new is None:
            if old is not None:
                self._posted_s.pop(old.metadata.name, None)
                self._healthy.discard(old.metadata.name)
            return
        if old is None or ready_condition(old).lastHeartbeatTime != ready_condition(new).lastHeartbeatTime:
            self._posted_s[new.metadata.name] = self.env.clock.monotonic()
        if is_healthy(new):
            self._healthy.add(new.metadata.name)
            return
        self._healthy.discard(new.metadata.name)
        if not self._has_agent(new) and wanted_taints(new, evict=not awaits_eviction(new), wall_ms=0) is not None:
            self.enqueue(_ALL, _SOON_S)

    def _has_agent(self, node: Node) -> bool:
        name = node.metadata.name
        if self._table.is_open(name):
            return True
        return has_agent(node, self._table.contact(name), self._leases.of(name), self.env.clock.monotonic())

    async def reconcile(self, key: str) -> float | None:
        nodes = self._nodes.list()
        outage = outage_of(nodes)
        turns = CooperativeLoop(self.env.clock)
        for listed in nodes:
            await turns.give()
            node = self._nodes.get(listed.metadata.name)
            if node is None or self._leases.observed is None or self._has_agent(node):
                continue
            try:
                await self._check(node, outage, self._leases.observed)
            except FencedError:
                raise
            except ApiError as error:
                # The next run decides again from the stored objects.
                log.info("event=mark_failed node=%s reason=%s", node.metadata.name, error)
        return _PERIOD_S

    async def _check(self, node: Node, outage: Outage, observed: tuple[float, float]) -> None:
        name, wall_ms = node.metadata.name, self.env.clock.wall_ms()
        lease = self._leases.of(name)
        since_s, read_s = observed
        heard_s = max(since_s, self._posted_s.get(name, since_s), (lease.renewed_s if lease else None) or since_s)
        if name in self._healthy and read_s - heard_s <= LEASE_GRACE_S:
            return
        status = wanted_status(node, silent_s=read_s - heard_s, wall_ms=wall_ms)
        if status is not None:
            # The taints follow in the next run, which counts this node among those that are not ready.
            stored = await self.env.client.update_status(Node(metadata=node.metadata, spec=node.spec, status=status))
            if ready_condition(stored).status != ready_condition(node).status:
                log.info("event=node_marked node=%s health=dead reason=its Lease is not renewed", name)
                self.env.events.event(node, "Normal", "NodeNotReady", f"Node {name} status is now: NodeNotReady")
            return
        if awaits_eviction(node):
            evict = outage is Outage.NORMAL and self._evictions.take(self.env.clock.monotonic())
        else:
            evict = outage is not Outage.FULL
        taints = wanted_taints(node, evict=evict, wall_ms=wall_ms)
        if taints is not None:
            changed = Node(metadata=node.metadata, spec=node.spec, status=node.status)
            del changed.spec.taints[:]
            changed.spec.taints.extend(taints)
            try:
                await self.env.client.update(changed)
            except ConflictError as error:
                if evict and awaits_eviction(node) and not error.unknown_outcome:
                    self._evictions.spend(-1, self.env.clock.monotonic())  # no taint was added, so return the token
                raise
        if ready_condition(node).status == "Unknown":
            for pod in filter(pod_is_ready, self._pods.by_index(BY_NODE, name)):
                await self.env.client.update_status(_not_ready(pod, wall_ms))


def _not_ready(pod: Pod, wall_ms: int) -> Pod:
    """A copy of the pod with the condition Ready False. Its kubelet corrects the condition when it returns."""
    changed = Pod()
    changed.CopyFrom(pod)
    for condition in changed.status.conditions:
        if condition.type == "Ready":
            condition.status = "False"
            condition.lastTransitionTime.seconds = wall_ms // 1000
    return changed
