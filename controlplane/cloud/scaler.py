"""Scale the node groups: scan the cluster, plan, and carry out the plan.

Invariant: a machine is removed only if it has no volume, no replica of the control plane, and no pod that needs it.
Pods end only by eviction, and a node that does not go is given back.

The plan comes from caches, which may be stale. So these steps precede every call of the provider's ``remove``:

1. The node is closed, and the cache shows that. So the scheduler and the volume controller, which read the same cache,
   avoid the node.
2. The leader writes its intention into the Node. That fails if the Node has changed or another replica leads. For twice
   the time limit of a call, no leader then gives the node back.
3. The leader reads the pods, claims, volumes and replicas from the API, and applies the rules again.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.base.timing.backoff import doubled
from controlplane.client.caches import Caches, EventSink
from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError, UnavailableError
from controlplane.client.storage_objects import StorageObjects, read
from controlplane.cloud import node_marks
from controlplane.cloud.client import CloudClient
from controlplane.cloud.machines import NewMachines, call_provider, describe_failure, run_calls
from controlplane.cloud.protection import protected_nodes
from controlplane.cloud.provider import CALL_S, RETRY_S_MAX, NodeGroup, NodeGroups
from controlplane.cloud.scale_down import VANISHING_S, DrainHistory, ScaleDown, delays_removal, may_be_vanishing
from controlplane.cloud.scale_up import GroupState, ScaleUp
from controlplane.cloud.status import CloudStatus
from controlplane.cloud.view import CachedObjects, ClusterView, Notice, ScalingPlan, is_daemon
from controlplane.controllers.cluster_time import Age, ClusterTime
from controlplane.kube import api_service
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_finished, queue_key
from controlplane.kube.storage_tables import StorageTables
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, ReplicaSet, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = ["GroupScaler", "ScalerCaches", "give_back_all", "plan_scaling"]

log = logging.getLogger("quarterdeck.cloud")

#: The interval of the scans without groups, and the longest one during a drain.
_IDLE_SCAN_S, _DRAIN_SCAN_S = 5.0, 1.0
#: In a large cluster, the pause after a scan is this many times as long as its planning.
_REST_FACTOR: Final = 4
#: Planning for one object costs about as much as parsing this many bytes.
_OBJECT_BYTES: Final = 300
#: The pauses after a failed drain, and after the first failed call of the provider's ``remove``.
_DRAIN_RETRY_S, _REMOVAL_RETRY_S = 180.0, 10.0
#: All drains end if no scan has succeeded for this time.
_FAILING_S_MAX: Final = 120.0
#: A cache that is still empty after this time is reported.
_FILL_S_MAX: Final = 30.0
#: The kinds that a scan reads.
_KINDS: Final = (
    Node,
    Pod,
    Namespace,
    EndpointSlice,
    ReplicaSet,
    StatefulSet,
    DaemonSet,
    PodDisruptionBudget,
    PersistentVolume,
    PersistentVolumeClaim,
    StorageClass,
)
#: The most Events about waiting pods and kept nodes in one scan, and when a lasting one is repeated.
_NOTICES_MAX: Final = 100
_NOTICE_AGAIN_S: Final = 1_800.0


def plan_scaling(
    objects: CachedObjects,
    states: Sequence[GroupState],
    now_s: float,
    history: Mapping[str, DrainHistory],
    evicted: frozenset[str] = frozenset(),
    age_s: Age | None = None,
) -> ScalingPlan:
    """Plan one scan. Pending pods first get the room that exists, then closed nodes, and only then new machines."""
    view, plan = ClusterView(objects, now_s, evicted, age_s), ScalingPlan()
    shrinking = ScaleDown(view, states, history, plan)
    unplaced = shrinking.continue_drains(view.place(view.pending, preempts=True))
    ScaleUp(view, states, plan).decide(unplaced)
    if plan.grow:  # adding machines may take minutes, and the workloads may then have no pod to spare
        plan.evict.clear()
    shrinking.find_unneeded()
    return plan


async def give_back_all(nodes: Iterable[Node], why: str, client: CloudClient, events: EventSink) -> None:
    """Give back the marked nodes when no drain can finish. A node stays closed if the removal of its machine was
    requested, because only the provider knows whether that has happened. Raises ApiError."""
    for node in nodes:
        if node_marks.is_marked_by_us(node) and node_marks.removal_requested_at_s(node) is None:
            await client.update(node_marks.opened(node))
            log.info("event=node_given_back node=%s reason=%s", node.metadata.name, why)
            events.event(node, "Normal", "ScaleDownCancelled", f"the node stays: {why}")


def _pause_after_failure_s(failing_s: float) -> float:
    """Pause as long as the scans have been failing, so that the pauses double. Do not miss the end of the drains."""
    pause_s = min(max(failing_s, _IDLE_SCAN_S), RETRY_S_MAX)
    return min(pause_s, _FAILING_S_MAX - failing_s) if failing_s < _FAILING_S_MAX else pause_s


class ScalerCaches:
    """The caches that a scan reads. Create this before the informers run."""

    def __init__(self, caches: Caches) -> None:
        self._caches = {kind: caches.of(info_of(kind).as_type) for kind in _KINDS}
        self._storage = StorageObjects(caches)
        self._storage.follow(lambda _old, _new: None)

    def all(self, kind: Any) -> Sequence[Any]:
        """The cached objects of a kind."""
        return self._caches[kind].list()

    def unfilled(self) -> list[str]:
        """The resources whose caches lack their first list."""
        return [info_of(kind).resource for kind, cache in self._caches.items() if not cache.resource_version]

    def read(self, nodes: Mapping[str, Node]) -> CachedObjects:
        """Take the present content of the caches."""
        storage = StorageTables()
        storage.claims, storage.volumes = dict(self._storage.claims), dict(self._storage.volumes)
        storage.classes = dict(self._storage.classes)
        return CachedObjects(
            nodes, self.all(Pod), self.all(Namespace), self.all(ReplicaSet), self.all(StatefulSet), self.all(DaemonSet),
            self.all(PodDisruptionBudget), self.all(EndpointSlice), storage,
        )  # fmt: skip


class GroupScaler:
    """The scaler of one term."""

    def __init__(
        self,
        provider: NodeGroups,
        machines: NewMachines,
        client: CloudClient,
        caches: ScalerCaches,
        status: CloudStatus,
        *,
        events: EventSink,
        clock: Clock,
        time: ClusterTime,
    ) -> None:
        self._provider, self._client, self._caches, self._status = provider, client, caches, status
        self._events, self._clock = events, clock
        self._time = time
        self._machines = machines
        #: When the first scan began that has not succeeded since.
        self._failing_since_s: float | None = None
        self._history: dict[str, DrainHistory] = {}
        #: The Nodes and the uids of evicted pods that this leader has written, until the cache shows the change.
        self._written: dict[str, Node] = {}
        self._evicted: set[str] = set()
        #: (uid, reason) -> the text of the last notice without its details, and when it was recorded.
        self._noticed: dict[tuple[str, str], tuple[str, float]] = {}

    def _now_s(self) -> float:
        return self._time.now_s()

    async def scan(self) -> float:
        """Scale all groups once, and return the seconds until the next scan. Raises ApiError."""
        if self._failing_since_s is None:
            self._failing_since_s = self._clock.monotonic()
        failing_s = self._clock.monotonic() - self._failing_since_s
        if failing_s >= _FAILING_S_MAX:
            await give_back_all(self._current_nodes().values(), "scaling keeps failing", self._client, self._events)
        try:
            async with asyncio.timeout(CALL_S):
                groups = await self._provider.list()
        except Exception as error:  # noqa: BLE001 - a provider is foreign code
            await self._report(describe_failure(error))
            return _pause_after_failure_s(failing_s)
        if groups and (unfilled := ", ".join(self._caches.unfilled())):
            if failing_s < _FILL_S_MAX:
                return _DRAIN_SCAN_S
            await self._report(f"the cloud controllers cannot list {unfilled}; check their permissions")
            return _IDLE_SCAN_S
        await self._status.report("")
        pause_s = await self._scale(groups)
        self._failing_since_s = None
        return pause_s

    async def _report(self, problem: str) -> None:
        log.warning("event=groups_failed reason=%s", problem)
        await self._status.report(problem)

    async def _scale(self, groups: Sequence[NodeGroup]) -> float:
        nodes = self._current_nodes()
        groups = [self._machines.completed(group, nodes) for group in groups]
        await self._give_back_ungrouped(groups, nodes)
        states = [
            await call_cooperatively(
                _OBJECT_BYTES * len(group.nodes), self._machines.observe, group, nodes, self._now_s()
            )
            for group in groups
        ]
        self._status.groups = {group.name: self._status.groups[group.name] for group in groups}
        await self._status.save()
        if not groups:
            return _IDLE_SCAN_S
        objects, began_s = self._caches.read(nodes), self._clock.monotonic()
        if self._evicted:
            self._evicted &= {pod.metadata.uid for pod in objects.pods}
        size_bytes = _OBJECT_BYTES * (len(objects.pods) + len(nodes) + len(objects.storage.volumes))
        plan = await call_cooperatively(
            size_bytes,
            plan_scaling,
            objects,
            states,
            self._now_s(),
            self._history,
            frozenset(self._evicted),
            self._time.age_s,
        )
        rest_s = _REST_FACTOR * (self._clock.monotonic() - began_s)
        await self._carry_out(plan, states, nodes)
        interval_s = min(group.scan_interval_s for group in groups)
        return max(rest_s, min(interval_s, _DRAIN_SCAN_S) if plan.is_draining else interval_s)

    def _current_nodes(self) -> dict[str, Node]:
        nodes = {node.metadata.name: node for node in self._caches.all(Node)}
        self._written = {
            name: node
            for name, node in self._written.items()
            if name in nodes and int(nodes[name].metadata.resourceVersion) < int(node.metadata.resourceVersion)
        }
        self._history = {name: one for name, one in self._history.items() if name in nodes}
        return nodes | self._written

    async def _give_back_ungrouped(self, groups: Sequence[NodeGroup], nodes: Mapping[str, Node]) -> None:
        """Give back the marked nodes that are in no group any more, unless their machine was removed."""
        members = {name for group in groups for name in group.nodes}
        for name, node in nodes.items():
            if name not in members and node_marks.is_marked_by_us(node):
                was_removed = bool(groups) and node_marks.removal_requested_at_s(node) is not None
                if not (was_removed or may_be_vanishing(node, self._time.age_s)):
                    await self._write(node_marks.opened(node))

    async def _carry_out(self, plan: ScalingPlan, states: Sequence[GroupState], nodes: Mapping[str, Node]) -> None:
        self._record_notices(plan.notices)
        for name, why in (plan.cancel | plan.fail).items():
            await self._give_back(nodes[name], why, has_failed=name in plan.fail)
        for state in states:
            if (count := plan.grow.get(state.group.name)) and (added := await self._machines.grow(state, count)):
                sizes = f"{state.group.name} {state.size}->{state.size + added} (max: {state.group.size_max})"
                for pod in plan.helped[state.group.name][:_NOTICES_MAX]:
                    self._events.event(pod, "Normal", "TriggeredScaleUp", f"pod triggered scale-up: [{{{sizes}}}]")
        for name in plan.unmark:
            await self._write(node_marks.opened(nodes[name]))
        for name in plan.mark:
            await self._write(node_marks.unneeded(nodes[name], self._now_s()))
        for name in plan.close:
            if await self._write(node_marks.closed(nodes[name], self._now_s())):
                self._history[name] = DrainHistory()
                self._events.event(nodes[name], "Normal", "ScaleDown", "the node is unneeded, so it is being drained")
        for pod in plan.evict:
            await self._evict(pod)
        for group in (state.group for state in states):
            drained = [nodes[name] for name, its in plan.remove.items() if its == group.name]
            calls = [partial(self._remove, group, node) for node in drained if node.metadata.name not in self._written]
            overdue = self._machines.take_overdue(group)
            await run_calls(group, [*calls, *(partial(self._remove_unregistered, group, name) for name in overdue)])

    def _record_notices(self, notices: Iterable[Notice]) -> None:
        """Record an Event for each notice that is new, or has another cause than before."""
        before, self._noticed, now_s, told = self._noticed, {}, self._clock.monotonic(), 0
        for one in notices:
            key = one.regarding.metadata.uid, one.reason
            if key in before:
                self._noticed[key] = before[key]
            if told < _NOTICES_MAX:
                cause = re.sub(r"pod \S+/\S+|\d+/\d+ nodes are available.*", "", one.message)
                if key not in before or before[key][0] != cause or now_s - before[key][1] > _NOTICE_AGAIN_S:
                    self._events.event(one.regarding, "Normal", one.reason, one.message)
                    self._noticed[key], told = (cause, now_s), told + 1

    async def _write(self, node: Node) -> Node | None:
        """Update a Node. Returns None if it has changed since it was read; the next scan then decides again."""
        try:
            stored = self._written[node.metadata.name] = await self._client.update(node)
        except (ConflictError, NotFoundError) as error:
            log.debug("event=node_changed node=%s reason=%s", node.metadata.name, error)
            return None
        return stored

    async def _give_back(self, node: Node, why: str, *, has_failed: bool = False) -> None:
        name = node.metadata.name
        if await self._write(node_marks.opened(node)):
            log.info("event=node_given_back node=%s reason=%s", name, why)
            self._history[name] = DrainHistory(rests_until_s=self._now_s() + _DRAIN_RETRY_S if has_failed else 0.0)
            kind, reason = ("Warning", "ScaleDownFailed") if has_failed else ("Normal", "ScaleDownCancelled")
            self._events.event(node, kind, reason, f"the node stays: {why}")

    async def _evict(self, pod: Pod) -> None:
        meta, history = pod.metadata, self._history.setdefault(pod.spec.nodeName, DrainHistory())
        try:
            await self._client.evict(meta.name, namespace=meta.namespace, uid=meta.uid)
        except FencedError, UnavailableError:
            raise
        except (ConflictError, NotFoundError) as error:
            log.debug("event=pod_changed pod=%s reason=%s", queue_key(pod), error)
        except ApiError as error:
            history.refusal = error.causes[0].message if error.causes else error.message
            history.spared.update([meta.uid] if is_daemon(pod) else ())
        else:
            self._evicted.add(meta.uid)
            history.evicted_at_s, history.refusal = self._now_s(), ""
            self._events.event(pod, "Normal", "ScaleDown", "deleting pod for node scale down")

    async def _remove(self, group: NodeGroup, node: Node) -> None:
        """Remove the machine of a drained node, by the steps in the module's description."""
        name, began_s = node.metadata.name, self._clock.monotonic()
        history = self._history.setdefault(name, DrainHistory())
        if (marked := await self._write(node_marks.removal_requested(node, self._now_s()))) is None:
            return
        try:
            why = await self._why_needed(marked)
        except FencedError, UnavailableError:
            raise
        except ApiError as error:
            why = f"its pods and volumes cannot be checked: {error}"
        if why:
            if may_be_vanishing(node, self._time.age_s):  # another attempt would renew the mark, so let it expire first
                history.rests_until_s = self._now_s() + VANISHING_S
            else:
                await self._give_back(marked, why)
            return
        if self._clock.monotonic() - began_s > CALL_S / 2:  # the mark could expire during the call
            return
        log.info("event=group_shrinks group=%s node=%s", group.name, name)
        if why := await call_provider(partial(self._provider.remove, group.name, marked)):
            log.warning("event=groups_failed reason=%s", why)
            history.rests_until_s = self._now_s() + doubled(_REMOVAL_RETRY_S, history.failed_removals, RETRY_S_MAX)
            history.failed_removals += 1
            self._events.event(node, "Warning", "ScaleDownFailed", f"failed to remove the machine: {why}")
        else:
            history.rests_until_s = self._now_s() + CALL_S  # the provider may list the machine for some time
            self._events.event(node, "Normal", "ScaleDown", f"the machine was removed from group {group.name}")

    async def _remove_unregistered(self, group: NodeGroup, name: str) -> None:
        """Remove a requested machine that has never registered."""
        node = Node()
        node.metadata.name = node.metadata.labels["kubernetes.io/hostname"] = name
        try:
            if await self._why_needed(node) or await self._has_node(name):
                return
            why = await call_provider(partial(self._provider.remove, group.name, node))
        except ApiError as error:
            why = str(error)
        if why:
            self._status.event("Warning", "DeleteUnregisteredFailed", f"Failed to remove machine {name}: {why}")
        else:
            self._status.event("Normal", "DeleteUnregistered", f"Removed unregistered machine {name}")

    async def _has_node(self, name: str) -> bool:
        try:
            await self._client.get(Node, name)
        except NotFoundError:
            return False
        return True

    async def _why_needed(self, node: Node) -> str:
        """Ask the API, and not the caches, why the machine must stay. Pods come before claims, and claims before
        volumes, because each of them leads to the next."""
        name = node.metadata.name
        for pod in (await self._client.list(Pod, field_selector=f"spec.nodeName={name}")).items:
            if not pod_is_finished(pod) and delays_removal(pod, self._time.age_s):
                return f"pod {queue_key(pod)} has arrived during the drain"
        slices = (await self._client.list(EndpointSlice, namespace=api_service.NAMESPACE)).items
        claims, volumes = await self._read_all(PersistentVolumeClaim), await self._read_all(PersistentVolume)
        if None in volumes:
            return "a PersistentVolume cannot be read, and may have its data there"
        storage = StorageTables((one for one in claims if one is not None), volumes)
        size_bytes = _OBJECT_BYTES * (len(claims) + len(volumes))
        return (await call_cooperatively(size_bytes, protected_nodes, {name: node}, storage, slices)).get(name, "")

    async def _read_all(self, message: type[Any]) -> list[Any]:
        found, turns = [], CooperativeLoop(self._clock)
        for one in (await self._client.list(info_of(message).as_type)).items:
            await turns.give()
            found.append(read(one, message))
        return found
