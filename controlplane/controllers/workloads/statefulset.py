"""The StatefulSet controller. It runs numbered pods, with at most one pod for each number; ``statefulset_decide`` makes
the decisions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from controlplane.api.rules.apps import default_stateful_set
from controlplane.client.interface import ApiError, FencedError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.pod_control import PodControl
from controlplane.controllers.workloads.readiness import ReadyTimes
from controlplane.controllers.workloads.revisions import HASH_LABEL, Revision, Revisions
from controlplane.controllers.workloads.statefulset_claims import SetClaims
from controlplane.controllers.workloads.statefulset_decide import SetStep, decide, new_pod, ordinal_of
from controlplane.kube.encoding.presence import same
from controlplane.kube.objects import node_is_ready, node_serves, queue_key
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["StatefulSetController"]

_GATHER_S: Final = 0.02
#: If a node removed a pod by itself, the node may be about to leave the cluster. The pod is not created again for up to
#: this time, because if it were bound to the same node, it could not be replaced until the node returns.
_LEAVING_S: Final = 10.0
#: Interval between checks of a claim that is being deleted. The pod with its ordinal has to wait for a new claim.
_CLAIM_GOES_S: Final = 1.0


class StatefulSetController(Controller):
    name = "statefulset"
    workers = 4

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._sets = WorkloadObjects(env, StatefulSet, default_stateful_set)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self._control = PodControl(env)
        self._claims = SetClaims(env)
        self._revisions = Revisions(env)
        self._ready = ReadyTimes(env.clock, self.time.age_s)
        #: (key, name) of a pod that its node removed → the name of the node, and until when to wait for it.
        self._left: dict[tuple[str, str], tuple[str, float]] = {}
        self._sets.cache.on_change(self._set_changed)
        self._pods.on_change(self._pod_changed)
        self._nodes.on_change(self._node_changed)

    def keys(self) -> Iterable[str]:
        return self._sets.all_keys()

    def on_lead(self) -> None:
        self._control.expectations.clear()
        self._left.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _set_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if new is not None:
            self.enqueue(queue_key(new))
        elif old is not None:
            self._control.expectations.forget(queue_key(old))

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        pod = new if new is not None else old
        owner = controller_of(pod.metadata) if pod is not None else None
        if pod is None:
            return
        if owner is None:
            self._sets.wake_adopters(old, new, self.enqueue)
        elif is_a(owner, StatefulSet):
            key = f"{pod.metadata.namespace}/{owner.name}"
            if new is None and self.is_working and pod.spec.nodeName and not pod.metadata.HasField("deletionTimestamp"):
                until_s = self.env.clock.monotonic() + _LEAVING_S
                self._left[key, pod.metadata.name] = (pod.spec.nodeName, until_s)
            self._ready.note(old, new)
            self._control.note(key, pod.metadata.name, new)
            self.enqueue(key, _GATHER_S)

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if old is None or new is None or node_serves(old) != node_serves(new):
            for key in self._sets.all_keys():
                self.enqueue(key, _GATHER_S)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    def _node_is_up(self, name: str) -> bool:
        node = self._nodes.get(name)
        return node is not None and node_is_ready(node)

    async def reconcile(self, key: str) -> float | None:
        stateful_set = self._sets.get(key)
        if stateful_set is None:
            return None
        seen = self._control.expectations.wait_s(key) is None
        pods = await self._control.claim(
            stateful_set,
            self._pods,
            lambda pod: ordinal_of(stateful_set, pod.metadata.name) is not None,
            adopts_finished=True,
        )
        step_for = partial(decide, stateful_set, pods=pods, node_is_up=self._node_is_up, ready_for_s=self._ready.for_s)
        if stateful_set.metadata.HasField("deletionTimestamp"):
            await self._report(
                stateful_set, step_for(stateful_set.status.currentRevision, stateful_set.status.updateRevision)
            )
            return None
        update = await self._revisions.newest(stateful_set)
        known = {revision.name: revision for revision in (*self._revisions.of(stateful_set), update)}
        running = stateful_set.status.currentRevision
        if running and running not in known:
            # The cache of a new leader may not be filled yet. Without this revision, all pods below the
            # partition would be recreated.
            found = await self._revisions.read(stateful_set, running)
            known |= {} if found is None else {running: found}
        current = known.get(running, update)
        step = step_for(current.name, update.name)
        failure: Exception | None = None
        if seen:
            await self._claims.give(stateful_set, pods)
            await self._control.delete(key, stateful_set, step.delete)
            failure = await self._create(key, stateful_set, step, known, pods)
        await self._report(stateful_set, step)
        live = {current.name, update.name, *(pod.metadata.labels.get(HASH_LABEL, "") for pod in pods)}
        await self._revisions.trim(stateful_set, live, stateful_set.spec.revisionHistoryLimit)
        if failure is not None:
            raise failure  # retried with back-off
        waits = [s for s in (step.recheck_s, self._control.expectations.wait_s(key)) if s is not None]
        return min(waits) if waits else None

    async def _report(self, stateful_set: StatefulSet, step: SetStep) -> None:
        if not same(step.status, stateful_set.status):
            stateful_set.status.CopyFrom(step.status)
            await self._sets.write_status(stateful_set)

    async def _create(
        self, key: str, stateful_set: StatefulSet, step: SetStep, known: dict[str, Revision], pods: Sequence[Pod]
    ) -> Exception | None:
        made: list[Pod] = []
        try:
            waiting = await self._claims.make(stateful_set, [ordinal for ordinal, _ in step.create], pods)
        except FencedError:
            raise
        except ApiError as error:
            return error
        if waiting:
            step.recheck_s = min(step.recheck_s or _CLAIM_GOES_S, _CLAIM_GOES_S)
        for ordinal, revision in step.create:
            if ordinal in waiting:
                continue
            left_s = self._leaving_s(key, f"{stateful_set.metadata.name}-{ordinal}")
            if left_s > 0:
                step.recheck_s = left_s if step.recheck_s is None else min(step.recheck_s, left_s)
                continue
            template = known[revision].template() or stateful_set.spec.template
            made.append(new_pod(stateful_set, template, revision, ordinal))
        return await self._control.create(key, stateful_set, made)

    def _leaving_s(self, key: str, name: str) -> float:
        """Seconds to wait for the node that removed this pod by itself."""
        node_name, until_s = self._left.get((key, name), ("", 0.0))
        node = self._nodes.get(node_name)
        left_s = until_s - self.env.clock.monotonic()
        if left_s > 0 and node is not None and node_serves(node) and not node.spec.unschedulable:
            return left_s
        self._left.pop((key, name), None)
        return 0.0
