"""Decides which resources of a node are low, and which pod is evicted. The module has no clock and no side effects.

The rules are those of "Node-pressure Eviction" in Kubernetes' documentation. Thresholds are, for example,
``memory.available<100Mi`` or ``nodefs.available<5%``. While a threshold is met, the node has a condition, and pods are
evicted one after the other. A soft threshold evicts pods only after it has been met for its grace period. It also gives
the pods time to end.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import parse_seconds
from controlplane.kube import pod_amounts
from controlplane.kube.quantity import to_whole
from controlplane.kube.tolerations import tolerates
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod
from node.rules.shutdown import CRITICAL_PRIORITY
from node.rules.static_pods import is_static

__all__ = [
    "SIGNALS",
    "ContainerUsage",
    "GracePeriods",
    "MetThreshold",
    "NodePressure",
    "Observation",
    "Threshold",
    "is_critical",
    "met",
    "over_storage_limit",
    "parse_soft_thresholds",
    "parse_thresholds",
    "ranked",
    "requested",
    "why_evicted",
    "why_refused",
]  # fmt: skip

#: The node's condition, the name of the low resource, and the compared resource of containers, by signal.
SIGNALS: Final = {
    "memory.available": ("MemoryPressure", "memory", "memory"),
    "nodefs.available": ("DiskPressure", "ephemeral-storage", "ephemeral-storage"),
    "nodefs.inodesFree": ("DiskPressure", "inodes", ""),
    "pid.available": ("PIDPressure", "pids", ""),
}
_THRESHOLD: Final = re.compile(r"([a-zA-Z.]+)<([0-9.]+)%|([a-zA-Z.]+)<([0-9a-zA-Z.]+)")


@dataclass(frozen=True, slots=True)
class Threshold:
    """An eviction threshold.

    Attributes:
        text: the quantity or share in the user's notation.
        quantity, share: the value. One of them is 0.
        grace_s: the grace period of a soft threshold; 0: the threshold is hard.
    """

    signal: str
    text: str
    quantity: int = 0
    share: float = 0.0
    grace_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Observation:
    """The available amount and the total amount of a resource."""

    available: int
    capacity: int


@dataclass(frozen=True, slots=True)
class MetThreshold:
    """A threshold that is met, with the available amount and the amount of the threshold."""

    threshold: Threshold
    available: int
    quantity: int


@dataclass(frozen=True, slots=True)
class ContainerUsage:
    """The bytes that the containers of a pod use, by container name. Containers with unknown usage are missing."""

    pod: Pod
    used: Mapping[str, int] = field(default_factory=dict)


def parse_thresholds(text: str, option: str = "--eviction-hard") -> tuple[Threshold, ...]:
    """Parse thresholds such as ``memory.available<100Mi,nodefs.available<5%``. Raises ConfigError."""
    found: list[Threshold] = []
    for part in filter(None, (one.strip() for one in text.split(","))):
        match = _THRESHOLD.fullmatch(part)
        signal = (match[1] or match[3]) if match else ""
        if match is None or signal not in SIGNALS:
            raise ConfigError(f"{option} {part!r}: want SIGNAL<QUANTITY or SIGNAL<N%, of {', '.join(SIGNALS)}")
        try:
            threshold = (
                Threshold(signal, f"{match[2]}%", share=float(match[2]) / 100)
                if match[2]
                else Threshold(signal, match[4], quantity=to_whole(match[4]))
            )
        except ValueError as error:
            raise ConfigError(f"{option} {part!r}: {error}") from error
        if threshold.share >= 1:
            raise ConfigError(f"{option} {part!r}: want less than 100%")
        if signal in [one.signal for one in found]:
            raise ConfigError(f"{option} {part!r}: {signal} is given twice")
        if threshold.share or threshold.quantity:  # 0 disables the threshold, as in Kubernetes
            found.append(threshold)
    return tuple(found)


def parse_soft_thresholds(text: str, graces: str) -> tuple[Threshold, ...]:
    """Parse soft thresholds, and their grace periods such as ``memory.available=1m30s``. Raises ConfigError."""
    option = "--eviction-soft-grace-period"
    grace_s: dict[str, float] = {}
    for part in filter(None, (one.strip() for one in graces.split(","))):
        signal, _, duration = part.partition("=")
        with suppress(ValueError):
            if signal in SIGNALS and signal not in grace_s:
                grace_s[signal] = parse_seconds(duration)
                continue
        raise ConfigError(f"{option} {part!r}: want SIGNAL=DURATION once each, such as memory.available=1m30s")
    found = parse_thresholds(text, "--eviction-soft")
    for one in found:
        if one.signal not in grace_s:
            raise ConfigError(f"{option}: grace period must be specified for the soft eviction threshold {one.signal}")
    return tuple(replace(one, grace_s=grace_s[one.signal]) for one in found)


def met(thresholds: Iterable[Threshold], seen: Mapping[str, Observation]) -> list[MetThreshold]:
    """Return the thresholds that are met. Ignore thresholds of resources that could not be measured."""
    found = []
    for threshold in thresholds:
        now = seen.get(threshold.signal)
        if now is None:
            continue
        quantity = threshold.quantity or int(now.capacity * threshold.share)
        if now.available < quantity:
            found.append(MetThreshold(threshold, now.available, quantity))
    return found


class NodePressure:
    """The pressure conditions of a node. Each condition stays true for some time after its threshold was last met.
    Otherwise new pods would be assigned to the node as soon as one pod has ended."""

    def __init__(self, transition_s: float) -> None:
        self._transition_s = transition_s
        self._met_s: dict[str, float] = {}

    def note(self, found: Iterable[MetThreshold], now_s: float) -> None:
        """Update the conditions with the thresholds that are met now."""
        self._met_s = {type_: at_s for type_, at_s in self._met_s.items() if now_s - at_s < self._transition_s}
        self._met_s |= {SIGNALS[one.threshold.signal][0]: now_s for one in found}

    @property
    def types(self) -> list[str]:
        """The types of the conditions that are true."""
        return sorted(self._met_s)


class GracePeriods:
    """Records since when each threshold has been met without interruption."""

    def __init__(self) -> None:
        self._since_s: dict[Threshold, float] = {}

    def over(self, found: Iterable[MetThreshold], now_s: float) -> list[MetThreshold]:
        """Return the thresholds for which a pod must be evicted now. Hard thresholds come first."""
        found = list(found)
        self._since_s = {one.threshold: self._since_s.get(one.threshold, now_s) for one in found}
        due = [one for one in found if now_s - self._since_s[one.threshold] >= one.threshold.grace_s]
        return sorted(due, key=lambda one: one.threshold.grace_s > 0)


def why_refused(pod: Pod, pressures: Sequence[str]) -> str:
    """Return the reason why a new pod must not start on a node with these conditions. Empty if it may start.

    Pods of DaemonSets are assigned in spite of taints. Without this check, they would start, be evicted and be replaced
    again and again while the condition lasts.
    """
    if not pressures or is_critical(pod):
        return ""
    if list(pressures) == ["MemoryPressure"]:
        taint = ("node.kubernetes.io/memory-pressure", "", "NoSchedule")
        if pod.status.qosClass != "BestEffort" or tolerates(pod.spec.tolerations, taint):
            return ""
    return f"The node had condition: [{' '.join(pressures)}]. "


def is_critical(pod: Pod) -> bool:
    """Return whether a pod is never evicted because of node pressure."""
    return pod.spec.priority >= CRITICAL_PRIORITY or is_static(pod)


def ranked(uses: Iterable[ContainerUsage], resource: str) -> list[ContainerUsage]:
    """Return pods in the order of their eviction.

    Pods that use more than they have requested come first. Then the order depends on the priority, and then on the
    difference between usage and request. ``resource`` is the compared resource. If it is empty, only the priority
    counts.
    """

    def order(use: ContainerUsage) -> tuple[bool, int, int]:
        over = sum(use.used.values()) - requested(use.pod, resource) if resource else 0
        return over <= 0, use.pod.spec.priority, -over

    return sorted((use for use in uses if not is_critical(use.pod)), key=order)


def why_evicted(found: MetThreshold, use: ContainerUsage) -> str:
    """Return the message of an eviction. Kubernetes uses the same text."""
    _, what, resource = SIGNALS[found.threshold.signal]
    text = f"The node was low on resource: {what}. Threshold quantity: {_shown(found.quantity, resource)}, "
    text += f"available: {_shown(found.available, resource)}. "
    for container in (*use.pod.spec.initContainers, *use.pod.spec.containers) if resource else ():
        used, asked = use.used.get(container.name, 0), _amount(container, "requests", resource)
        if used > asked:
            text += f"Container {container.name} was using {_shown(used, resource)}, request is "
            text += f"{_shown(asked, resource)}, has larger consumption of {what}. "
    return text


def over_storage_limit(pod: Pod, of_containers: Mapping[str, int], of_pod: int) -> str:
    """Return the reason why a pod is evicted if it uses more disk space than its limits allow. Otherwise return an
    empty text.

    Args:
        of_containers: the bytes that each container has written, including its logs.
        of_pod: the bytes of all containers and of the pod's volumes on the disk.
    """
    for container in (*pod.spec.initContainers, *pod.spec.containers):
        limit = _amount(container, "limits", "ephemeral-storage")
        if limit and of_containers.get(container.name, 0) > limit:
            text = container.resources.limits["ephemeral-storage"].string
            return f'Container {container.name} exceeded its local ephemeral storage limit "{text}". '
    total = _total(pod, "limits", "ephemeral-storage")
    if total and of_pod > total:
        shown = _shown(total, "ephemeral-storage")
        return f"Pod ephemeral local storage usage exceeds the total limit of containers {shown}. "
    return ""


def requested(pod: Pod, resource: str) -> int:
    """Return the request of a whole pod."""
    return _total(pod, "requests", resource)


def _total(pod: Pod, part: str, resource: str) -> int:
    return -(-pod_amounts.of_pod(pod.spec, part).get(resource, 0) // 10**9)


def _amount(container: Container, part: str, resource: str) -> int:
    quantities = container.resources.limits if part == "limits" else container.resources.requests
    try:
        return to_whole(quantities[resource].string) if resource in quantities else 0
    except ValueError:  # stored by a release that did not validate quantities
        return 0


def _shown(amount: int, resource: str) -> str:
    """Format bytes as Kubernetes does, and other amounts as plain numbers."""
    for unit, size in (("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)) if resource else ():
        if amount >= size and amount % size == 0:
            return f"{amount // size}{unit}"
    return str(amount)
