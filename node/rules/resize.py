"""Decides whether a node has room for a pod's new size, and how a running container gets that size. The module has no
side effects.

A pod has three sizes. The *desired* size is in the spec of its object. The *allocated* size is the last desired size
for which the node had room. The *actual* size is the size with which its containers run. While the desired size is not
allocated, the pod has the condition PodResizePending. While the allocated size is not actual, it has the condition
PodResizeInProgress.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from controlplane.kube.pod_amounts import Amounts, amounts, of_containers, of_pod
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity
from node.rules.restart import is_sidecar

__all__ = ["ContainerSize", "Shortage", "find_shortage", "has_same_size", "protected_bytes", "with_size_of"]

_RESIZABLE: Final = ("cpu", "memory")


@dataclass(frozen=True, slots=True)
class ContainerSize:
    """The resources of a container, and the pod-level resources of its pod."""

    own: ResourceRequirements
    of_pod: ResourceRequirements

    @classmethod
    def of(cls, pod: Pod, container: Container) -> ContainerSize:
        return cls(container.resources, pod.spec.resources)

    def limit(self, name: str) -> int:
        """Return the CPU limit in thousandths of a processor, or the memory limit in bytes; 0: there is no limit. A
        container without its own limit has the limit of its pod."""
        limit = amounts(self.own.limits).get(name) or amounts(self.of_pod.limits).get(name, 0)
        return _in_units(name, limit)

    def needs_restart(self, container: Container, wanted: ContainerSize) -> bool:
        """Return whether the resize policy of a container requires a restart for a change to the size ``wanted``."""
        names = {one.resourceName for one in container.resizePolicy if one.restartPolicy == "RestartContainer"}
        return any(self._of(name) != wanted._of(name) for name in names.intersection(_RESIZABLE))

    def _of(self, name: str) -> tuple[int, int]:
        return amounts(self.own.requests).get(name, 0), self.limit(name)


@dataclass(frozen=True, slots=True)
class Shortage:
    """A resource of which a node has too little for a pod. The amounts are thousandths of a processor, or whole units.

    Attributes:
        used: the requests of the node's other pods.
    """

    resource: str
    requested: int
    used: int
    capacity: int

    @property
    def is_permanent(self) -> bool:
        """Whether the pod would not fit even if the node had no other pods."""
        return self.requested > self.capacity

    @property
    def message(self) -> str:
        """The explanation, in the words of a kubelet."""
        asked = f"{self.resource}, requested: {self.requested}"
        if self.is_permanent:
            return f"Node didn't have enough capacity: {asked}, capacity: {self.capacity}"
        return f"Node didn't have enough resource: {asked}, used: {self.used}, capacity: {self.capacity}"


def find_shortage(
    pod: Pod, others: Iterable[Pod], allocatable: Mapping[str, str], allocated: Pod | None = None
) -> Shortage | None:
    """Return the resource that prevents a node from running a pod beside ``others``. None if the pod fits.

    ``allocated`` is the pod with its present size, if the node runs it already. Requests that do not grow always fit.
    """
    capacity = amounts({name: Quantity(string=text) for name, text in allocatable.items()})
    requested = of_pod(pod.spec, "requests")
    held: Amounts = of_pod(allocated.spec, "requests") if allocated is not None else {}
    growing = [name for name in sorted(requested) if name in capacity and requested[name] > held.get(name, 0)]
    if not growing:
        return None
    taken = [of_pod(other.spec, "requests") for other in others]
    found = []
    for name in growing:
        used = sum(one.get(name, 0) for one in taken)
        if requested[name] + used > capacity[name]:
            found.append(Shortage(name, *(_in_units(name, one) for one in (requested[name], used, capacity[name]))))
    return max(found, key=lambda shortage: shortage.is_permanent, default=None)


def protected_bytes(pod: Pod, container: Container) -> int:
    """Return the memory request that decides a container's OOM score. All containers share the unassigned part of the
    pod's request. A sidecar counts at least as much as the smallest container, so that it is not killed first."""
    spec = pod.spec
    own, *others = (amounts(one.resources.requests).get("memory", 0) for one in (container, *spec.containers))
    if is_sidecar(container):
        own = max(own, min(others, default=0))
    rest = amounts(spec.resources.requests).get("memory", 0) - of_containers(spec, "requests").get("memory", 0)
    return (own + (rest // (len(spec.containers) + len(spec.initContainers)) if rest > 0 else 0)) // 10**9


def has_same_size(pod: Pod, other: Pod) -> bool:
    """Return whether two versions of a pod have the same resources."""
    return _sizes(pod) == _sizes(other)


def with_size_of(pod: Pod, sized: Pod) -> Pod:
    """Return a pod with the resources of ``sized``, which is another version of the same pod."""
    if has_same_size(pod, sized):
        return pod
    changed = Pod()
    changed.CopyFrom(pod)
    for ours, theirs in zip(_sizes(changed), _sizes(sized), strict=False):
        if ours != theirs:
            ours.CopyFrom(theirs)
    return changed


def _sizes(pod: Pod) -> list[ResourceRequirements]:
    return [pod.spec.resources, *(one.resources for one in (*pod.spec.initContainers, *pod.spec.containers))]


def _in_units(name: str, billionths: int) -> int:
    """Convert CPU to thousandths of a processor, and other resources to whole units."""
    return -(-billionths // (10**6 if name == "cpu" else 10**9))
