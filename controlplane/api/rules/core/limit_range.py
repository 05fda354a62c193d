"""Validate LimitRanges, and apply their defaults and limits to the pods of their namespace. This module does no I/O and
reads no clock."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from fractions import Fraction
from typing import Any, Final

from controlplane.api.rules.core.quantities import check_container_resource, check_resource, may_overcommit, round_up
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key
from controlplane.kube.pod_amounts import Amounts, amounts, of_pod, written
from controlplane.pb.k8s.core_v1_pb2 import LimitRange, LimitRangeItem, Pod
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["complete_pod", "default_limit_range", "problems", "validate_limit_range"]

_NOTE: Final = "kubernetes.io/limit-ranger"
_LISTS: Final = ("max", "min", "default", "defaultRequest", "maxLimitRequestRatio")
#: Two fields of which the first may not exceed the second, and the one of them that gets the error.
_ORDER: Final = (
    ("min", "max", "min"),
    ("min", "defaultRequest", "defaultRequest"),
    ("min", "default", "default"),
    ("defaultRequest", "default", "defaultRequest"),
    ("defaultRequest", "max", "defaultRequest"),
    ("default", "max", "default"),
)


def default_limit_range(limits: LimitRange) -> None:
    """Fill in the defaults for containers. The default limit is the maximum. The default request is the default limit,
    or else the minimum. A LimitRange without a name is named by a UUID."""
    limits.metadata.name = limits.metadata.name or limits.metadata.uid
    for item in limits.spec.limits:
        if item.type == "Container":
            for source, target in ((item.max, item.default), (item.default, item.defaultRequest)):
                _fill(target, source)
            _fill(item.defaultRequest, item.min)
        for field in _LISTS:
            round_up(getattr(item, field))


def _fill(target: Any, source: Mapping[str, Quantity]) -> list[str]:
    added = sorted(name for name in source if name not in target)
    for name in added:
        target[name].CopyFrom(source[name])
    return added


def validate_limit_range(limits: LimitRange, faults: FieldErrors) -> None:
    types: set[str] = set()
    for index, item in enumerate(limits.spec.limits):
        at = f"spec.limits[{index}]"
        is_known = "/" in item.type or item.type in ("Container", "PersistentVolumeClaim", "Pod")
        problem = check_label_key(item.type) if is_known else "must be a standard limit type or fully qualified"
        faults.check(f"{at}.type", item.type, problem)
        faults.unique(f"{at}.type", item.type, types)
        if item.type == "PersistentVolumeClaim":
            has_bound = "storage" in item.min or "storage" in item.max
            faults.present(f"{at}.limits", has_bound, "either min or max must have a value for storage")
        check = check_container_resource if item.type in ("Container", "Pod") else check_resource
        found = {field: amounts(getattr(item, field)) for field in _LISTS}
        for field in ("default", "defaultRequest"):
            if item.type == "Pod" and found[field]:
                faults.forbidden(f"{at}.{field}", "may not be specified when `type` is 'Pod'")
                found[field] = {}
        for field, listed in found.items():
            for name in listed:
                faults.check(f"{at}.{field}[{name}]", name, check(name))
        _validate_order(item, found, at, faults)


def _validate_order(item: LimitRangeItem, found: Mapping[str, Amounts], path: str, faults: FieldErrors) -> None:
    """Check that the minimum, the defaults, the maximum and the ratio of each resource agree."""
    for low, high, blamed in _ORDER:
        for name, amount in found[low].items():
            if amount > found[high].get(name, amount):
                shown = {field: getattr(item, field)[name].string for field in (low, high)}
                why = f"{low} value {shown[low]} is greater than {high} value {shown[high]}"
                faults.invalid(f"{path}.{blamed}[{name}]", shown[blamed], why)
    for name, amount in found["defaultRequest"].items():
        if not may_overcommit(name) and amount != found["default"].get(name, amount):
            why = f"must equal the default limit, because {name} cannot be overcommitted"
            faults.invalid(f"{path}.defaultRequest[{name}]", item.defaultRequest[name].string, why)
    for name, ratio in found["maxLimitRequestRatio"].items():
        at, text = f"{path}.maxLimitRequestRatio[{name}]", item.maxLimitRequestRatio[name].string
        least, most = found["min"].get(name), found["max"].get(name)
        if ratio < 10**9:
            faults.invalid(at, text, f"ratio {text} is less than 1")
        elif least is not None and most is not None and (ratio > Fraction(most, least) * 10**9 if least else most < 0):
            faults.invalid(at, text, f"ratio {text} is greater than max/min")


def complete_pod(pod: Pod, ranges: Iterable[LimitRange]) -> None:
    """Fill in the missing requests and limits of the containers. If a container has a limit but no request, the request
    is set to that limit."""
    notes = []
    for limits in ranges:
        for item in limits.spec.limits:
            if item.type != "Container":
                continue
            for word, containers in (("container", pod.spec.containers), ("init container", pod.spec.initContainers)):
                for container in containers:
                    resources = container.resources
                    _fill(resources.requests, resources.limits)
                    for part, default in (("request", item.defaultRequest), ("limit", item.default)):
                        if added := _fill(resources.requests if part == "request" else resources.limits, default):
                            notes.append(f"{', '.join(added)} {part} for {word} {container.name}")
    if notes:
        pod.metadata.annotations[_NOTE] = f"LimitRanger plugin set: {'; '.join(notes)}"


def problems(kind: str, obj: Any, ranges: Iterable[LimitRange]) -> list[str]:
    """Explain why the limits do not allow a new Pod or PersistentVolumeClaim, worded as in Kubernetes. A claim is given
    as its requested amounts."""
    return [said for limits in ranges for item in limits.spec.limits for said in _of_item(kind, obj, item)]


def _of_item(kind: str, obj: Any, item: LimitRangeItem) -> Iterator[str]:
    if kind == "PersistentVolumeClaim":
        if item.type == kind:
            yield from _exceeded(item, obj, {}, with_limits=False)
    elif item.type == "Container":
        for container in (*obj.spec.containers, *obj.spec.initContainers):
            yield from _exceeded(item, amounts(container.resources.requests), amounts(container.resources.limits))
    elif item.type == "Pod":
        held = (of_pod(obj.spec, part, overhead=False) for part in ("requests", "limits"))
        yield from _exceeded(item, *held)


def _exceeded(item: LimitRangeItem, requests: Amounts, limits: Amounts, *, with_limits: bool = True) -> Iterator[str]:
    for name, least in sorted(amounts(item.min).items()):
        said = f"minimum {name} usage per {item.type} is {item.min[name].string}"
        if name not in requests:
            yield f"{said}.  No request is specified"
        elif requests[name] < least:
            yield f"{said}, but request is {_shown(name, requests)}"
        elif limits.get(name, least) < least:
            yield f"{said}, but limit is {_shown(name, limits)}"
    for name, most in sorted(amounts(item.max).items()):
        said = f"maximum {name} usage per {item.type} is {item.max[name].string}"
        if with_limits and name not in limits:
            yield f"{said}.  No limit is specified"
        elif limits.get(name, 0) > most:
            yield f"{said}, but limit is {_shown(name, limits)}"
        elif requests.get(name, 0) > most:
            yield f"{said}, but request is {_shown(name, requests)}"
    for name, ratio in sorted(amounts(item.maxLimitRequestRatio).items()):
        said = f"{name} max limit to request ratio per {item.type} is {item.maxLimitRequestRatio[name].string}"
        if not requests.get(name):
            yield f"{said}, but no request is specified or request is 0"
        elif not limits.get(name):
            yield f"{said}, but no limit is specified or limit is 0"
        elif limits[name] * 10**9 > ratio * requests[name]:
            yield f"{said}, but provided ratio is {limits[name] / requests[name]:f}"


def _shown(name: str, held: Amounts) -> str:
    return written(name, held[name])
