"""The Deployment controller. It rolls out ReplicaSets; ``deployment_decide``, ``rollout_decide`` and
``deployment_status_decide`` make the decisions.

Between reconciles it remembers only when each rollout last made progress, measured by the monotonic clock of this
process. A new manager continues from the ``lastUpdateTime`` of the condition Progressing.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from controlplane.client.interface import AlreadyExistsError, ApiError, FencedError, UnreadableError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_CONTROLLER, BY_NAMESPACE, ORPHANS
from controlplane.controllers.ownership import controller_of, controller_reference, is_a
from controlplane.controllers.workloads.deployment_decide import (
    REVISION,
    CreateReplicaSet,
    DeleteReplicaSet,
    DeploymentStep,
    UpdateReplicaSet,
    decide,
    find_new,
)
from controlplane.controllers.workloads.deployment_status_decide import condition_of, deadline_s, decide_status
from controlplane.controllers.workloads.pod_control import may_adopt
from controlplane.kube.encoding.presence import same
from controlplane.kube.labels import compile_selector
from controlplane.kube.objects import pod_is_finished, queue_key, split_key
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, DeploymentStatus, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["DeploymentController"]

log = logging.getLogger("quarterdeck.deployment")


class DeploymentController(Controller):
    name = "deployment"
    workers = 8

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._deployments = env.caches.of(Deployment)
        self._sets = env.caches.of(ReplicaSet)
        self._pods = env.caches.of(Pod)
        self._progress_at: dict[str, float] = {}
        self._deployments.on_change(self._deployment_changed)
        self._sets.on_change(self._set_changed)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return [queue_key(d) for d in self._deployments.list()]

    def on_lead(self) -> None:
        self._progress_at.clear()

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _deployment_changed(self, old: Deployment | None, new: Deployment | None) -> None:
        if new is not None:
            self.enqueue(queue_key(new))
        elif old is not None:
            self._progress_at.pop(old.metadata.uid, None)

    def _set_changed(self, old: ReplicaSet | None, new: ReplicaSet | None) -> None:
        for rs in (old, new):
            if rs is None:
                continue
            owner = controller_of(rs.metadata)
            if owner is not None and is_a(owner, Deployment):
                self.enqueue(f"{rs.metadata.namespace}/{owner.name}")
            elif owner is None:
                for deployment in self._deployments.by_index(BY_NAMESPACE, rs.metadata.namespace):
                    if compile_selector(deployment.spec.selector)(rs.metadata.labels):
                        self.enqueue(queue_key(deployment))

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        """Reconcile a Deployment with the strategy Recreate when a pod ends, because it waits for the last old pod.
        Other strategies do not depend on pods."""
        if old is None or (new is not None and not pod_is_finished(new)):
            return
        owner = controller_of(old.metadata)
        if owner is None or not is_a(owner, ReplicaSet):
            return
        rs = self._sets.get(owner.name, old.metadata.namespace)
        parent = controller_of(rs.metadata) if rs is not None else None
        if parent is None or not is_a(parent, Deployment):
            return
        deployment = self._deployments.get(parent.name, old.metadata.namespace)
        if deployment is not None and deployment.spec.strategy.type == "Recreate":
            self.enqueue(queue_key(deployment))

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        deployment = self._deployments.get(name, namespace)
        if deployment is None:
            return None
        sets = self._sets.by_index(BY_CONTROLLER, deployment.metadata.uid)
        if not deployment.metadata.HasField("deletionTimestamp") and await self._claim(deployment, sets):
            return None  # the updated ReplicaSets cause new events
        rollout = decide(deployment, sets, old_pods_exist=self._old_pods_exist(deployment, sets))
        created = failure = ""
        for intent in rollout.intents:
            if isinstance(intent, CreateReplicaSet):
                created, failure = await self._create(deployment, intent.replica_set)
                if not created and not failure:
                    return None  # the name is taken; the next reconcile chooses another
            else:
                await self._carry_out(deployment, intent)
        deployment = await self._mark_revision(deployment, rollout)
        return await self._report(deployment, rollout, created, failure)

    def _old_pods_exist(self, deployment: Deployment, sets: Iterable[ReplicaSet]) -> bool:
        if deployment.spec.strategy.type != "Recreate":
            return False
        new = find_new(deployment, list(sets))
        return any(
            not pod_is_finished(pod)
            for rs in sets
            if rs is not new
            for pod in self._pods.by_index(BY_CONTROLLER, rs.metadata.uid)
        )

    async def _claim(self, deployment: Deployment, sets: Iterable[ReplicaSet]) -> bool:
        """Adopt orphaned ReplicaSets that the selector matches, and release owned ones that it does not match. Returns
        whether anything changed."""
        matches = compile_selector(deployment.spec.selector)
        release = [rs for rs in sets if not matches(rs.metadata.labels)]
        adopt = [
            rs
            for rs in self._sets.by_index(ORPHANS, deployment.metadata.namespace)
            if matches(rs.metadata.labels) and not rs.metadata.HasField("deletionTimestamp")
        ]
        if adopt and not await may_adopt(self.env, deployment):
            adopt = []
        for rs in adopt:
            changed = ReplicaSet()
            changed.CopyFrom(rs)
            changed.metadata.ownerReferences.append(controller_reference(deployment))
            await self.env.client.update(changed)
        for rs in release:
            changed = ReplicaSet()
            changed.CopyFrom(rs)
            kept = [ref for ref in rs.metadata.ownerReferences if ref.uid != deployment.metadata.uid]
            del changed.metadata.ownerReferences[:]
            changed.metadata.ownerReferences.extend(kept)
            await self.env.client.update(changed)
        return bool(adopt or release)

    async def _create(self, deployment: Deployment, rs: ReplicaSet) -> tuple[str, str]:
        """Create the ReplicaSet.

        Returns (name, "") if it exists, ("", reason) if creating it failed, and ("", "") if another object has its
        name.
        """
        name = rs.metadata.name
        try:
            await self.env.client.create(rs)
        except AlreadyExistsError:
            try:
                present = await self.env.client.get(ReplicaSet, name, namespace=rs.metadata.namespace)
            except UnreadableError as error:
                return "", self._report_failure(deployment, name, error)
            owner = controller_of(present.metadata)
            ours = owner is not None and owner.uid == deployment.metadata.uid
            if ours and find_new(deployment, [present]) is not None:
                return name, ""  # an earlier reconcile created it; the cache does not have it yet
            await self._count_collision(deployment)
            return "", ""
        except FencedError:
            raise
        except ApiError as error:
            if error.unknown_outcome:
                raise
            return "", self._report_failure(deployment, name, error)
        self._report_scaling(deployment, name, 0, rs.spec.replicas)
        return name, ""

    def _report_failure(self, deployment: Deployment, name: str, error: ApiError) -> str:
        message = f'Failed to create new replica set "{name}": {error}'
        self.env.events.event(deployment, "Warning", "ReplicaSetCreateError", message)
        return message

    async def _count_collision(self, deployment: Deployment) -> None:
        changed = Deployment()
        changed.CopyFrom(deployment)
        changed.status.collisionCount += 1
        await self.env.client.update_status(changed)

    async def _carry_out(self, deployment: Deployment, intent: UpdateReplicaSet | DeleteReplicaSet) -> None:
        if isinstance(intent, UpdateReplicaSet):
            changed = ReplicaSet()
            changed.CopyFrom(intent.replica_set)
            before = changed.spec.replicas
            changed.spec.replicas = intent.replicas
            changed.spec.minReadySeconds = intent.min_ready_s
            changed.metadata.annotations.update(intent.annotations)
            await self.env.client.update(changed)
            if intent.replicas != before:
                self._report_scaling(deployment, changed.metadata.name, before, intent.replicas)
        else:
            await self.env.client.discard(ReplicaSet, intent.replica_set.metadata, unchanged=True)

    def _report_scaling(self, deployment: Deployment, name: str, before: int, after: int) -> None:
        if before == after:
            return
        direction = "up" if after > before else "down"
        self.env.events.event(
            deployment,
            "Normal",
            "ScalingReplicaSet",
            f"Scaled {direction} replica set {name} from {before} to {after}",
        )

    async def _mark_revision(self, deployment: Deployment, rollout: DeploymentStep) -> Deployment:
        if rollout.new is None and not any(isinstance(i, CreateReplicaSet) for i in rollout.intents):
            return deployment
        revision = str(rollout.revision)
        if deployment.metadata.annotations.get(REVISION) == revision:
            return deployment
        changed = Deployment()
        changed.CopyFrom(deployment)
        changed.metadata.annotations[REVISION] = revision
        # In an ordinary update, a changed annotation would count as a new generation.
        return await self.env.client.update_status(changed)

    async def _report(
        self, deployment: Deployment, rollout: DeploymentStep, created: str, failure: str
    ) -> float | None:
        """Write the status if it changed. Returns the number of seconds until the progress deadline must be checked."""
        now = self.env.clock.monotonic()
        uid = deployment.metadata.uid
        if uid not in self._progress_at:
            self._progress_at[uid] = now - self._stored_progress_age_s(deployment)
        progress_at = self._progress_at[uid]
        status = decide_status(
            deployment,
            rollout.new,
            rollout.old,
            now_s=int(self.time.now_s()),
            progress_age_s=now - progress_at,
            created=created,
            failure=failure,
        )
        if _progressed(deployment.status, status):
            self._progress_at[uid] = progress_at = now
        if not same(status, deployment.status):
            changed = Deployment()
            changed.CopyFrom(deployment)
            changed.status.CopyFrom(status)
            await self.env.client.update_status(changed)
        condition = condition_of(status, "Progressing")
        limit_s = deadline_s(deployment)
        if limit_s is None or condition is None or condition.status == "False" or deployment.spec.paused:
            return 1.0 if failure else None
        if condition.reason == "NewReplicaSetAvailable" or deployment.metadata.HasField("deletionTimestamp"):
            return None
        return max(0.1, progress_at + limit_s - now)

    def _stored_progress_age_s(self, deployment: Deployment) -> float:
        """Seconds since an earlier manager saw progress. Timestamps lack the fraction of their second."""
        condition = condition_of(deployment.status, "Progressing")
        if condition is None or not condition.lastUpdateTime.seconds:
            return 0.0
        return max(0.0, self.time.age_s(condition.lastUpdateTime.seconds) - 1)


def _progressed(before: DeploymentStatus, after: DeploymentStatus) -> bool:
    old, new = condition_of(before, "Progressing"), condition_of(after, "Progressing")
    if new is None or old is None:
        return True
    moved = new.lastUpdateTime != old.lastUpdateTime or new.reason != old.reason
    return moved and new.reason != "ProgressDeadlineExceeded"
