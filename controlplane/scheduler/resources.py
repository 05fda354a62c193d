"""Convert resource quantities to integers, and compute the requests of a pod. All functions are pure.

CPU is counted in thousandths of a core, and everything else in whole units such as bytes. Requests are rounded up, as
in Kubernetes, so that a pod never counts as smaller than it is.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from controlplane.kube.pod_amounts import counted_spec
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Container, Node, Pod
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = ["CPU", "MEMORY", "PODS", "allocatable", "pod_requests", "scoring_requests", "units"]

CPU = "cpu"
MEMORY = "memory"
PODS = "pods"

#: Assumed usage of a container without requests when nodes are *scored*. The container still fits any node. Without
#: this, a thousand pods without requests would all go to one node.
SCORING_CPU_M = 100
SCORING_MEMORY_BYTES = 200 * 1024 * 1024

PODS_DEFAULT = 110


@lru_cache(maxsize=4096)
def units(resource: str, text: str, round_up: bool = True) -> int:
    """Convert a quantity to the unit of its resource.

    Invalid text counts as 0. Validation refuses it, but objects written through the etcd API are not validated and must
    not stop the scheduler.
    """
    try:
        nano = to_nano(text)
    except QuantityError:
        return 0
    unit = 10**6 if resource == CPU else 10**9
    return -(-nano // unit) if round_up else nano // unit


def _amounts(quantities: Mapping[str, Quantity], round_up: bool = True) -> dict[str, int]:
    return {name: units(name, q.string, round_up) for name, q in quantities.items()}


def allocatable(node: Node) -> dict[str, int]:
    """The amounts that pods may use on a node, rounded down: allocatable, or capacity if the agent does not report
    allocatable.

    If a node does not report its maximum number of pods, the Kubernetes default of 110 applies.
    """
    return {PODS: PODS_DEFAULT, **_amounts(node.status.allocatable or node.status.capacity, round_up=False)}


def _container_requests(container: Container) -> dict[str, int]:
    """The requests of a container. If only a limit is set, it also counts as the request."""
    return {**_amounts(container.resources.limits), **_amounts(container.resources.requests)}


def pod_requests(pod: Pod) -> dict[str, int]:
    """The requests of a pod at its peak.

    This is the larger of two sums: all containers and sidecars, or an init container and the sidecars started before
    it. Requests at the pod level replace this amount. The pod overhead is added at the end. During a resize,
    the larger size counts.
    """
    spec = counted_spec(pod)
    total: dict[str, int] = {}
    for container in spec.containers:
        _add(total, _container_requests(container))
    sidecars: dict[str, int] = {}
    peak: dict[str, int] = {}
    for container in spec.initContainers:
        asked = _container_requests(container)
        if container.restartPolicy == "Always":
            _add(total, asked)
            _add(sidecars, asked)
            asked = dict(sidecars)
        else:
            _add(asked, sidecars)
        for name, amount in asked.items():
            peak[name] = max(peak.get(name, 0), amount)
    for name, amount in peak.items():
        total[name] = max(total.get(name, 0), amount)
    if spec.HasField("resources"):
        total.update(_amounts(spec.resources.requests))
    _add(total, _amounts(spec.overhead))
    return total


def scoring_requests(pod: Pod, requests: Mapping[str, int]) -> tuple[int, int]:
    """The CPU and memory of a pod for scoring. If the pod requests none, each container counts with a small default."""
    count = len(pod.spec.containers)
    return requests.get(CPU) or SCORING_CPU_M * count, requests.get(MEMORY) or SCORING_MEMORY_BYTES * count


def _add(total: dict[str, int], more: Mapping[str, int]) -> None:
    for name, amount in more.items():
        total[name] = total.get(name, 0) + amount
