"""The kubelet's resource metrics, which metrics-server reads: processor time and memory of the node, its pods and their
containers. The node's figures are those of the whole machine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from node.stats.containers import Measurement

__all__ = ["ContainerTotals", "MachineTotals", "resource_metrics", "resource_metrics_of"]

#: The least processor time that is reported. The kernel counts in ticks, so a process that mostly sleeps has used none,
#: and metrics-server would ignore its pod.
_CPU_S_MIN: Final = 0.001


@dataclass(frozen=True, slots=True)
class MachineTotals:
    """The processor time that the machine has used since its start, and its current memory."""

    cpu_s: float
    memory_bytes: int


@dataclass(frozen=True, slots=True)
class ContainerTotals:
    """The processor time that a container has used since its start, and its current memory."""

    namespace: str
    pod: str
    container: str
    started_at_ms: int
    cpu_ns: int
    memory_bytes: int


def resource_metrics_of(measured: Measurement) -> str:
    """Format a measurement in Prometheus' text format. Containers whose memory is unknown are left out."""
    containers = [
        ContainerTotals(
            meta.namespace, meta.name, one.info.name, one.info.started_at_ms, one.cpu_ns, memory.working_set
        )
        for meta, of_pod in ((pod.pod.metadata, pod.containers) for pod in measured.pods)
        for one in of_pod
        if (memory := one.memory) is not None
    ]
    machine = MachineTotals(measured.machine.cpu_s, measured.machine.memory.working_set)
    return resource_metrics(machine, containers, measured.at_ms)


def resource_metrics(machine: MachineTotals, containers: Sequence[ContainerTotals], at_ms: int) -> str:
    """Format measurements in Prometheus' text format. ``at_ms`` is their time."""
    # A terminating pod can have the name of its successor. Only the newer container is reported.
    oldest_first = sorted(containers, key=lambda one: one.started_at_ms)
    by_container = {f'{{container="{one.container}",{_pod_labels(one)}}}': [one] for one in oldest_first}
    by_pod: dict[str, list[ContainerTotals]] = {}
    for (one,) in by_container.values():
        by_pod.setdefault(f"{{{_pod_labels(one)}}}", []).append(one)

    def family(name: str, description: str, samples: Iterable[tuple[str, float]]) -> Iterator[str]:
        yield f"# HELP {name} {description}\n# TYPE {name} {'counter' if name.endswith('_total') else 'gauge'}\n"
        yield from (f"{name}{labels} {value} {at_ms}\n" for labels, value in samples)

    cpu, memory = "Processor time since the start, in seconds.", "Memory in use, in bytes."
    lines = [
        *family("node_cpu_usage_seconds_total", cpu, [("", machine.cpu_s)]),
        *family("node_memory_working_set_bytes", memory, [("", machine.memory_bytes)]),
    ]
    for level, groups in (("pod", by_pod), ("container", by_container)):
        lines += family(f"{level}_cpu_usage_seconds_total", cpu, _sums(groups, _cpu_s))
        lines += family(f"{level}_memory_working_set_bytes", memory, _sums(groups, lambda one: one.memory_bytes))
    starts = _sums(by_container, lambda one: one.started_at_ms / 1000)
    lines += family("container_start_time_seconds", "Start time, in seconds since 1970.", starts)
    return "".join(lines)


def _pod_labels(container: ContainerTotals) -> str:
    """Format the labels of a container's pod. Valid names need no escaping."""
    return f'namespace="{container.namespace}",pod="{container.pod}"'


def _cpu_s(container: ContainerTotals) -> float:
    return max(container.cpu_ns / 1e9, _CPU_S_MIN)


def _sums(
    groups: Mapping[str, Sequence[ContainerTotals]], value: Callable[[ContainerTotals], float]
) -> list[tuple[str, float]]:
    return [(labels, sum(map(value, containers))) for labels, containers in groups.items()]
