"""The disruption controller. It maintains the status of PodDisruptionBudgets, which decides whether an eviction is
allowed.

``disruption_decide`` computes the status, and ``api.rules.policy`` updates it for an eviction.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from controlplane.client.interface import ApiError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_LABEL, label_key
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.disruption_decide import count, counts_replicas, fail
from controlplane.controllers.workloads.scales import CurrentScale, NotScalableError, Scales
from controlplane.kube.labels import Predicate, compile_selector
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import OwnerReference
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["DisruptionController"]

#: Delay before a reconcile, so that pods that change together are counted together.
_GATHER_S: Final = 0.02
#: How often a budget reads the scales of its pods' controllers again. They can change while no pod changes.
_RESYNC_S: Final = 30.0


class DisruptionController(Controller):
    name = "disruption"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._budgets = WorkloadObjects(env, PodDisruptionBudget, lambda _budget: None)
        self._pods = env.caches.of(Pod)
        self._scales = Scales(env)
        #: Namespace → budget → predicate of its selector. It is empty without budgets, so that
        #: events of pods then cost nothing.
        self._selected: defaultdict[str, dict[str, Predicate]] = defaultdict(dict)
        self._budgets.cache.on_change(self._budget_changed)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return self._budgets.all_keys()

    def _budget_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if new is None:
            if old is not None:
                left = self._selected[old.metadata.namespace]
                left.pop(old.metadata.name, None)
                if not left:
                    del self._selected[old.metadata.namespace]
            return
        if old is None or old.metadata.generation != new.metadata.generation:
            budget = self._budgets.read(new)
            selects = _nobody if budget is None else _selector_of(budget)
            self._selected[new.metadata.namespace][new.metadata.name] = selects
        self.enqueue(queue_key(new))

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if not self._selected:
            return
        for pod in (old, new):
            if pod is not None:
                for name, selects in self._selected.get(pod.metadata.namespace, {}).items():
                    if selects(pod.metadata.labels):
                        self.enqueue(f"{pod.metadata.namespace}/{name}", _GATHER_S)

    async def reconcile(self, key: str) -> float | None:
        budget = self._budgets.get(key)
        if budget is None or budget.metadata.HasField("deletionTimestamp"):
            return None
        namespace, _ = split_key(key)
        selects = _selector_of(budget)
        labelled = (
            self._pods.by_index(BY_LABEL, label_key(namespace, name, value))
            for name, value in budget.spec.selector.matchLabels.items()
        )
        candidates = min(labelled, key=len) if budget.spec.selector.matchLabels else self._pods.list()
        pods = [pod for pod in candidates if pod.metadata.namespace == namespace and selects(pod.metadata.labels)]
        if not pods:
            self.env.events.event(budget, "Normal", "NoPods", "No matching pods found")
        before = budget.status.SerializeToString(deterministic=True)
        now_s, recheck_s = self.env.clock.wall_ms() // 1000, None
        try:
            replicas = await self._replicas(budget, pods) if counts_replicas(budget.spec) else 0
            recheck_s = count(budget, pods, replicas, now_s, self.time.age_s)
        except (NotScalableError, ApiError) as error:
            said = f"Failed to calculate the number of expected pods: {error}"
            self.env.events.event(budget, "Warning", "CalculateExpectedPodCountFailed", said)
            fail(budget, str(error), now_s)
        if counts_replicas(budget.spec) and any(controller_of(pod.metadata) for pod in pods):
            recheck_s = min(recheck_s or _RESYNC_S, _RESYNC_S)
        if budget.status.SerializeToString(deterministic=True) != before:
            await self._budgets.write_status(budget)
        return recheck_s

    async def _replicas(self, budget: PodDisruptionBudget, pods: Sequence[Pod]) -> int:
        """The total number of pods that the controllers of these pods want."""
        wanted: dict[str, int] = {}
        unmanaged = []
        for pod in pods:
            owner = controller_of(pod.metadata)
            if owner is None:
                unmanaged.append(pod.metadata.name)
            elif owner.uid not in wanted:
                scale = await self._scale(owner, pod)
                wanted[owner.uid] = 0  # the number of a Deployment already includes its older ReplicaSets
                wanted[scale.metadata.uid] = scale.replicas
        if unmanaged:
            said = (
                "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a result, the status of the "
                "PDB cannot be calculated correctly, which may result in undefined behavior. To account for these pods "
                'please set ".spec.minAvailable" field of the PDB to an integer value.'
            )
            self.env.events.event(budget, "Warning", "UnmanagedPods", said)
        return sum(wanted.values())

    async def _scale(self, owner: OwnerReference, pod: Pod) -> CurrentScale:
        """The scale of a pod's controller, or that of the Deployment above it. Raises NotScalableError and ApiError."""
        scale = await self._scale_of(owner, pod.metadata.namespace)
        if scale is None:
            raise NotScalableError(f'found no controllers for pod "{pod.metadata.name}"')
        above = controller_of(scale.metadata)
        if above is not None and is_a(owner, ReplicaSet) and is_a(above, Deployment):
            return await self._scale_of(above, pod.metadata.namespace) or scale
        return scale

    async def _scale_of(self, owner: OwnerReference, namespace: str) -> CurrentScale | None:
        scale = await self._scales.read(namespace, owner.apiVersion, owner.kind, owner.name)
        return scale if scale is not None and scale.metadata.uid == owner.uid else None


def _nobody(_labels: Any) -> bool:
    return False


def _selector_of(budget: PodDisruptionBudget) -> Predicate:
    """The predicate of the budget's selector. A missing selector matches no pod; an empty one matches all pods."""
    return compile_selector(budget.spec.selector) if budget.spec.HasField("selector") else _nobody
