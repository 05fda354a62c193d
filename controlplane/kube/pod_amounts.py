"""The total requests and limits of a pod, as ResourceQuotas and LimitRanges count them. This module does no I/O and
reads no clock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from controlplane.kube.quantity import QuantityError, canonical, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodSpec, ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["Amounts", "amounts", "counted_spec", "is_of_pods", "may_be_resized", "of_containers", "of_pod", "written"]

#: Amounts by resource, in billionths of its unit.
Amounts = dict[str, int]
_NANO: Final = 10**9


def amounts(quantities: Mapping[str, Quantity]) -> Amounts:
    """Convert quantities to numbers. Invalid quantities, which only stored objects can have, count as zero."""
    found: Amounts = {}
    for name, quantity in quantities.items():
        try:
            found[name] = to_nano(quantity.string)
        except QuantityError:
            found[name] = 0
    return found


def is_of_pods(name: str) -> bool:
    """Whether a pod can have pod-level requests and limits of a resource."""
    return name in ("cpu", "memory") or name.startswith("hugepages-")


def may_be_resized(pod: Pod) -> bool:
    """Whether a pod may have had another size. This quick check is false for most pods."""
    return pod.metadata.generation > 1


def counted_spec(pod: Pod) -> PodSpec:
    """The spec of a pod with the resources that count for its node and its quotas.

    During a resize, each amount is the largest of the desired, the allocated and the actual one. A desired size that
    the node has found infeasible does not count.
    """
    if not may_be_resized(pod):
        return pod.spec
    spec, status = PodSpec(), pod.status
    spec.CopyFrom(pod.spec)
    infeasible = any(
        (one.type, one.reason, one.observedGeneration) == ("PodResizePending", "Infeasible", pod.metadata.generation)
        for one in status.conditions
    )
    reported = {one.name: one for one in (*status.initContainerStatuses, *status.containerStatuses)}
    for container in (*spec.initContainers, *spec.containers):
        if container.name in reported:
            _count_reported(container.resources, reported[container.name], replace=infeasible)
    if spec.HasField("resources"):
        _count_reported(spec.resources, status, replace=infeasible)
    return spec


def _count_reported(resources: ResourceRequirements, status: Any, *, replace: bool) -> None:
    """Raise resources to the amounts in the status of their container or pod. With ``replace``, only the status
    counts."""
    if replace and (status.HasField("resources") or status.allocatedResources):
        resources.Clear()
    for counted, reported in (
        (resources.requests, status.allocatedResources),
        (resources.requests, status.resources.requests),
        (resources.limits, status.resources.limits),
    ):
        before = amounts(counted)
        for name, amount in amounts(reported).items():
            if amount > before.get(name, -1):
                counted[name].CopyFrom(reported[name])


def of_pod(spec: PodSpec, part: str, *, overhead: bool = True) -> Amounts:
    """The ``requests`` or ``limits`` of a pod: the pod-level values, or else the total of its containers. The overhead
    is added unless ``overhead`` is False, as for LimitRanges."""
    total = of_containers(spec, part)
    if spec.HasField("resources"):
        total.update(amounts(getattr(spec.resources, part)))
    for name, amount in amounts(spec.overhead).items() if overhead else ():
        if part == "requests" or name in total:
            total[name] = total.get(name, 0) + amount
    return total


def of_containers(spec: PodSpec, part: str) -> Amounts:
    """The highest total ``requests`` or ``limits`` of the containers at any time. At first, each init container runs
    together with the sidecars before it. Later, all containers and sidecars run together."""
    total: Amounts = {}
    sidecars: Amounts = {}
    peak: Amounts = {}
    for container in spec.containers:
        _add(total, _of(container, part))
    for container in spec.initContainers:
        asked = _of(container, part)
        if container.restartPolicy == "Always":
            _add(total, asked)
            _add(sidecars, asked)
            asked = sidecars
        else:
            _add(asked, sidecars)
        peak = {name: max(peak.get(name, 0), asked.get(name, 0)) for name in {**peak, **asked}}
    return {name: max(total.get(name, 0), peak.get(name, 0)) for name in {**total, **peak}}


def _of(container: Any, part: str) -> Amounts:
    return amounts(getattr(container.resources, part))


def _add(total: Amounts, more: Amounts) -> None:
    for name, amount in more.items():
        total[name] = total.get(name, 0) + amount


def written(name: str, nano: int) -> str:
    """Format an amount as Kubernetes does: bytes with binary suffixes such as ``Mi``, everything else with decimal
    ones."""
    in_bytes = name.rpartition(".")[2] in ("memory", "storage", "ephemeral-storage") or "hugepages-" in name
    if in_bytes and nano % _NANO == 0 and nano % (1024 * _NANO) == 0:
        return canonical(f"{nano // _NANO // 1024}Ki")
    return canonical(f"{nano}n")
