"""How much of a ResourceQuota an object uses. Admission charges these amounts, and a controller counts them again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from controlplane.kube.encoding.messages import as_message
from controlplane.kube.objects import pod_is_finished
from controlplane.kube.pod_amounts import Amounts, amounts, counted_spec, of_pod, written
from controlplane.kube.pod_mobility import is_lost
from controlplane.kube.volumes import attribute_classes, class_of, requested, storage_in
from controlplane.pb.k8s.core_v1_pb2 import (
    PersistentVolumeClaim,
    Pod,
    ResourceQuota,
    ScopedResourceSelectorRequirement,
    Service,
)
from controlplane.pb.k8s.resource_v1_pb2 import ResourceClaim

__all__ = [
    "OBJECT_COUNTS",
    "add_used",
    "counted_form",
    "counted_resource",
    "in_scope",
    "usage_of",
]

_CLAIMS: Final = "persistentvolumeclaims"
#: Names that count the objects of the resource with that name. They are older than the form ``count/RESOURCE``.
OBJECT_COUNTS: Final = frozenset(
    {"configmaps", _CLAIMS, "pods", "replicationcontrollers", "resourcequotas", "secrets", "services"}
)
_DEVICE_CLAIMS: Final = "resourceclaims.resource.k8s.io"
_MESSAGES: Final[dict[str, Any]] = {_CLAIMS: PersistentVolumeClaim, _DEVICE_CLAIMS: ResourceClaim}
_OF_STORAGE_CLASS: Final = ".storageclass.storage.k8s.io/"
_OF_DEVICE_CLASS: Final = ".deviceclass.resource.k8s.io/devices"
#: The number of devices that a request for all devices is charged for. No claim can get more.
_DEVICES_MAX: Final = 32
_ONE: Final = 10**9


def counted_resource(name: str) -> str:
    """The resource whose objects a name in ``hard`` limits, such as ``deployments.apps``. Empty if no object uses
    anything of that name."""
    if name.startswith("count/"):
        return name.removeprefix("count/")
    if name in OBJECT_COUNTS:
        return name
    if name in ("services.loadbalancers", "services.nodeports"):
        return "services"
    if name == "requests.storage" or name.partition(_OF_STORAGE_CLASS)[2] in (_CLAIMS, "requests.storage"):
        return _CLAIMS
    if name.endswith(_OF_DEVICE_CLASS):
        return _DEVICE_CLAIMS
    return "pods" if name.startswith(("requests.", "limits.")) or _has_short_name(name) else ""


def _has_short_name(resource: str) -> bool:
    """Whether a quota may limit the requests of a resource without the prefix ``requests.``."""
    return resource in ("cpu", "memory", "ephemeral-storage") or resource.startswith("hugepages-")


def counted_form(resource: str, obj: Any) -> Any:
    """Convert an object, as the API holds it, to the form that :func:`usage_of` and :func:`in_scope` read."""
    if resource in _MESSAGES:
        with suppress(ValueError):  # an invalid object, which was written directly to the store, only counts as one
            return as_message(obj, _MESSAGES[resource])
    return obj


def usage_of(resource: str, obj: Any, now_s: int = 0) -> Amounts:
    """The amounts that an object uses, by the names that a quota can limit. With ``now_s``, a pod that its node has
    failed to stop in time counts as finished."""
    taken = {f"count/{resource}": _ONE}
    match obj:
        case Pod() if pod_is_finished(obj) or _is_overdue(obj, now_s) or is_lost(obj):
            return taken
        case Pod():
            taken.update(_of_pod(obj))
        case Service():
            taken.update(_of_service(obj))
        case PersistentVolumeClaim():
            taken.update(_of_claim(obj))
        case ResourceClaim():
            taken.update(_of_device_claim(obj))
    if resource in OBJECT_COUNTS:
        taken[resource] = _ONE
    return taken


def _is_overdue(pod: Pod, now_s: int) -> bool:
    meta = pod.metadata
    return (
        meta.HasField("deletionTimestamp") and now_s > meta.deletionTimestamp.seconds + meta.deletionGracePeriodSeconds
    )


def _of_pod(pod: Pod) -> Iterator[tuple[str, int]]:
    spec = counted_spec(pod)
    for name, amount in of_pod(spec, "requests").items():
        yield f"requests.{name}", amount
        if _has_short_name(name):
            yield name, amount
    for name, amount in of_pod(spec, "limits").items():
        yield f"limits.{name}", amount


def _of_service(service: Service) -> Iterator[tuple[str, int]]:
    spec = service.spec
    if spec.type == "LoadBalancer":
        yield "services.loadbalancers", _ONE
    if spec.type in ("NodePort", "LoadBalancer"):
        only_named = spec.HasField("allocateLoadBalancerNodePorts") and not spec.allocateLoadBalancerNodePorts
        yield "services.nodeports", _ONE * sum(1 for port in spec.ports if port.nodePort or not only_named)


def _of_claim(claim: PersistentVolumeClaim) -> Iterator[tuple[str, int]]:
    # After a failed expansion, the request may be less than the driver has allocated.
    size = max(requested(claim), storage_in(claim.status.allocatedResources))
    size += -size % _ONE  # whole bytes
    yield "requests.storage", size
    if name := class_of(claim):
        yield f"{name}{_OF_STORAGE_CLASS}{_CLAIMS}", _ONE
        yield f"{name}{_OF_STORAGE_CLASS}requests.storage", size


def _of_device_claim(claim: ResourceClaim) -> Iterator[tuple[str, int]]:
    total: Counter[str] = Counter()
    for request in claim.spec.devices.requests:
        most: Counter[str] = Counter()  # only one of the alternatives is allocated
        alternatives: Iterable[Any] = request.firstAvailable or [request.exactly]
        for one in alternatives:
            count = _DEVICES_MAX if one.allocationMode == "All" else one.count or 1
            most[one.deviceClassName] = max(most[one.deviceClassName], count)
        total.update(most)
    for name, count in total.items():
        yield f"{name}{_OF_DEVICE_CLASS}", count * _ONE


def in_scope(quota: ResourceQuota, obj: Any) -> bool:
    """Whether an object matches all scopes of a quota. Only pods and claims can match a scope."""
    named = (ScopedResourceSelectorRequirement(scopeName=scope, operator="Exists") for scope in quota.spec.scopes)
    return all(_matches(scope, obj) for scope in (*named, *quota.spec.scopeSelector.matchExpressions))


def _matches(scope: ScopedResourceSelectorRequirement, obj: Any) -> bool:
    match obj, scope.scopeName:
        case PersistentVolumeClaim(), "VolumeAttributesClass":
            return any(_selects(scope, name) for name in attribute_classes(obj) or {""})
        case Pod(), "PriorityClass":
            return _selects(scope, obj.spec.priorityClassName)
        case Pod(), "Terminating" | "NotTerminating":
            return bool(obj.spec.HasField("activeDeadlineSeconds") == (scope.scopeName == "Terminating"))
        case Pod(), "BestEffort" | "NotBestEffort":
            return _is_best_effort(obj) == (scope.scopeName == "BestEffort")
        case Pod(), "CrossNamespacePodAffinity":
            return any(term.namespaces or term.HasField("namespaceSelector") for term in _affinity_terms(obj))
    return False


def _selects(scope: ScopedResourceSelectorRequirement, class_name: str) -> bool:
    if scope.operator in ("Exists", "DoesNotExist"):
        return bool(class_name) == (scope.operator == "Exists")
    return (bool(class_name) and class_name in scope.values) == (scope.operator == "In")


def _is_best_effort(pod: Pod) -> bool:
    totals = [of_pod(pod.spec, part, overhead=False) for part in ("requests", "limits")]
    return not any(total.get(name) for total in totals for name in ("cpu", "memory"))


def _affinity_terms(pod: Pod) -> Iterator[Any]:
    for part in (pod.spec.affinity.podAffinity, pod.spec.affinity.podAntiAffinity):
        yield from part.requiredDuringSchedulingIgnoredDuringExecution
        yield from (one.podAffinityTerm for one in part.preferredDuringSchedulingIgnoredDuringExecution)


def add_used(quota: ResourceQuota, taken: Amounts) -> None:
    """Add amounts to those in ``status.used``."""
    used = amounts(quota.status.used)
    for name, amount in taken.items():
        quota.status.used[name].string = written(name, used.get(name, 0) + amount)
