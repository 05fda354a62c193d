"""The lifecycle controller for nodes with an agent. It writes their health into Node objects, and deletes the pods of
dead nodes.

``nodelifecycle_decide`` makes the decisions from the session table of the leader. Writes go through the fenced client,
so a deposed leader that does not know it yet cannot evict pods. Unlike other controllers, this one runs periodically,
because missing heartbeats cause no event.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Final, TypeVar

from controlplane.api.nodes.node_leases import NodeLeases
from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.clock import until_tick_s
from controlplane.base.cooperative import run_cooperatively
from controlplane.base.rate import TokenBucket
from controlplane.client.interface import ApiError, FencedError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_NODE
from controlplane.controllers.nodes import nodelifecycle_metrics as metrics
from controlplane.controllers.nodes.nodelifecycle_decide import (
    EvictPods,
    LifecycleConfig,
    LifecycleDecision,
    MarkNode,
    NodeHealth,
    decide,
    has_agent,
    is_heard,
    is_marked_alive,
    judge,
    marked,
    pods_to_evict,
    waits_for_its_node,
)
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import node_is_ready, node_is_simulated
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Disruption

__all__ = ["NodeLifecycle"]

log = logging.getLogger("quarterdeck.nodelifecycle")

T = TypeVar("T")

#: The only key. All nodes are evaluated together, because the eviction brake depends on all of them.
_ALL: Final = "nodes"
_BEAT_S_MIN: Final = 0.25
_BEAT_S_MAX: Final = 0.5
_BEAT_S_PER_NODE: Final = 0.0003
#: If a periodic run starts this much too late, the process was stalled and could not receive heartbeats.
_LATE_S: Final = 0.5
#: Maximum number of concurrent writes. Writes in flight at the same time share a log entry.
_PARALLEL: Final = 32
#: Interval between searches for pods whose Node object does not exist. A pod is deleted only if two searches in
#: a row find its node missing.
_ORPHAN_SCAN_S: Final = 5.0
_ZONE_LABEL: Final = "topology.kubernetes.io/zone"

_SILENT: Final = (NodeHealth.SUSPECT, NodeHealth.DEAD)
_EVENTS: Final = {
    NodeHealth.ALIVE: ("Normal", "NodeReady"),
    NodeHealth.NOT_READY: ("Warning", "NodeNotReady"),
    NodeHealth.SUSPECT: ("Warning", "NodeSuspect"),
    NodeHealth.DEAD: ("Warning", "NodeNotReady"),
}


class NodeLifecycle(Controller):
    name = "nodelifecycle"

    def __init__(
        self,
        env: Environment,
        table: SessionTable,
        config: LifecycleConfig | None = None,
        leases: NodeLeases | None = None,
    ) -> None:
        super().__init__(env)
        self._table = table
        self._leases = leases
        self._config = config or LifecycleConfig()
        self._nodes = env.caches.of(Node)
        self._pods = env.caches.of(Pod)
        #: The number of nodes in each zone, and the number of those that are not ready.
        self._zone_sizes: Counter[str] = Counter()
        self._zone_down: Counter[str] = Counter()
        #: Ready nodes that are not simulated.
        self._witnesses: set[str] = set()
        self._marked_alive: set[str] = set()
        self._by_name: dict[str, Node] = {}
        self._nodes.on_change(self._node_changed)
        self._revision = 0  # the store's revision when the current term began
        self._forget_term()

    def keys(self) -> Iterable[str]:
        return [_ALL]

    def on_lead(self) -> None:
        self._forget_term()

    def _forget_term(self) -> None:
        self._next_beat_s: float | None = None
        self._begun = False
        self._moved = True
        self._braked = False
        self._cut_off_s: float | None = None
        self._evicting: set[str] = set()
        self._evictions = TokenBucket(self._config.evictions_burst, self._config.evictions_per_s)
        self._next_orphan_scan_s = 0.0
        self._orphaned_nodes: set[str] = set()
        self._movable: dict[Hashable, bool] = {}

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        """Update the facts that each run needs, so that a run does not read the objects of all nodes."""
        if old is not None and (counted := self._by_name.pop(old.metadata.name, None)) is not None:
            self._count(counted, -1)
            self._witnesses.discard(old.metadata.name)
            self._marked_alive.discard(old.metadata.name)
        if new is not None:
            self._by_name[new.metadata.name] = new
            self._count(new, 1)
            if node_is_ready(new) and not node_is_simulated(new):
                self._witnesses.add(new.metadata.name)
                if is_marked_alive(new):
                    self._marked_alive.add(new.metadata.name)
        elif old is not None:
            self._table.forget(old.metadata.name)

    def _count(self, node: Node, change: int) -> None:
        self._zone_sizes[_zone(node)] += change
        self._zone_down[_zone(node)] += 0 if node_is_ready(node) else change

    async def _begin(self) -> None:
        """Find out whether the cluster was restored from a snapshot since nodes last sent heartbeats, and whether
        agents may lack the new addresses."""
        revision = int((await self.env.client.list(Node, limit=1, may_omit=True)).resource_version)
        # If the cluster was restored in place while this replica led it, the replicas have kept their addresses.
        self._moved = not 0 < self._revision <= revision - self._config.restore_revisions
        self._revision = revision
        self._begun = True

    async def reconcile(self, key: str) -> float | None:
        if not self._begun:
            await self._begin()
        now_s = self.env.clock.monotonic()
        nodes = self._nodes.list()
        beat_s = max(_BEAT_S_MIN, min(_BEAT_S_MAX, len(nodes) * _BEAT_S_PER_NODE), self._table.slack_s / 4)
        late = self._next_beat_s is not None and now_s > self._next_beat_s + _LATE_S + self._table.slack_s / 4
        self._next_beat_s = None
        if late:
            log.warning(
                "event=stalled: this process was stalled, so missed heartbeats of all nodes are counted from now"
            )
            self._table.arm(now_s)
        with_agent, renewals = self._divide(now_s)
        parts = decide(
            with_agent,
            self._table.contact,
            now_s,
            self._config,
            cut_off_s=self._cut_off_s,
            revision=self._revision,
            moved=self._moved,
            is_upgrade=self._table.is_upgrade(now_s),
            renewals=renewals,
            marked_alive=self._marked_alive,
        )
        decision = await run_cooperatively(parts, self.env.clock)
        if decision.cut_off:
            self._cut_off_s = now_s
        self._note(decision, nodes)
        await _all(self._mark, [i for i in decision.intents if isinstance(i, MarkNode)])
        await self._evict([i for i in decision.intents if isinstance(i, EvictPods)], now_s)
        await self._remove_orphans(now_s)
        pause_s = min(beat_s, until_tick_s(self.env.clock, beat_s)) if beat_s == _BEAT_S_MIN else beat_s
        self._next_beat_s = self.env.clock.monotonic() + pause_s
        return pause_s

    def _divide(self, now_s: float) -> tuple[list[Node], list[float]]:
        """The nodes with an agent, and the last renewals of the other nodes' Leases (see ``decide``). Simulated nodes
        are no witnesses, because the simulator may run on the machines of the control plane."""
        with_agent: list[Node] = []
        renewals: list[float] = []
        for name, node in self._by_name.items():
            lease = self._leases.of(name) if self._leases is not None else None
            contact = self._table.contact(name)
            if has_agent(node, contact, lease, now_s):
                if contact is None:
                    self._table.expect(name, now_s)
                with_agent.append(node)
                continue
            if contact is not None:
                self._table.forget(name)  # the silence of a former agent says nothing about this node
            if lease and lease.renewed_after_s is not None and name in self._witnesses:
                renewals.append(lease.renewed_after_s)
        return with_agent, renewals

    # -- writes ----------------------------------------------------------------------------------------------------

    async def _mark(self, intent: MarkNode) -> None:
        node = self._nodes.get(intent.node)
        if node is None or (intent.health in _SILENT and self._is_heard(intent.node)):
            return
        wanted = marked(
            node,
            intent.health,
            reason=intent.reason,
            evict=intent.evict,
            restored=intent.restored,
            wall_ms=self.env.clock.wall_ms(),
        )
        if wanted is None:
            return
        log.info("event=node_marked node=%s health=%s reason=%s", intent.node, intent.health.value, intent.reason)
        try:
            # Write the condition first, because it removes the endpoints from load balancing.
            if wanted.status != node.status:
                stored = await self.env.client.update_status(wanted)
                wanted.metadata.resourceVersion = stored.metadata.resourceVersion
            if wanted.spec != node.spec:
                await self.env.client.update(wanted)
        except FencedError:
            raise
        except ApiError as error:
            # The next run decides again from the stored objects.
            log.info("event=mark_failed node=%s reason=%s", intent.node, error)
            return
        kind, reason = _EVENTS[intent.health]
        self.env.events.event(node, kind, reason, f"Node {intent.node}: {intent.reason}")

    def _is_heard(self, name: str) -> bool:
        """Whether a node sends heartbeats. It may have returned while the writes for other nodes were running."""
        return is_heard(self._table.contact(name), self.env.clock.monotonic(), self._config)

    async def _evict(self, intents: Sequence[EvictPods], now_s: float) -> None:
        self._evicting &= {intent.node for intent in intents}
        doomed: list[tuple[Pod, str]] = []
        for intent in intents:
            pods = pods_to_evict(self._pods.by_index(BY_NODE, intent.node), intent.dead_for_s, self._may_move)
            if not pods:
                continue
            if judge(self._table.contact(intent.node), now_s, self._config).health is not NodeHealth.DEAD:
                continue  # the node sent a heartbeat while other nodes were being marked
            if intent.node not in self._evicting:
                if not self._evictions.take(now_s):
                    continue
                self._evicting.add(intent.node)
            doomed.extend((pod, intent.cause.name.lower()) for pod in pods)
        await _all(lambda one: self._evict_pod(*one), doomed)

    def _may_move(self, pod: Pod) -> bool:
        """Whether the node selection of a pod allows another node. The answer is kept until the next search for
        orphans, because a pod that cannot move is examined in each run. Pods with the same selection share it."""
        spec = pod.spec
        key = spec.nodeName, frozenset(spec.nodeSelector.items()), spec.affinity.nodeAffinity.SerializeToString()
        if key not in self._movable:
            others = (node for name, node in self._by_name.items() if name != spec.nodeName)
            self._movable[key] = any(selects_node(spec, node) for node in others)
        return self._movable[key]

    async def _evict_pod(self, pod: Pod, reason: str) -> None:
        if not self._is_heard(pod.spec.nodeName):
            await self._delete(pod, "node died", reason, by_force=not waits_for_its_node(pod))

    async def _delete(self, pod: Pod, why: str, reason: str, *, by_force: bool = True) -> None:
        meta = pod.metadata
        # No agent can stop the pod gracefully. Without force, the pod object stays until an agent returns.
        grace_s = 0 if by_force else None
        try:
            # Compare the uid, because a pod of the same name may run elsewhere.
            await self.env.client.delete(
                Pod,
                meta.name,
                namespace=meta.namespace,
                grace_period_s=grace_s,
                uid=meta.uid,
                disruption=Disruption(reason="DeletionByPodGC", message=f"PodGC: {why}"),
            )
        except NotFoundError:
            return
        except FencedError:
            raise
        except ApiError as error:
            log.info("event=evict_failed pod=%s/%s reason=%s", meta.namespace, meta.name, error)
            return
        node = self._nodes.get(pod.spec.nodeName)
        metrics.EVICTIONS.labels(_zone(node)).inc()
        metrics.EVICTIONS_BY_REASON.labels(reason).inc()
        log.info("event=pod_evicted pod=%s/%s node=%s reason=its %s", meta.namespace, meta.name, pod.spec.nodeName, why)
        self.env.events.event(pod, "Warning", "TaintManagerEviction", f"Deleted pod {meta.name}: its {why}")

    async def _remove_orphans(self, now_s: float) -> None:
        """Delete pods whose Node object no longer exists."""
        if now_s < self._next_orphan_scan_s:
            return
        self._next_orphan_scan_s = now_s + _ORPHAN_SCAN_S
        self._movable.clear()
        missing = {name for name in self._pods.index_keys(BY_NODE) if name not in self._by_name}
        twice = [pod for name in sorted(missing & self._orphaned_nodes) for pod in self._pods.by_index(BY_NODE, name)]
        self._orphaned_nodes = missing
        await _all(lambda pod: self._delete(pod, "node no longer exists", metrics.NODE_DELETED), twice)

    # -- metrics and events ----------------------------------------------------------------------------------------

    def _note(self, decision: LifecycleDecision, nodes: Sequence[Node]) -> None:
        down = self._zone_down
        for zone, size in (+self._zone_sizes).items():
            metrics.NODES.labels(zone).set(size)
            metrics.NODES_DOWN.labels(zone).set(down[zone])
            metrics.ZONE_HEALTH.labels(zone).set(100.0 * (size - down[zone]) / size)
        metrics.BRAKE.set(1.0 if decision.brake else 0.0)
        if decision.brake == self._braked:
            return
        self._braked = decision.brake
        counts = f"{decision.down} of {decision.considered} nodes"
        if decision.brake:
            log.warning("event=eviction_brake_on down=%d considered=%d", decision.down, decision.considered)
            message = (
                f"{counts} appear dead at the same time. The control plane may be cut off from the network, so no "
                "pods are evicted."
            )
            reason = "EvictionBrakeOn"
        else:
            log.info("event=eviction_brake_off down=%d considered=%d", decision.down, decision.considered)
            message, reason = f"{counts} appear dead. Pods of dead nodes are evicted again.", "EvictionBrakeOff"
        if nodes:
            # An Event needs an object, and there is none for the whole cluster. So the first node is used.
            self.env.events.event(min(nodes, key=lambda n: n.metadata.name), "Warning", reason, message)


def _zone(node: Node | None) -> str:
    return node.metadata.labels.get(_ZONE_LABEL, "") if node is not None else ""


async def _all(action: Callable[[T], Awaitable[None]], items: Sequence[T]) -> None:
    """Act on all items with limited concurrency. If some fail, raise the first error after all have ended."""
    rest, errors = iter(items), []

    async def worker() -> None:
        for item in rest:
            try:
                await action(item)
            except Exception as error:  # noqa: BLE001 - raised again below
                errors.append(error)

    await asyncio.gather(*(worker() for _ in range(min(_PARALLEL, len(items)))))
    if errors:
        raise errors[0]
