"""Validation of PodDisruptionBudgets, and the disruptions that evictions take from them. This module does no I/O and
reads no clock.

Before an eviction deletes a pod, it writes the disruption into the budget's status. This write compares the version
that was read, so two evictions cannot both take the last disruption. When the controller counts again, it does not
count the pods that the status lists as disrupted until it sees their deletion.
"""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.rules.meta import int_or_percent, validate_label_selector
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.labels import selector_matches_labels
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget, PodDisruptionBudgetStatus

__all__ = [
    "guards",
    "is_free",
    "may_go_unready",
    "set_disruption_allowed",
    "take_disruption",
    "validate_disruption_budget",
]

#: Maximum number of evicted pods in a budget's status that still exist.
DISRUPTED_PODS_MAX: Final = 2_000
_CONDITION: Final = "DisruptionAllowed"


def validate_disruption_budget(budget: PodDisruptionBudget, faults: FieldErrors) -> None:
    spec = budget.spec
    if spec.HasField("minAvailable") and spec.HasField("maxUnavailable"):
        faults.invalid("spec", "(both)", "minAvailable and maxUnavailable cannot be both set")
    for name in ("minAvailable", "maxUnavailable"):
        if spec.HasField(name):
            bound: Any = getattr(spec, name)
            if int_or_percent(bound, f"spec.{name}", faults) > 100 and bound.type == 1:
                faults.invalid(f"spec.{name}", bound.strVal, "must not be greater than 100%")
    if spec.unhealthyPodEvictionPolicy:
        allowed = ("AlwaysAllow", "IfHealthyBudget")
        faults.one_of("spec.unhealthyPodEvictionPolicy", spec.unhealthyPodEvictionPolicy, allowed)
    validate_label_selector(spec.selector, "spec.selector", faults)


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
        raise _refused(f"The disruption budget {name} is still being processed by the server.")
    failed = next((one for one in status.conditions if one.type == _CONDITION and one.reason == "SyncFailed"), None)
    if failed is not None:
        raise _refused(
            f"The disruption budget {name} does not allow evicting pods currently because it failed sync: "
            f"{failed.message}"
        )
    if status.disruptionsAllowed <= 0:
        raise _refused(
            f"The disruption budget {name} needs {status.desiredHealthy} healthy pods and has "
            f"{status.currentHealthy} currently"
        )
    if len(status.disruptedPods) >= DISRUPTED_PODS_MAX:
        text = "DisruptedPods map too big - too many evictions not confirmed by PDB controller"
        text = f'poddisruptionbudgets.policy "{name}" is forbidden: {text}'
        raise ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
    status.disruptionsAllowed -= 1
    status.disruptedPods[pod].seconds = now_s
    set_disruption_allowed(status, budget.metadata.generation, now_s)


def _refused(why: str) -> ApiError:
    return ApiError(
        Code.RESOURCE_EXHAUSTED,
        "Cannot evict pod as it would violate the pod's disruption budget.",
        reason="TooManyRequests",
        causes=[FieldCause("", why, "DisruptionBudget")],
    )


def set_disruption_allowed(
    status: PodDisruptionBudgetStatus, generation: int, now_s: int, *, failure: str = ""
) -> None:
    """Set the condition DisruptionAllowed. ``failure`` tells why the controller could not compute the budget."""
    said = next((one for one in status.conditions if one.type == _CONDITION), None)
    if said is None:
        said = status.conditions.add(type=_CONDITION)
    allowed = "True" if status.disruptionsAllowed > 0 else "False"
    if said.status != allowed:
        said.lastTransitionTime.seconds = now_s
    said.status, said.message, said.observedGeneration = allowed, failure, generation
    said.reason = "SyncFailed" if failure else "SufficientPods" if allowed == "True" else "InsufficientPods"
