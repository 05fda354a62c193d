"""Compute how many pods of a PodDisruptionBudget may be disrupted now. All functions are pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from controlplane.api.rules.policy import set_disruption_allowed
from controlplane.controllers.cluster_time import Age, ages_at
from controlplane.controllers.workloads.rollout_decide import resolve_count
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus

__all__ = ["count", "counts_replicas", "fail"]

#: If an evicted pod still exists after this time, it was not deleted and counts as healthy again.
_DELETION_S: Final = 120


def counts_replicas(spec: PodDisruptionBudgetSpec) -> bool:
    """Whether the budget depends on the number of pods that their controllers want."""
    return spec.HasField("maxUnavailable") or (spec.HasField("minAvailable") and spec.minAvailable.type == 1)


def count(
    budget: PodDisruptionBudget, pods: Sequence[Pod], replicas: int, now_s: int, age_s: Age | None = None
) -> float | None:
    """Update the status of the budget. ``replicas`` is the number of pods that should exist, if the budget depends on
    it. ``age_s`` tells the age of a stored timestamp, by default from ``now_s``.

    Returns:
        Seconds until the oldest eviction in progress counts as failed, or None if there is none.
    """
    age_s = age_s or ages_at(now_s)
    spec, status = budget.spec, PodDisruptionBudgetStatus()
    if spec.HasField("maxUnavailable"):
        expected = replicas
        desired = max(0, expected - resolve_count(spec.maxUnavailable, expected, round_up=True))
    elif spec.HasField("minAvailable"):
        expected = replicas if counts_replicas(spec) else len(pods)
        desired = resolve_count(spec.minAvailable, expected, round_up=True)
    else:
        expected = desired = 0
    healthy = 0
    for pod in pods:
        if pod.metadata.HasField("deletionTimestamp"):
            continue
        name = pod.metadata.name
        if name in budget.status.disruptedPods:
            since = budget.status.disruptedPods[name]
            if age_s(since.seconds) < _DELETION_S:
                status.disruptedPods[name].CopyFrom(since)
                continue
        healthy += pod_is_ready(pod)
    status.conditions.extend(budget.status.conditions)
    status.expectedPods, status.desiredHealthy, status.currentHealthy = expected, desired, healthy
    status.disruptionsAllowed = max(0, healthy - desired) if expected > 0 else 0
    status.observedGeneration = budget.metadata.generation
    set_disruption_allowed(status, budget.metadata.generation, now_s)
    budget.status.CopyFrom(status)
    return min((_DELETION_S - age_s(since.seconds) for since in status.disruptedPods.values()), default=None)


def fail(budget: PodDisruptionBudget, why: str, now_s: int) -> None:
    """Allow no disruptions, because the expected number of pods is unknown."""
    status = budget.status
    status.disruptionsAllowed = 0
    for name in ("currentHealthy", "desiredHealthy", "expectedPods"):  # required fields, even if they are 0
        setattr(status, name, getattr(status, name))
    status.observedGeneration = budget.metadata.generation
    set_disruption_allowed(status, budget.metadata.generation, now_s, failure=why)
