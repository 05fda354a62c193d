"""The DaemonSet controller. It runs one pod on every eligible node; ``daemonset_decide`` makes the decisions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.api.rules.apps import default_daemon_set
from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.gathering import delay_for_size_s, keeps_spec
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.daemonset_decide import decide, new_pod
from controlplane.controllers.workloads.pod_control import PodControl, random_suffix
from controlplane.controllers.workloads.readiness import ReadyTimes
from controlplane.controllers.workloads.revisions import HASH_LABEL, Revisions
from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.encoding.presence import same
from controlplane.kube.node_kinds import runs_only_images, runs_our_agent
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import node_is_ready, queue_key
from controlplane.kube.protections import demands_of, refusal_on
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["DaemonSetController"]

#: Delay before a reconcile, so that changes of nodes and pods are handled together. It grows with the number of nodes.
_GATHER_S: Final = 0.02
_GATHER_S_PER_NODE: Final = 0.0002
#: Maximum number of pods that one reconcile creates, and that it deletes.
_BURST: Final = 250


class DaemonSetController(Controller):
    name = "daemonset"
    workers = 2

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._sets = WorkloadObjects(env, DaemonSet, default_daemon_set)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self._control = PodControl(env)
        self._revisions = Revisions(env)
        self._ready = ReadyTimes(env.clock, self.time.age_s)
        self._node_count = 0
        self._sets.cache.on_change(self._set_changed)
        self._pods.on_change(self._pod_changed)
        self._nodes.on_change(self._node_changed)

    def keys(self) -> Iterable[str]:
        return self._sets.all_keys()

    def on_lead(self) -> None:
        self._control.expectations.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _set_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if new is not None:
            self.enqueue(queue_key(new), delay_for_size_s(self._node_count) if keeps_spec(old, new) else 0.0)
        elif old is not None:
            self._control.expectations.forget(queue_key(old))

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        pod = new if new is not None else old
        owner = controller_of(pod.metadata) if pod is not None else None
        if pod is None:
            return
        if owner is None:
            self._sets.wake_adopters(old, new, self.enqueue)
        elif is_a(owner, DaemonSet):
            key = f"{pod.metadata.namespace}/{owner.name}"
            self._ready.note(old, new)
            self._control.note(key, pod.metadata.name, new)
            self.enqueue(key, self._gather_s())

    def _gather_s(self) -> float:
        return _GATHER_S + _GATHER_S_PER_NODE * self._node_count

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        self._node_count += (old is None) - (new is None)
        if old is not None and new is not None and _place(old) == _place(new):
            return
        for key in self._sets.all_keys():
            self.enqueue(key, self._gather_s())

    # -- reconciliation ----------------------------------------------------------------------------------------------

    def _node_is_up(self, name: str) -> bool:
        node = self._nodes.get(name)
        return node is not None and node_is_ready(node)

    async def reconcile(self, key: str) -> float | None:
        daemon_set = self._sets.get(key)
        if daemon_set is None or daemon_set.metadata.HasField("deletionTimestamp"):
            return None
        seen = self._control.expectations.wait_s(key) is None
        pods = await self._control.claim(daemon_set, self._pods, adopts_finished=True)
        newest = await self._revisions.newest(daemon_set)
        revision = newest.hash
        parts = decide(
            daemon_set,
            revision,
            self._nodes.list(),
            pods,
            node_is_up=self._node_is_up,
            ready_for_s=self._ready.for_s,
            age_s=self.time.age_s,
        )
        step = await run_cooperatively(parts, self.env.clock)
        if daemon_set.status.observedGeneration != daemon_set.metadata.generation:
            self._report_unsupported(daemon_set)
        failure: Exception | None = None
        if seen:
            if step.delete:
                await self._control.delete(key, daemon_set, step.delete[:_BURST])
            suffixes = (random_suffix(self.env.rand.token(5)) for _ in step.create)
            made = [new_pod(daemon_set, *of) for of in zip(step.create, [revision] * _BURST, suffixes, strict=False)]
            failure = await self._control.create(key, daemon_set, made)
        if not same(step.status, daemon_set.status):
            daemon_set.status.CopyFrom(step.status)
            await self._sets.write_status(daemon_set)
        if failure is not None:
            raise failure  # retried with back-off
        live = {newest.name, *(pod.metadata.labels.get(HASH_LABEL, "") for pod in pods)}
        await self._revisions.trim(daemon_set, live, daemon_set.spec.revisionHistoryLimit)
        waits = [s for s in (step.recheck_s, self._control.expectations.wait_s(key)) if s is not None]
        return min(waits) if waits else None

    def _report_unsupported(self, daemon_set: DaemonSet) -> None:
        field = unsupported_in_pod(daemon_set.spec.template.spec)
        if field and any(map(runs_our_agent, self._nodes.list())):
            why = f"Nodes with Quarterdeck's agent get no pod, because it does not support {field}"
            self.env.events.event(daemon_set, "Warning", "FailedPlacement", why)
        template = daemon_set.spec.template
        demands = list(demands_of(template.metadata.annotations, template.spec))
        for node in self._nodes.list():
            if (why := refusal_on(node, demands)) and selects_node(template.spec, node):
                message = f"Node {node.metadata.name} gets no new pod, because it cannot enforce {why}"
                self.env.events.event(daemon_set, "Warning", "FailedPlacement", message)
                return


def _place(node: Node) -> tuple[object, ...]:
    """The properties of a node that decide which DaemonSet pods run there."""
    return (
        dict(node.metadata.labels),
        list(node.spec.taints),
        node_is_ready(node),
        runs_our_agent(node),
        list(node.status.declaredFeatures),
        runs_only_images(node),
    )
