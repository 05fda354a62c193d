"""Validate ResourceQuotas, and compute how much of them objects use. This module does no I/O and reads no clock."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from controlplane.api.rules.core.pod_defaults import qos_class
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.pod_amounts import Amounts, amounts, counted_spec, of_pod, written
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Pod, ResourceQuota, ScopedResourceSelectorRequirement

__all__ = [
    "counted_resource",
    "refusal",
    "set_used",
    "usage",
    "validate_resource_quota",
    "validate_resource_quota_update",
]

_ONE: Final = 10**9
#: Resource names that count objects. They are older than the form ``count/…``.
_OLD_COUNTS: Final = frozenset(
    {
        "configmaps", "persistentvolumeclaims", "pods", "replicationcontrollers", "resourcequotas", "secrets",
        "services",
    }
)  # fmt: skip
_PLAIN: Final = ("cpu", "memory", "ephemeral-storage")
_SCOPES: Final = (
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
)
#: If a quota limits one of these resources, each container must have a request or limit for it.
_MUST_BE_SAID: Final = ("cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory")


def validate_resource_quota(quota: ResourceQuota, faults: FieldErrors) -> None:
    for name, quantity in quota.spec.hard.items():
        try:
            if to_nano(quantity.string) < 0:
                faults.invalid(f"spec.hard[{name}]", quantity.string, "must be greater than or equal to 0")
        except QuantityError as error:
            faults.invalid(f"spec.hard[{name}]", quantity.string, str(error))
    for index, scope in enumerate(quota.spec.scopes):
        faults.one_of(f"spec.scopes[{index}]", scope, _SCOPES)
    for index, said in enumerate(quota.spec.scopeSelector.matchExpressions):
        at = f"spec.scopeSelector.matchExpressions[{index}]"
        faults.one_of(f"{at}.scopeName", said.scopeName, _SCOPES)
        faults.one_of(f"{at}.operator", said.operator, ("DoesNotExist", "Exists", "In", "NotIn"))
        if said.operator in ("In", "NotIn") and not said.values:
            faults.required(f"{at}.values", "must be at least one value when `operator` is 'In' or 'NotIn'")


def validate_resource_quota_update(new: ResourceQuota, old: ResourceQuota, faults: FieldErrors) -> None:
    """The scopes are immutable."""
    if sorted(new.spec.scopes) != sorted(old.spec.scopes):
        faults.invalid("spec.scopes", "(changed)", "field is immutable")


def counted_resource(name: str) -> str:
    """The resource whose objects a name in ``hard`` applies to, such as ``deployments.apps``."""
    if name.startswith("count/"):
        return name.removeprefix("count/")
    if name.startswith("services."):
        return "services"
    if name == "requests.storage":
        return "persistentvolumeclaims"
    return name if name in _OLD_COUNTS else "pods"


def usage(quota: ResourceQuota, resource: str, obj: Any) -> Amounts:
    """How much of the quota an object uses. ``obj`` is the object's message, or plain values for a claim."""
    hard = [name for name in quota.spec.hard if counted_resource(name) == resource]
    if not hard:
        return {}
    if resource != "pods":
        if quota.spec.scopes or quota.spec.scopeSelector.matchExpressions:
            return {}  # scopes apply only to pods
        return {name: amount for name in hard if (amount := _of_object(name, obj))}
    if not _in_scope(quota, obj):
        return {}
    taken: Amounts = {"count/pods": _ONE}
    if obj.status.phase not in ("Succeeded", "Failed"):
        spec = counted_spec(obj)
        requests = of_pod(spec, "requests")
        taken["pods"] = _ONE
        taken |= {name: amount for name, amount in requests.items() if name in _PLAIN}
        taken |= {f"requests.{name}": amount for name, amount in requests.items()}
        taken |= {f"limits.{name}": amount for name, amount in of_pod(spec, "limits").items()}
    return {name: taken.get(name, 0) for name in hard}


