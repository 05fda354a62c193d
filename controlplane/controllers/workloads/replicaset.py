"""The ReplicaSet controller. It keeps the number of pods that each ReplicaSet wants; ``replicaset_decide`` and
``lost_pods_decide`` make the decisions."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.gathering import Gathering, delay_for_size_s, keeps_spec
from controlplane.controllers.indexes import BY_NAMESPACE, BY_NODE
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workloads.lost_pods_decide import LostPodsPlan, decide_lost_pods
from controlplane.controllers.workloads.pod_control import PodControl, random_suffix
from controlplane.controllers.workloads.readiness import ReadyTimes
from controlplane.controllers.workloads.replicaset_decide import (
    Replicated,
    decide_scale,
    decide_status,
    is_active,
    new_pod,
    pod_name,
)
from controlplane.kube.encoding.presence import same
from controlplane.kube.kinds import info_of
from controlplane.kube.labels import compile_selector
from controlplane.kube.objects import node_serves, pod_is_ready, queue_key, split_key
from controlplane.kube.pod_mobility import LOST, lost_mark
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["ReplicaSetController"]

log = logging.getLogger("quarterdeck.replicaset")


class ReplicaSetController(Controller):
    name = "replicaset"
    workers = 16
    #: The kind of object that this controller manages.
    kind: type[Any] = ReplicaSet

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._sets: Any = env.caches.of(info_of(self.kind).as_type)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self._control = PodControl(env)
        self._expectations = self._control.expectations
        self._ready = ReadyTimes(env.clock, self.time.age_s)
        self._gathering = Gathering(env.clock)
        #: The uids of the pods that are marked as lost.
        self._lost: set[str] = set()
        self._sets.on_change(self._set_changed)
        self._pods.on_change(self._pod_changed)
        self._nodes.on_change(self._node_changed)

    def keys(self) -> Iterable[str]:
        return [queue_key(rs) for rs in self._sets.list()]

    def on_lead(self) -> None:
        self._expectations.clear()
        self._gathering.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _set_changed(self, old: Any, new: Any) -> None:
        if new is None and old is not None:
            self._expectations.forget(queue_key(old))
        if new is None:
            return
        if keeps_spec(old, new):
            self._gather(queue_key(new))
        else:
            self.enqueue(queue_key(new))

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if self._lost and new is not None and (old is None or node_serves(old) != node_serves(new)):
            for pod in self._pods.by_index(BY_NODE, new.metadata.name):
                if pod.metadata.uid in self._lost:
                    self._enqueue_owner(pod)

    def _enqueue_owner(self, pod: Pod) -> None:
        if (owner := controller_of(pod.metadata)) is not None and is_a(owner, self.kind):
            self.enqueue(f"{pod.metadata.namespace}/{owner.name}")

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if old is not None:
            self._lost.discard(old.metadata.uid)
        if new is not None and lost_mark(new) is not None:
            self._lost.add(new.metadata.uid)
            self._enqueue_owner(new)
        before = None if old is None else controller_of(old.metadata)
        after = None if new is None else controller_of(new.metadata)
        if after is None or is_a(after, self.kind):
            self._ready.note(old, new)
        elif before == after:
            return  # a pod of another kind of controller
        else:
            self._ready.note(old, None)
        stays = before is not None and before == after
        for pod, owner in ((None if stays else old, before), (new, after)):
            if pod is None:
                continue
            if owner is None:
                self._wake_adopters(pod)
            elif is_a(owner, self.kind):
                self._owned_pod_changed(f"{pod.metadata.namespace}/{owner.name}", pod.metadata.name, old, new)

    def _owned_pod_changed(self, key: str, name: str, old: Pod | None, new: Pod | None) -> None:
        """Reconcile at once if pods may have to be created or deleted. If only the status changes, wait for more
        changes, but only briefly if a pod is no longer ready: a rollout must not count it as available."""
        waited = self._expectations.pending(key)
        self._control.note(key, name, new)
        lost = old is not None and (new is None or not is_active(new)) and is_active(old)
        if (waited or lost) and not self._expectations.pending(key):
            self.enqueue(key)
        elif old is not None and new is not None and pod_is_ready(old) and not pod_is_ready(new):
            self.enqueue(key, delay_for_size_s(self._sizes(key)[0]))
        else:
            self._gather(key)

    def _gather(self, key: str) -> None:
        if self.is_working and not self._gathering.is_waiting(key):
            self.enqueue(key, self._gathering.plan(key, *self._sizes(key)))

    def _sizes(self, key: str) -> tuple[int, int]:
        """The approximate numbers of a set's pods and of its ready pods."""
        rs = self._find(key)
        return (max(rs.spec.replicas, rs.status.replicas), rs.status.readyReplicas) if rs is not None else (0, 0)

    def _wake_adopters(self, pod: Pod) -> None:
        for rs in self._sets.by_index(BY_NAMESPACE, pod.metadata.namespace):
            if compile_selector(rs.spec.selector)(pod.metadata.labels):
                self.enqueue(queue_key(rs))

    def _node_serves(self, name: str) -> bool:
        node = self._nodes.get(name)
        return node is not None and node_serves(node)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    def _find(self, key: str) -> Replicated | None:
        """The cached object, which must not be modified."""
        namespace, name = split_key(key)
        found: ReplicaSet | None = self._sets.get(name, namespace)
        return found

    async def reconcile(self, key: str) -> float | None:
        self._gathering.begin(key)
        rs = self._find(key)
        if rs is None:
            self._expectations.forget(key)
            return None
        seen = self._expectations.wait_s(key) is None
        owned = await self._control.claim(rs, self._pods)
        lost = self._decide_lost(rs, owned)
        owned = list(lost.counted)
        failure: ApiError | None = None
        acted = False
        may_act = seen and not rs.metadata.HasField("deletionTimestamp")
        if may_act and lost.delete:
            acted = True
            failure = await self._delete(key, rs, lost.delete)
        elif may_act:
            around = self._control.surroundings(rs.metadata.namespace, self._pods, self._nodes)
            scale = await run_cooperatively(
                decide_scale(rs, owned, self._node_serves, self._ready.for_s, around), self.env.clock
            )
            acted = bool(scale.create or scale.delete)
            if scale.create:
                pods = [new_pod(rs, self._new_name(rs)) for _ in range(scale.create)]
                failure = await self._control.create(key, rs, pods)
            elif scale.delete:
                failure = await self._delete(key, rs, scale.delete)
            await asyncio.gather(*map(self._remove_mark, lost.returned))
        why = "" if failure is None else str(failure)
        counting = decide_status(rs, owned, self._ready.for_s, why, self.env.clock.wall_ms() // 1000)
        plan = await run_cooperatively(counting, self.env.clock)
        # After creating or deleting pods, the cache is behind. The events of those pods will update the status.
        stale = acted and failure is None and rs.status.observedGeneration == rs.metadata.generation
        if not stale and not same(plan.status, rs.status):
            await self._write_status(rs, plan.status)
        if failure is not None:
            raise failure  # retried with back-off
        waits = [s for s in (plan.recheck_s, lost.recheck_s, self._expectations.wait_s(key)) if s is not None]
        return min(waits) if waits else None

    def _decide_lost(self, rs: Replicated, pods: Sequence[Pod]) -> LostPodsPlan:
        if not self._lost or self._lost.isdisjoint(pod.metadata.uid for pod in pods):
            return LostPodsPlan(pods)
        return decide_lost_pods(rs, pods, self._node_serves, self._ready.for_s, self.time.age_s)

    async def _remove_mark(self, pod: Pod) -> None:
        changed = Pod()
        changed.CopyFrom(pod)
        del changed.status.conditions[:]
        changed.status.conditions.extend(one for one in pod.status.conditions if one.type != LOST)
        with suppress(ConflictError, NotFoundError):  # that change of the pod causes another reconcile
            await self.env.client.update_status(changed)

    async def _delete(self, key: str, rs: Replicated, pods: Sequence[Pod]) -> ApiError | None:
        """Delete pods, and return the first error for the condition ReplicaFailure."""
        try:
            await self._control.delete(key, rs, pods)
        except FencedError:
            raise
        except ApiError as error:
            return error
        return None

    async def _write_status(self, rs: Any, status: Any) -> None:
        changed = ReplicaSet()
        changed.CopyFrom(rs)
        changed.status.CopyFrom(status)
        try:
            await self.env.client.update_status(changed)
        except NotFoundError:
            log.debug("ReplicaSet was deleted before its status was written key=%s", queue_key(rs))

    def _new_name(self, rs: Replicated) -> str:
        return pod_name(rs, random_suffix(self.env.rand.token(5)))
