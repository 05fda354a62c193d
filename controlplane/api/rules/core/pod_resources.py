"""Defaults and validation of the requests, limits and device claims of containers and pods, and the QoS class."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from controlplane.api.rules.core.quantities import (
    check_container_resource,
    check_resource,
    may_overcommit,
    round_up,
    validate_amount,
)
from controlplane.kube.field_errors import FieldErrors, once_per_value
from controlplane.kube.names import check_name_label, check_name_subdomain
from controlplane.kube.objects import containers_of
from controlplane.kube.pod_amounts import amounts, is_of_pods, of_containers, written
from controlplane.kube.quantity import QuantityError, canonical, to_nano, to_whole
from controlplane.pb.k8s.core_v1_pb2 import PodResourceClaim, PodSpec, ResourceClaim, ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "fill_pod_resources", "fill_requests", "qos_class", "round_up_resources", "validate_claim_references",
    "validate_container_resources", "validate_overhead", "validate_pod_claims", "validate_pod_resources",
]  # fmt: skip

_HUGE_PAGES: Final = "hugepages-"
_COMPUTE: Final = ("cpu", "memory")
_NANO: Final = 10**9


# -- defaults ---------------------------------------------------------------------------------------------------------


def round_up_resources(resources: ResourceRequirements) -> None:
    round_up(resources.limits)
    round_up(resources.requests)


def fill_requests(spec: PodSpec) -> None:
    """Set the missing requests of containers to their limits."""
    for container in containers_of(spec):
        limits, requests = container.resources.limits, container.resources.requests
        for name in limits:
            if name not in requests:
                requests[name].CopyFrom(limits[name])


def fill_pod_resources(spec: PodSpec) -> None:
    """Complete the pod-level resources of a pod that has some.

    A missing request is the total of the containers, or else the pod's limit. A missing limit is the total of the
    containers if all have one, and for huge pages if any has one.
    """
    limits, requests = spec.resources.limits, spec.resources.requests
    if not limits and not requests:
        return
    total_limits = of_containers(spec, "limits")
    for name, amount in total_limits.items():
        if name.startswith(_HUGE_PAGES) and name not in limits and name not in requests:
            limits[name].string = _total_text(spec, "limits", name, amount)
    for name, amount in of_containers(spec, "requests").items():
        if name in _COMPUTE and name not in requests:
            requests[name].string = _total_text(spec, "requests", name, amount)
    for name in filter(is_of_pods, limits):
        if name not in requests:
            requests[name].CopyFrom(limits[name])
    unlimited = {name for name in requests if is_of_pods(name) and name not in limits and name in total_limits}
    for container in containers_of(spec):
        unlimited &= set(container.resources.limits)
    requested = amounts(requests)
    for name in () if spec.ephemeralContainers else unlimited:
        is_larger = requested[name] > total_limits[name]
        limits[name].string = (
            requests[name].string if is_larger else _total_text(spec, "limits", name, total_limits[name])
        )


def _total_text(spec: PodSpec, part: str, name: str, nano: int) -> str:
    """Format a total of containers. It has a binary suffix only if the first term has one."""
    if name in _COMPUTE:
        terms = (getattr(container.resources, part) for container in (*spec.containers, *spec.initContainers))
        if not next(one[name].string for one in terms if name in one).endswith("i"):
            return canonical(f"{nano}n")
    return written(name, nano)


def qos_class(spec: PodSpec) -> str:
    """The QoS class of a pod: Guaranteed, Burstable or BestEffort. It depends on the pod-level resources for CPU and
    memory, or else on those of the containers."""
    whole = spec.resources
    is_whole = any(map(is_of_pods, (*whole.requests, *whole.limits)))
    classes = set()
    for resources in [whole] if is_whole else [container.resources for container in containers_of(spec)]:
        requests, limits = amounts(resources.requests), amounts(resources.limits)
        for name in _COMPUTE:
            if requests.get(name, 0) != limits.get(name, 0):
                return "Burstable"
            classes.add("Guaranteed" if limits.get(name) else "BestEffort")
    return "Burstable" if len(classes) > 1 else next(iter(classes), "BestEffort")


# -- validation -------------------------------------------------------------------------------------------------------


@once_per_value
def validate_container_resources(resources: ResourceRequirements, path: str, faults: FieldErrors) -> None:
    """Validate the requests and limits of a container."""
    _validate_amounts(resources, _validate_container_name, path, faults)


def validate_overhead(overhead: Mapping[str, Quantity], path: str, faults: FieldErrors) -> None:
    """Validate the overhead of a pod or RuntimeClass. Kubernetes reports its errors below ``limits``."""
    validate_container_resources(ResourceRequirements(limits=overhead), path, faults)


def validate_pod_resources(spec: PodSpec, path: str, faults: FieldErrors) -> None:
    """Validate pod-level requests and limits, also against those of the containers."""
    resources = spec.resources
    if spec.os.name == "windows":
        faults.forbidden(path, "may not be set for a windows pod")
        return
    if resources.claims:
        faults.forbidden(f"{path}.claims", "only containers may have claims")
        validate_claim_references(resources.claims, {one.name for one in spec.resourceClaims}, f"{path}.claims", faults)
    _validate_amounts(resources, _validate_pod_name, path, faults)
    limits = amounts(resources.limits)
    huge_pages = {name: limit for name, limit in limits.items() if name.startswith(_HUGE_PAGES)}
    for part, own in (("requests", amounts(resources.requests)), ("limits", huge_pages)):
        for name, total in of_containers(spec, part).items():
            if total > own.get(name, total):
                least = f"must be greater than or equal to aggregate container {part} of {written(name, total)}"
                faults.invalid(f"{path}.{part}[{name}]", getattr(resources, part)[name].string, least)
    for index, container in enumerate(spec.containers):
        for name, limit in amounts(container.resources.limits).items():
            if limit > limits.get(name, limit):
                most = f"must be less than or equal to pod limits of {resources.limits[name].string}"
                at = f"{path}.containers[{index}][{name}].limits"
                faults.invalid(at, container.resources.limits[name].string, most)


def _validate_amounts(
    resources: ResourceRequirements,
    validate_name: Callable[[str, str, FieldErrors], None],
    path: str,
    faults: FieldErrors,
) -> None:
    limits, requests = amounts(resources.limits), amounts(resources.requests)
    for part, found in (("limits", limits), ("requests", requests)):
        for name, quantity in getattr(resources, part).items():
            at = f"{path}.{part}[{name}]"
            validate_name(name, at, faults)
            validate_amount(name, quantity, at, faults)
            if name.startswith(_HUGE_PAGES) and not _is_whole_pages(name.removeprefix(_HUGE_PAGES), found[name]):
                faults.invalid(at, quantity.string, f"must be a multiple of the page size in {name}")
    for name, request in requests.items():
        if name not in limits:
            if not may_overcommit(name):
                faults.required(f"{path}.limits", f"{name} cannot be overcommitted, so it needs a limit")
        elif request > limits[name] or (request < limits[name] and not may_overcommit(name)):
            relation = "less than or equal" if may_overcommit(name) else "equal"
            why = f"must be {relation} to {name} limit of {resources.limits[name].string}"
            faults.invalid(f"{path}.requests", resources.requests[name].string, why)
    names = {*limits, *requests}
    if names.isdisjoint(_COMPUTE) and any(name.startswith(_HUGE_PAGES) for name in names):
        faults.forbidden(path, "HugePages require cpu or memory")


def _is_whole_pages(page_size: str, nano: int) -> bool:
    try:
        page = to_nano(page_size)
    except QuantityError:
        return False
    return page > 0 and not page % _NANO and not -(-nano // _NANO) % to_whole(page_size)


def _validate_container_name(name: str, path: str, faults: FieldErrors) -> None:
    faults.check(path, name, check_container_resource(name))


def _validate_pod_name(name: str, path: str, faults: FieldErrors) -> None:
    if problem := check_resource(name):
        faults.invalid(path, name, problem)
    elif not is_of_pods(name):
        faults.unsupported(path, name, ("cpu", _HUGE_PAGES, "memory"))


# -- claims of devices ------------------------------------------------------------------------------------------------


def validate_pod_claims(claims: Iterable[PodResourceClaim], path: str, faults: FieldErrors) -> None:
    """Validate ``resourceClaims`` of a pod."""
    names: set[str] = set()
    for index, claim in enumerate(claims):
        at = f"{path}[{index}]"
        if not claim.name:
            faults.required(f"{at}.name")
        elif claim.name in names:
            faults.duplicate(f"{at}.name", claim.name)
        else:
            faults.check(f"{at}.name", claim.name, check_name_label(claim.name))
        names.add(claim.name)
        sources = [(field.name, value) for field, value in claim.ListFields() if field.name != "name"]
        if len(sources) != 1:
            faults.invalid(at, claim.name, "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`")
        for field, value in sources:
            faults.check(f"{at}.{field}", value, check_name_subdomain(value))


def validate_claim_references(
    claims: Iterable[ResourceClaim], declared: Collection[str], path: str, faults: FieldErrors
) -> None:
    """Validate the claims of a container. It uses either a whole claim of the pod, or some of its requests."""
    used: dict[str, set[str]] = {}
    for index, claim in enumerate(claims):
        at = f"{path}[{index}]"
        if not claim.name:
            faults.required(at)
            continue
        requests = used.setdefault(claim.name, set())
        if claim.request and "" not in requests:
            faults.check(f"{at}.request", claim.request, check_name_label(claim.request))
        if requests and (not claim.request or "" in requests or claim.request in requests):
            faults.duplicate(at, f"{claim.name}/{claim.request}".removesuffix("/"))
        requests.add(claim.request)
        if claim.name not in declared:
            faults.not_found(at, claim.name)
