"""The lifecycle controller for nodes with an agent. It writes their health into Node objects, and has the pods of
dead nodes replaced and later deleted.

``nodelifecycle_decide`` makes the decisions from the session table of the leader. Writes go through the fenced client,
so a deposed leader that does not know it yet cannot evict pods. Unlike other controllers, this one runs periodically,
because missing heartbeats cause no event.

A run only decides. The writes run in the background, and the node is judged again before each of them. Writes about
nodes that are heard have a queue of their own, so a wrong mark is undone at once.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from controlplane.api.nodes.node_leases import NodeLeases
from controlplane.api.nodes.session_table import SessionTable
from controlplane.api.stored.objects import kv_errors
from controlplane.base.clock import until_tick_s
from controlplane.base.event_loop.cooperative import Parts, run_cooperatively
from controlplane.base.timing.rate import TokenBucket
from controlplane.client.interface import ApiError, FencedError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster_time import past_grace_s
from controlplane.controllers.indexes import BY_NODE
from controlplane.controllers.nodes import nodelifecycle_metrics as metrics
from controlplane.controllers.nodes.node_writes import Job, NodeWrites
from controlplane.controllers.nodes.nodelifecycle_decide import (
    EvictPods,
    LifecycleConfig,
    LifecycleDecision,
    MarkNode,
    NodeHealth,
    NodeVerdict,
    PodFate,
    decide,
    fate_of,
    has_agent,
    is_marked_alive,
    judge,
    marked,
    waits_for_its_node,
    with_stored_goodbye,
)
from controlplane.controllers.nodes.one_copy import read_one_copy
from controlplane.controllers.nodes.pod_readiness import mark_unreachable
from controlplane.controllers.nodes.taint_times import stored_times, with_earlier_silence
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import node_is_ready, node_is_simulated, queue_key
from controlplane.kube.pod_mobility import with_lost_mark
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Disruption
from controlplane.store.kv import KVStore
from controlplane.store.restores import RESTORES_KEY, decode_restores

__all__ = ["NodeLifecycle"]

log = logging.getLogger("quarterdeck.nodelifecycle")

#: The only key. All nodes are evaluated together, because the eviction brake depends on all of them.
_ALL: Final = "nodes"
_BEAT_S_MIN: Final = 0.25
_BEAT_S_MAX: Final = 0.5
_BEAT_S_PER_NODE: Final = 0.0003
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
        kv: KVStore | None = None,
    ) -> None:
        super().__init__(env)
        self._table = table
        self._leases = leases
        self._kv = kv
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
        self._about_silent = NodeWrites()
        self._about_heard = NodeWrites()
        self._forget_term()

    def keys(self) -> Iterable[str]:
        return [_ALL]

    def on_lead(self) -> None:
        self._forget_term()

    def on_stop(self) -> None:
        self._about_silent.cancel()
        self._about_heard.cancel()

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
        self._tainted_earlier = {
            entry: at_s for node in self._by_name.values() for entry, at_s in stored_times(node).items()
        }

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
        is_in_place = 0 < self._revision <= revision - self._config.restore_revisions
        self._moved = not (is_in_place or await self._was_recovered())
        self._revision = revision
        self._begun = True

    async def _was_recovered(self) -> bool:
        """Whether the last restore was ``qd recover``, whose survivor the agents know."""
        if self._kv is None:
            return False
        with kv_errors():
            found = (await self._kv.range(RangeRequest(key=RESTORES_KEY, serializable=True))).kvs
        return decode_restores(found[0] if found else None).is_recovery

    async def reconcile(self, key: str) -> float | None:
        if not self._begun:
            await self._begin()
        now_s = self.env.clock.monotonic()
        nodes = self._nodes.list()
        beat_s = max(_BEAT_S_MIN, min(_BEAT_S_MAX, len(nodes) * _BEAT_S_PER_NODE), self._table.slack_s / 4)
        if self._next_beat_s is not None and self._table.note_own_delay(now_s - self._next_beat_s, now_s):
            log.warning("event=stalled: this process was stalled, so all nodes get more time for their heartbeats")
        self._next_beat_s = now_s + beat_s
        with_agent, renewals = self._divide(now_s)
        parts = decide(
            with_agent,
            self._table.contact,
            now_s,
            self._config,
            cut_off_s=self._cut_off_s,
            # Enough ordinary writes look like a restore too, and `qd status` then waits for a write of each Node.
            revision=max(self._revision, self._nodes.resource_version),
            moved=self._moved,
            renewals=renewals,
            marked_alive=self._marked_alive,
        )
        decision = await run_cooperatively(parts, self.env.clock)
        if decision.cut_off:
            self._cut_off_s = now_s
        self._note(decision, nodes)
        await run_cooperatively(self._plan_writes(decision, now_s), self.env.clock)
        return min(beat_s, until_tick_s(self.env.clock, beat_s)) if beat_s == _BEAT_S_MIN else beat_s

    def _divide(self, now_s: float) -> tuple[list[Node], list[float]]:
        """The nodes with an agent, and the last renewals of the other nodes' Leases (see ``decide``). Simulated nodes
        are no witnesses, because the simulator may run on the machines of the control plane."""
        with_agent: list[Node] = []
        renewals: list[float] = []
        for name, node in self._by_name.items():
            if self._table.is_open(name):
                with_agent.append(node)
                continue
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

    def _plan_writes(self, decision: LifecycleDecision, now_s: float) -> Parts[None]:
        marks = {one.node: one for one in decision.intents if isinstance(one, MarkNode)}
        evictions = {one.node: one for one in decision.intents if isinstance(one, EvictPods)}
        self._evicting &= evictions.keys()
        due: dict[str, EvictPods] = {}
        for name, eviction in evictions.items():
            yield
            if self._may_evict(name, now_s):
                due[name] = eviction
        silent: dict[str, Job] = {name: partial(self._remove_orphans, name) for name in self._orphans_due(now_s)}
        heard: dict[str, Job] = {}
        for name in marks | due:
            jobs = silent if name in due or marks[name].health in _SILENT else heard
            jobs[name] = partial(self._write, marks.get(name), due.get(name))
        for queue, jobs in ((self._about_heard, heard), (self._about_silent, silent)):
            queue.plan({name: job for name, job in jobs.items() if not self._is_busy(name)})

    def _is_busy(self, name: str) -> bool:
        return self._about_heard.is_busy(name) or self._about_silent.is_busy(name)

    def _verdict(self, name: str) -> NodeVerdict:
        """Judge a node by the evidence of this moment."""
        node = self._nodes.get(name)
        contact = None if node is None else with_stored_goodbye(node, self._table.contact(name))
        return judge(contact, self.env.clock.monotonic(), self._config)

    def _verdict_for_pods(self, name: str) -> NodeVerdict:
        """Like :meth:`_verdict`, but with the silence under earlier leaders. It counts only since the control plane was
        last cut off. Otherwise the nodes that return last from a long outage would lose their pods at once."""
        verdict = with_earlier_silence(
            self._verdict(name), self._nodes.get(name), self._tainted_earlier, self.time.age_s
        )
        if self._cut_off_s is None:
            return verdict
        connected_for_s = self.env.clock.monotonic() - self._cut_off_s
        return replace(verdict, silent_for_s=min(verdict.silent_for_s, connected_for_s))

    async def _write(self, mark: MarkNode | None, eviction: EvictPods | None) -> None:
        if mark is not None:
            await self._mark(mark)
        if eviction is not None:
            evict = partial(self._evict, reason=eviction.cause.name.lower())
            await self.env.bulk.each(evict, self._pods_to_evict(eviction.node))

    async def _mark(self, intent: MarkNode) -> None:
        node = self._nodes.get(intent.node)
        verdict = self._verdict(intent.node)
        if node is None or verdict.health is not intent.health:
            return
        wanted = marked(
            node,
            intent.health,
            reason=intent.reason,
            evict=intent.evict,
            restored=intent.restored,
            wall_ms=self.env.clock.wall_ms(),
            silent_for_s=verdict.silent_for_s,
        )
        if wanted is None:
            return
        log.info("event=node_marked node=%s health=%s reason=%s", intent.node, intent.health.value, intent.reason)
        try:
            # Write the condition first, because it removes the endpoints from load balancing.
            if wanted.status != node.status:
                stored = await self.env.client.update_status(wanted)
                wanted.metadata.resourceVersion = stored.metadata.resourceVersion
            is_silent = self._verdict(intent.node).health in _SILENT
            if wanted.spec != node.spec and is_silent == (intent.health in _SILENT):
                await self.env.client.update(wanted)
        except FencedError:
            raise
        except ApiError as error:
            # The next run decides again from the stored objects.
            log.info("event=mark_failed node=%s reason=%s", intent.node, error)
            return
        kind, reason = _EVENTS[intent.health]
        self.env.events.event(node, kind, reason, f"Node {intent.node}: {intent.reason}")

    def _may_evict(self, name: str, now_s: float) -> bool:
        """Whether a dead node has pods whose time has come, and the rate of evictions allows to begin."""
        if not self._pods_to_evict(name):
            return False
        if name not in self._evicting and self._evictions.take(now_s):
            self._evicting.add(name)
        return name in self._evicting

    def _pods_to_evict(self, name: str) -> list[Pod]:
        verdict = self._verdict_for_pods(name)
        return [pod for pod in self._pods.by_index(BY_NODE, name) if self._fate(pod, verdict) is not PodFate.STAYS]

    def _fate(self, pod: Pod, verdict: NodeVerdict) -> PodFate:
        # The time of the clock that has set the deletion timestamp, if the pod has one.
        now_s = pod.metadata.deletionTimestamp.seconds + past_grace_s(pod.metadata, self.time.age_s)
        return fate_of(pod, verdict, self._may_move, int(1000 * now_s))

    def _may_move(self, pod: Pod) -> bool:
        """Whether the node selection of a pod allows another node. The answer is kept until the next search for
        orphans, because a pod that cannot move is examined in each run. Pods with the same selection share it."""
        spec = pod.spec
        key = spec.nodeName, frozenset(spec.nodeSelector.items()), spec.affinity.nodeAffinity.SerializeToString()
        if key not in self._movable:
            others = (node for name, node in self._by_name.items() if name != spec.nodeName)
            self._movable[key] = any(selects_node(spec, node) for node in others)
        return self._movable[key]

    async def _evict(self, pod: Pod, reason: str) -> None:
        if pod.spec.nodeName not in self._evicting:
            return
        match self._fate(pod, self._verdict_for_pods(pod.spec.nodeName)):
            case PodFate.LOST:
                await self._mark_lost(pod)
            case PodFate.DELETED:
                await self._delete_from_dead_node(pod, reason)

    async def _delete_from_dead_node(self, pod: Pod, reason: str) -> None:
        try:
            waits = waits_for_its_node(pod) or bool(await read_one_copy(self.env.client, pod))
        except ApiError as error:
            log.info("event=evict_failed pod=%s reason=%s", queue_key(pod), error)
            return
        if waits and pod.metadata.HasField("deletionTimestamp"):
            return
        if self._fate(pod, self._verdict_for_pods(pod.spec.nodeName)) is PodFate.DELETED:  # the node may have returned
            await self._delete(pod, "node died", reason, by_force=not waits)

    async def _mark_lost(self, pod: Pod) -> None:
        wall_ms = self.env.clock.wall_ms()
        lost = with_lost_mark(pod, "NodeUnreachable", wall_ms)
        mark_unreachable(lost, wall_ms)
        try:
            await self.env.client.update_status(lost)
        except FencedError:
            raise
        except ApiError as error:
            log.info("event=evict_failed pod=%s reason=%s", queue_key(pod), error)
            return
        log.info("event=pod_lost pod=%s node=%s", queue_key(pod), pod.spec.nodeName)
        self.env.events.event(pod, "Warning", "PodLost", lost.status.conditions[-1].message)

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

    def _orphans_due(self, now_s: float) -> list[str]:
        """Return the names of the nodes that have pods, but no Node object."""
        if now_s < self._next_orphan_scan_s:
            return []
        self._next_orphan_scan_s = now_s + _ORPHAN_SCAN_S
        self._movable.clear()
        missing = {name for name in self._pods.index_keys(BY_NODE) if name not in self._by_name}
        twice = sorted(missing & self._orphaned_nodes)
        self._orphaned_nodes = missing
        return twice

    async def _remove_orphans(self, name: str) -> None:
        async def remove(pod: Pod) -> None:
            if name not in self._by_name:
                await self._delete(pod, "node no longer exists", metrics.NODE_DELETED)

        await self.env.bulk.each(remove, self._pods.by_index(BY_NODE, name))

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
