"""Convert resource quantities to integers, and compute the requests of a pod. All functions are pure.

CPU is counted in thousandths of a core, and everything else in whole units such as bytes. Requests are rounded up, as
in Kubernetes, so that a pod never counts as smaller than it is.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from controlplane.kube.pod_amounts import counted_spec, of_pod
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s.core_v1_pb2 import Container, Node, Pod, PodSpec, ResourceRequirements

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
    return _in_units(resource, nano, round_up)


def _in_units(resource: str, nano: int, round_up: bool = True) -> int:
    unit = 10**6 if resource == CPU else 10**9
    return -(-nano // unit) if round_up else nano // unit


def allocatable(node: Node) -> dict[str, int]:
    """The amounts that pods may use on a node, rounded down: allocatable, or capacity if the agent does not report
    allocatable.

    If a node does not report its maximum number of pods, the Kubernetes default of 110 applies.
    """
    quantities = node.status.allocatable or node.status.capacity
    return {PODS: PODS_DEFAULT, **{name: units(name, one.string, round_up=False) for name, one in quantities.items()}}


def pod_requests(pod: Pod) -> Mapping[str, int]:
    """The requests of a pod at its peak, with its overhead. During a resize, the larger size counts."""
    spec = counted_spec(pod)
    if spec.initContainers or spec.overhead or spec.HasField("resources"):
        return _requests(spec)
    return _requests_of_containers(*[container.resources.SerializeToString() for container in spec.containers])


@lru_cache(maxsize=1024)
def _requests_of_containers(*sizes: bytes) -> Mapping[str, int]:
    """The requests of a pod that has only containers, with these serialized resources. The pods of a workload share
    the result."""
    return _requests(PodSpec(containers=[Container(resources=ResourceRequirements.FromString(one)) for one in sizes]))


def _requests(spec: PodSpec) -> Mapping[str, int]:
    return {name: _in_units(name, nano) for name, nano in of_pod(_with_requests(spec), "requests").items()}


def _with_requests(spec: PodSpec) -> PodSpec:
    """Let a limit without a request count as the request. The API sets this default, but early releases did not."""
    sizes = (container.resources for container in (*spec.initContainers, *spec.containers))
    if all(name in size.requests for size in sizes for name in size.limits):
        return spec
    completed = PodSpec()
    completed.CopyFrom(spec)
    for container in (*completed.initContainers, *completed.containers):
        size = container.resources
        for name in size.limits.keys() - size.requests.keys():
            size.requests[name].CopyFrom(size.limits[name])
    return completed


def scoring_requests(pod: Pod, requests: Mapping[str, int]) -> tuple[int, int]:
    """The CPU and memory of a pod for scoring. If the pod requests none, each container counts with a small default."""
    count = len(pod.spec.containers)
    return requests.get(CPU) or SCORING_CPU_M * count, requests.get(MEMORY) or SCORING_MEMORY_BYTES * count