def _of_object(name: str, obj: Any) -> int:
    if name == "services.nodeports":
        if obj.spec.type not in ("NodePort", "LoadBalancer"):
            return 0
        unasked = obj.spec.HasField("allocateLoadBalancerNodePorts") and not obj.spec.allocateLoadBalancerNodePorts
        ports: int = len([port for port in obj.spec.ports if port.nodePort or not unasked])
        return _ONE * ports
    if name == "services.loadbalancers":
        return _ONE if obj.spec.type == "LoadBalancer" else 0
    if name == "requests.storage":
        try:
            return to_nano(str(obj["spec"]["resources"]["requests"]["storage"]))
        except (KeyError, TypeError, QuantityError):
            return 0
    return _ONE


def _in_scope(quota: ResourceQuota, pod: Pod) -> bool:
    said = [ScopedResourceSelectorRequirement(scopeName=scope, operator="Exists") for scope in quota.spec.scopes]
    return all(_holds(one, pod) for one in (*said, *quota.spec.scopeSelector.matchExpressions))


def _holds(said: ScopedResourceSelectorRequirement, pod: Pod) -> bool:
    match said.scopeName:
        case "Terminating" | "NotTerminating":
            return pod.spec.HasField("activeDeadlineSeconds") == (said.scopeName == "Terminating")
        case "BestEffort" | "NotBestEffort":
            return (qos_class(pod.spec) == "BestEffort") == (said.scopeName == "BestEffort")
        case "PriorityClass":
            name = pod.spec.priorityClassName
            has = {"Exists": bool(name), "DoesNotExist": not name, "In": name in said.values}
            return has.get(said.operator, name not in said.values)
    affinity = pod.spec.affinity
    terms = [
        term
        for part in (affinity.podAffinity, affinity.podAntiAffinity)
        for term in (
            *part.requiredDuringSchedulingIgnoredDuringExecution,
            *(one.podAffinityTerm for one in part.preferredDuringSchedulingIgnoredDuringExecution),
        )
    ]
    return any(term.namespaces or term.HasField("namespaceSelector") for term in terms)


def refusal(quota: ResourceQuota, resource: str, obj: Any, taken: Amounts) -> str:
    """Explain why the quota does not allow an object that uses ``taken``, worded as in Kubernetes. Empty if the quota
    allows it."""
    name = quota.metadata.name
    if resource == "pods" and (missing := _unsaid(obj, taken)):
        return f"failed quota: {name}: must specify {missing}"
    unknown = sorted(one for one in taken if one not in quota.status.hard or one not in quota.status.used)
    if unknown:
        return f"status unknown for quota: {name}, resources: {','.join(unknown)}"
    hard, used = amounts(quota.status.hard), amounts(quota.status.used)
    over = sorted(one for one, amount in taken.items() if amount and used[one] + amount > hard[one])
    if not over:
        return ""
    requested, before, most = (
        ",".join(f"{one}={written(one, held[one])}" for one in over) for held in (taken, used, hard)
    )
    return f"exceeded quota: {name}, requested: {requested}, used: {before}, limited: {most}"


def _unsaid(pod: Pod, taken: Amounts) -> str:
    said = []
    for name in _MUST_BE_SAID:
        if name not in taken:
            continue
        part = "limits" if name.startswith("limits.") else "requests"
        resource = name.rpartition(".")[2]
        if resource in getattr(pod.spec.resources, part):
            continue
        containers = (*pod.spec.containers, *pod.spec.initContainers)
        lacking = sorted({one.name for one in containers if resource not in getattr(one.resources, part)})
        if lacking:
            said.append(f"{name} for: {','.join(lacking)}")
    return "; ".join(said)


def set_used(quota: ResourceQuota, taken: Iterable[Amounts], *, anew: bool = False) -> None:
    """Add amounts to the used ones in the status. With ``anew``, compute the status again from ``spec.hard`` and these
    amounts."""
    status = quota.status
    if anew:
        status.Clear()
        for name, quantity in quota.spec.hard.items():
            status.hard[name].CopyFrom(quantity)
    used = dict.fromkeys(quota.spec.hard, 0) if anew else amounts(status.used)
    for one in taken:
        for name, amount in one.items():
            used[name] = used.get(name, 0) + amount
    for name, amount in used.items():
        status.used[name].string = written(name, amount)
