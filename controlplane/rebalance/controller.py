"""The rebalancer. It moves the pods of Deployments, on request and in the automatic mode.

Invariant: a move never lowers the number of ready pods, and deletes no pod of another workload. The rebalancer only
*adds* one pod to a ReplicaSet, with the annotations of ``kube.pod_moves``. The ReplicaSet controller tolerates that pod
until it is available, and then deletes the old one. To cancel a move, the rebalancer removes the annotations, and the
ReplicaSet controller deletes a pod that is not ready. ``spec.replicas`` never changes, so autoscalers are not affected.

All state is in the objects, so the next leader continues a move.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_CONTROLLER
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.pod_control import PodControl, random_suffix
from controlplane.controllers.workloads.replicaset_decide import is_active, new_pod, pod_name
from controlplane.kube.objects import node_serves, pod_is_finished, pod_is_ready, queue_key, split_key
from controlplane.kube.pod_moves import (
    ENABLED,
    MOVES_TO,
    REBALANCE,
    RECORD,
    REPLACES,
    SETTINGS_NAMESPACE,
    WITH_EMPTY_DIRS,
)
from controlplane.kube.pod_states import unready_containers
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.rebalance.plan import Move, Workload, plan_moves
from controlplane.rebalance.record import MoveRecord
from controlplane.scheduler.snapshot import Snapshot

__all__ = ["Rebalancer"]

log = logging.getLogger("quarterdeck.rebalance")

#: The key of the periodic search in the automatic mode. All other keys are those of ReplicaSets.
_SEARCH: Final = "*"
#: The least interval of that search, and its growth with each ReplicaSet that it examines.
_SEARCH_S: Final = 10.0
_SEARCH_S_PER_SET: Final = 0.1
#: The automatic mode uses a node when it has been ready and uncordoned for this time.
_SETTLE_S: Final = 30.0
#: The number of ReplicaSets with a move in progress.
_MOVES_MAX: Final = 5
_LOOK_S: Final = 1.0
#: A move fails after this many restarts of the new pod's containers, or after the Deployment's progress deadline.
_RESTARTS_MAX: Final = 2
_DEADLINE_S_MAX: Final = 1_800


class Rebalancer(Controller):
    """``snapshot`` returns the scheduler's view of the nodes."""

    name = "rebalancer"

    def __init__(self, env: Environment, snapshot: Callable[[], Snapshot]) -> None:
        super().__init__(env)
        self._snapshot = snapshot
        self._sets = env.caches.of(ReplicaSet)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self._deployments = env.caches.of(Deployment)
        self._namespaces = env.caches.of(Namespace)
        self._budgets = WorkloadObjects(env, PodDisruptionBudget, lambda _budget: None)
        self._control = PodControl(env)
        #: The uid of each pod with the annotations of a move -> the key of its ReplicaSet.
        self._moving: dict[str, str] = {}
        #: The ReplicaSets whose new pod may not be in the cache yet.
        self._beginning: set[str] = set()
        self._open_since_s: dict[str, float] = {}
        self._sets.on_change(self._set_changed)
        self._pods.on_change(self._pod_changed)
        self._nodes.on_change(self._node_changed)
        self._namespaces.on_change(self._namespace_changed)

    def keys(self) -> Iterable[str]:
        requested = (queue_key(one) for one in self._sets.list() if REBALANCE in one.metadata.annotations)
        return [*self._moving.values(), *requested, *([_SEARCH] if self._automatic_mode() else [])]

    def on_lead(self) -> None:
        self._control.expectations.clear()
        self._beginning.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _set_changed(self, old: ReplicaSet | None, new: ReplicaSet | None) -> None:
        for one in (old, new):
            if one is not None and REBALANCE in one.metadata.annotations:
                self.enqueue(queue_key(one))

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if old is not None and self._moving and (key := self._moving.pop(old.metadata.uid, None)):
            self.enqueue(key)
        if new is not None and REPLACES in new.metadata.annotations:
            owner = controller_of(new.metadata)
            if owner is not None and is_a(owner, ReplicaSet):
                key = f"{new.metadata.namespace}/{owner.name}"
                self._control.note(key, new.metadata.name, new)
                if not new.metadata.HasField("deletionTimestamp"):
                    self._moving[new.metadata.uid] = key
                self.enqueue(key)

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if new is not None and node_serves(new) and not new.spec.unschedulable:
            self._open_since_s.setdefault(new.metadata.name, self.env.clock.monotonic())
        elif (node := new or old) is not None:
            self._open_since_s.pop(node.metadata.name, None)

    def _namespace_changed(self, old: Namespace | None, new: Namespace | None) -> None:
        if new is not None and new.metadata.name == SETTINGS_NAMESPACE and REBALANCE in new.metadata.annotations:
            self.enqueue(_SEARCH)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        if key == _SEARCH:
            return self._search()
        namespace, name = split_key(key)
        replica_set = self._sets.get(name, namespace)
        if replica_set is not None and (wait_s := self._control.expectations.wait_s(key)) is not None:
            return wait_s
        self._beginning.discard(key)
        if replica_set is None:
            self._control.expectations.forget(key)
            return None
        pods = self._pods.by_index(BY_CONTROLLER, replica_set.metadata.uid)
        mode = _mode_of(replica_set.metadata.annotations) or self._automatic_mode()
        workload = self._workload(replica_set, pods) if mode else None
        if (new := next((pod for pod in pods if pod.metadata.uid in self._moving), None)) is not None:
            await self._follow(replica_set, pods, new, workload)
            return _LOOK_S
        if len(self._moving) + len(self._beginning) >= _MOVES_MAX:
            return _LOOK_S if REBALANCE in replica_set.metadata.annotations else None
        if workload is not None and (move := self._next_move(workload, mode)) is not None:
            await self._begin(replica_set, move)
            return _LOOK_S
        if REBALANCE in replica_set.metadata.annotations:
            await self._annotate(replica_set, {REBALANCE: None, RECORD: None})
        return None

    def _automatic_mode(self) -> str:
        settings = self._namespaces.get(SETTINGS_NAMESPACE)
        return _mode_of(settings.metadata.annotations) if settings is not None else ""

    def _search(self) -> float | None:
        if not self._automatic_mode():
            return None
        keys = [queue_key(one) for one in self._sets.list() if one.spec.replicas > 1]
        for number, key in enumerate(keys):
            self.enqueue(key, number * _SEARCH_S_PER_SET)
        return max(_SEARCH_S, len(keys) * _SEARCH_S_PER_SET)

    def _workload(self, replica_set: ReplicaSet, pods: Sequence[Pod]) -> Workload | None:
        """None if no Deployment owns the ReplicaSet."""
        namespace, owner = replica_set.metadata.namespace, controller_of(replica_set.metadata)
        deployment = self._deployments.get(owner.name, namespace) if owner is not None else None
        if owner is None or deployment is None or deployment.metadata.uid != owner.uid:
            return None
        others = [one for one in self._sets.by_index(BY_CONTROLLER, owner.uid) if one is not replica_set]
        budgets = (self._budgets.read(one) for one in self._budgets.cache.list() if one.metadata.namespace == namespace)
        return Workload(deployment, replica_set, others, pods, [one for one in budgets if one is not None])

    def _next_move(self, workload: Workload, mode: str) -> Move | None:
        replica_set, avoided = workload.replica_set, []
        if not MoveRecord.of(replica_set).allows_move(replica_set.spec.replicas, self._now_s()):
            return None
        if REBALANCE not in replica_set.metadata.annotations:
            settled_s = self.env.clock.monotonic() - _SETTLE_S
            avoided = [name for name, since_s in self._open_since_s.items() if since_s > settled_s]
        steps = plan_moves(workload, self._snapshot(), deletes_empty_dirs=mode == WITH_EMPTY_DIRS, avoided=avoided)
        return step if isinstance(step := next(steps, None), Move) else None

    async def _begin(self, replica_set: ReplicaSet, move: Move) -> None:
        """Count the move first. That write also fails if the ReplicaSet has changed since the plan."""
        key, record = queue_key(replica_set), MoveRecord.of(replica_set).with_move(self._now_s())
        replica_set = await self._annotate(replica_set, {RECORD: record.encode()})
        pod = new_pod(replica_set, pod_name(replica_set, random_suffix(self.env.rand.token(5))))
        pod.metadata.annotations.update({REPLACES: move.pod.metadata.name, MOVES_TO: move.node})
        self._beginning.add(key)
        error = await self._control.create(key, replica_set, [pod])
        if error is not None and not error.unknown_outcome:
            await self._fail(replica_set, f"the new pod was refused: {error}")
            return
        what = f"Moving pod {move.pod.metadata.name} from {move.pod.spec.nodeName} to {move.node}"
        log.info("event=move_begun pod=%s new=%s node=%s", queue_key(move.pod), pod.metadata.name, move.node)
        self.env.events.event(replica_set, "Normal", "Rebalancing", f"{what}, as {pod.metadata.name}")

    async def _follow(self, replica_set: ReplicaSet, pods: Sequence[Pod], new: Pod, workload: Workload | None) -> None:
        """End a move that is done, has failed or is no longer wanted. ``workload`` is None in the last case."""
        meta, active = new.metadata, {pod.metadata.name for pod in pods if is_active(pod)}
        is_additional = meta.annotations[REPLACES] in active and len(active) > replica_set.spec.replicas
        if pod_is_finished(new):
            await self._fail(replica_set, f"pod {meta.name} has ended: {new.status.message or new.status.phase}")
            with suppress(NotFoundError):
                await self.env.client.delete(Pod, meta.name, namespace=meta.namespace, uid=meta.uid)
            return
        if pod_is_ready(new):
            if is_additional:
                return  # the ReplicaSet controller waits for minReadySeconds, and deletes the old pod
            if (record := MoveRecord.of(replica_set)).failures:
                await self._annotate(replica_set, {RECORD: record.with_success().encode()})
        elif is_additional and workload is not None and not workload.why_not_now:
            if not (why := self._why_failed(new, workload.deployment)):
                return
            await self._fail(replica_set, f"pod {meta.name} {why}")
        patch = {"metadata": {"uid": meta.uid, "annotations": {REPLACES: None, MOVES_TO: None}}}
        with suppress(NotFoundError):
            await self.env.client.patch(Pod, meta.name, patch, namespace=meta.namespace)

    def _why_failed(self, new: Pod, deployment: Deployment) -> str:
        """Why a new pod that is not ready is given up, or an empty string."""
        target = new.metadata.annotations.get(MOVES_TO, "")
        if target not in self._open_since_s:
            return f"cannot use node {target}, which is cordoned or not ready"
        for condition in new.status.conditions:
            if condition.type == "PodScheduled" and condition.reason == "Unschedulable":
                return f"no longer fits node {target}"
        containers = (*new.status.initContainerStatuses, *new.status.containerStatuses)
        troubles = unready_containers(new)
        deadline_s = min(deployment.spec.progressDeadlineSeconds or _DEADLINE_S_MAX, _DEADLINE_S_MAX)
        if sum(one.restartCount for one in containers) >= _RESTARTS_MAX:
            return "; ".join((f"crashes on {target}", *troubles))
        if self.time.age_s(new.metadata.creationTimestamp.seconds) > deadline_s:
            return "; ".join((f"is not ready on {target} after {deadline_s} s", *troubles))
        return ""

    async def _fail(self, replica_set: ReplicaSet, why: str) -> None:
        """Record a failure, which pauses the automatic mode for this ReplicaSet and ends a request."""
        record = MoveRecord.of(replica_set).with_failure(why, self._now_s())
        await self._annotate(replica_set, {REBALANCE: None, RECORD: record.encode()})
        log.warning("event=move_failed replicaset=%s reason=%r", queue_key(replica_set), why)
        self.env.events.event(replica_set, "Warning", "RebalanceFailed", f"The old pod stays: {why}")

    async def _annotate(self, replica_set: ReplicaSet, values: Mapping[str, str | None]) -> ReplicaSet:
        """Raises ConflictError if the ReplicaSet has changed."""
        meta = replica_set.metadata
        patch = {"metadata": {"resourceVersion": meta.resourceVersion, "annotations": values}}
        return await self.env.client.patch(ReplicaSet, meta.name, patch, namespace=meta.namespace)

    def _now_s(self) -> int:
        return self.env.clock.wall_ms() // 1000


def _mode_of(annotations: Mapping[str, str]) -> str:
    mode = annotations.get(REBALANCE, "")
    return mode if mode in (ENABLED, WITH_EMPTY_DIRS) else ""
