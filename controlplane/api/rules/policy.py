"""Validation of PodDisruptionBudgets, and the disruptions that evictions take from them. This module does no I/O and
reads no clock.

Before an eviction deletes a pod, it writes the disruption into the budget's status. This write compares the version
that was read, so two evictions cannot both take the last disruption. When the controller counts again, it does not
count the pods that the status lists as disrupted until it sees their deletion.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.rules.workloads import validate_count, validate_not_negative
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, ErrorSubject, FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.validation import validate_conditions, validate_label_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget, PodDisruptionBudgetStatus

__all__ = [
    "guards",
    "is_free",
    "may_go_unready",
    "set_disruption_allowed",
    "take_disruption",
    "validate_disruption_budget",
    "validate_disruption_budget_status",
]

#: Maximum number of evicted pods in a budget's status that still exist.
DISRUPTED_PODS_MAX: Final = 2_000
_CONDITION: Final = "DisruptionAllowed"
_CAUSE: Final = "DisruptionBudget"


def validate_disruption_budget(budget: PodDisruptionBudget, faults: FieldErrors) -> None:
    spec = budget.spec
    if spec.HasField("minAvailable") and spec.HasField("maxUnavailable"):
        faults.invalid("spec", "(both)", "minAvailable and maxUnavailable cannot be both set")
    if spec.HasField("minAvailable"):
        validate_count(spec.minAvailable, "spec.minAvailable", faults)
    validate_label_selector(spec.selector, "spec.selector", faults)
    if spec.HasField("maxUnavailable"):
        validate_count(spec.maxUnavailable, "spec.maxUnavailable", faults)
    if spec.HasField("unhealthyPodEvictionPolicy"):
        allowed = ("AlwaysAllow", "IfHealthyBudget")
        faults.one_of("spec.unhealthyPodEvictionPolicy", spec.unhealthyPodEvictionPolicy, allowed)


def validate_disruption_budget_status(budget: PodDisruptionBudget, faults: FieldErrors) -> None:
    counts = ("disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods")
    validate_not_negative(budget.status, "status", counts, faults)
    validate_conditions(budget.status.conditions, "status.conditions", faults)


def guards(budget: PodDisruptionBudget, pod: Pod) -> bool:
    """Whether the budget applies to a pod. An empty selector matches all pods, and a missing one matches none."""
    return budget.spec.HasField("selector") and selector_matches_labels(budget.spec.selector, pod.metadata.labels)


def is_free(pod: Pod) -> bool:
    """Whether no budget counts the pod, because it does not run yet or no longer runs."""
    return pod.metadata.HasField("deletionTimestamp") or pod.status.phase in ("Pending", "Succeeded", "Failed")


def may_go_unready(budget: PodDisruptionBudget) -> bool:
    """Whether a pod that is not ready may be evicted without taking a disruption."""
    status = budget.status
    if budget.spec.unhealthyPodEvictionPolicy == "AlwaysAllow":
        return True
    return status.currentHealthy >= status.desiredHealthy > 0


def take_disruption(budget: PodDisruptionBudget, pod: str, now_s: int) -> None:
    """Take one disruption for a pod from the budget's status.

    Raises:
        ApiError: TooManyRequests: no disruption is allowed now. Forbidden: too many evictions are in progress.
    """
    status, name = budget.status, budget.metadata.name
    if status.observedGeneration < budget.metadata.generation:
        raise _refused(f"The disruption budget {name} is still being processed by the server.", retry_after_s=10)
    if len(status.disruptedPods) > DISRUPTED_PODS_MAX:
        why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller"
        raise ApiError(
            Code.PERMISSION_DENIED,
            f'poddisruptionbudget.policy "{name}" is forbidden: {why}',
            reason="Forbidden",
            subject=ErrorSubject("poddisruptionbudget", name, "policy"),
            causes=[FieldCause("", f"The disruption budget {name} has too many pending evictions", _CAUSE)],
        )
    if status.disruptionsAllowed <= 0:
        raise _refused(f"The disruption budget {name} {_why_exhausted(status)}")
    status.disruptionsAllowed -= 1
    status.disruptedPods[pod].seconds = now_s
    if not status.disruptionsAllowed:
        set_disruption_allowed(status, status.observedGeneration, now_s)


def _why_exhausted(status: PodDisruptionBudgetStatus) -> str:
    refusal = "does not allow evicting pods currently"
    why = next((c for c in status.conditions if c.type == _CONDITION and c.status == "False" and c.message), None)
    if why is not None and why.reason == "SyncFailed":
        return f"{refusal} because it failed sync: {why.message}"
    if status.currentHealthy <= status.desiredHealthy:
        return f"needs {status.desiredHealthy} healthy pods and has {status.currentHealthy} currently"
    return refusal if why is None else f"{refusal} ({why.reason}): {why.message}"


def _refused(why: str, retry_after_s: int = 0) -> ApiError:
    return ApiError(
        Code.RESOURCE_EXHAUSTED,
        "Cannot evict pod as it would violate the pod's disruption budget.",
        reason="TooManyRequests",
        causes=[FieldCause("", why, _CAUSE)],
        retry_after_s=retry_after_s,
    )


def set_disruption_allowed(
    status: PodDisruptionBudgetStatus, generation: int, now_s: int, *, failure: str = ""
) -> None:
    """Set the condition DisruptionAllowed. ``failure`` tells why the controller could not compute the budget."""
    said = next((one for one in status.conditions if one.type == _CONDITION), None)
    if said is None:
        said = status.conditions.add(type=_CONDITION)
    allowed = "True" if status.disruptionsAllowed > 0 else "False"
    if said.status != allowed or not said.lastTransitionTime.seconds:
        said.lastTransitionTime.seconds = now_s
    said.status, said.message, said.observedGeneration = allowed, failure, generation
    said.reason = "SyncFailed" if failure else "SufficientPods" if allowed == "True" else "InsufficientPods"
