"""Validate LimitRanges, and apply their defaults and limits to the pods of their namespace. This module does no I/O and
reads no clock."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.pod_amounts import Amounts, amounts, of_pod, written
from controlplane.pb.k8s.core_v1_pb2 import LimitRange, LimitRangeItem, Pod
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["complete_pod", "default_limit_range", "problems", "validate_limit_range"]

_NOTE: Final = "kubernetes.io/limit-ranger"


def default_limit_range(limits: LimitRange) -> None:
    """Fill in the defaults for containers. The default limit is the maximum. The default request is the default limit,
    or else the minimum."""
    for item in limits.spec.limits:
        if item.type == "Container":
            for source, target in ((item.max, item.default), (item.default, item.defaultRequest)):
                _fill(target, source)
            _fill(item.defaultRequest, item.min)


def _fill(target: Any, source: Mapping[str, Quantity]) -> list[str]:
    added = sorted(name for name in source if name not in target)
    for name in added:
        target[name].CopyFrom(source[name])
    return added


def validate_limit_range(limits: LimitRange, faults: FieldErrors) -> None:
    """Check that the minimum, the defaults and the maximum are in ascending order."""
    for index, item in enumerate(limits.spec.limits):
        at = f"spec.limits[{index}]"
        if not item.type:
            faults.required(f"{at}.type")
        if item.type == "Pod":
            for field in ("default", "defaultRequest"):
                if getattr(item, field):
                    faults.forbidden(f"{at}.{field}", "may not be specified when `type` is 'Pod'")
        ordered = ("min", "defaultRequest", "default", "max")
        said = {field: amounts(getattr(item, field)) for field in ordered}
        for place, low in enumerate(ordered):
            for high in ordered[place + 1 :]:
                for name in said[low].keys() & said[high].keys():
                    if said[low][name] > said[high][name]:
                        shown = getattr(item, low)[name].string
                        why = f"{low} value {shown} is greater than {high} value {getattr(item, high)[name].string}"
                        faults.invalid(f"{at}.{low}[{name}]", shown, why)
        for name, ratio in amounts(item.maxLimitRequestRatio).items():
            if ratio < 10**9:
                shown = item.maxLimitRequestRatio[name].string
                faults.invalid(f"{at}.maxLimitRequestRatio[{name}]", shown, f"ratio {shown} is less than 1")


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
    as plain values."""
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
