"""Formats ``/metrics/cadvisor``, with the names and labels that cAdvisor has in a kubelet.

Queries tell the three kinds of series apart by their labels. A container has all labels. The network of a pod has no
``container``. The machine has only ``id="/"``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from node.exposition import Series, families_text, labels_text
from node.stats.containers import ContainerStats, Interface, MachineStats, Measurement, PodStats
from node.stats.disks import NODE, DiskUsage, Place
from node.stats.groups import Memory

__all__ = ["cadvisor_metrics"]

_LABELS: Final = ("container", "id", "image", "name", "namespace", "pod")
_OF_DEVICE: Final = (*_LABELS, "device")
_OF_INTERFACE: Final = (*_LABELS, "interface")
_OF_CPU: Final = (*_LABELS, "cpu")

_CPU = CounterMetricFamily("container_cpu_usage_seconds", "Processor time since the start.", labels=_OF_CPU)
_PERIODS = CounterMetricFamily("container_cpu_cfs_periods", "Elapsed periods of the CPU limit.", labels=_LABELS)
_THROTTLED = CounterMetricFamily(
    "container_cpu_cfs_throttled_periods", "Periods in which the CPU limit was reached.", labels=_LABELS
)
_THROTTLED_S = CounterMetricFamily(
    "container_cpu_cfs_throttled_seconds", "Time for which the CPU limit stopped the container.", labels=_LABELS
)
_QUOTA = GaugeMetricFamily("container_spec_cpu_quota", "The CPU limit, in microseconds per period.", labels=_LABELS)
_PERIOD = GaugeMetricFamily("container_spec_cpu_period", "Microseconds of a period of the CPU limit.", labels=_LABELS)
_MEMORY_LIMIT = GaugeMetricFamily("container_spec_memory_limit_bytes", "The memory limit; 0: none.", labels=_LABELS)
_WORKING_SET = GaugeMetricFamily(
    "container_memory_working_set_bytes", "Memory in use, without the inactive page cache.", labels=_LABELS
)
_USAGE = GaugeMetricFamily("container_memory_usage_bytes", "Memory in use, with all page cache.", labels=_LABELS)
_RSS = GaugeMetricFamily("container_memory_rss", "Bytes of anonymous memory.", labels=_LABELS)
_CACHE = GaugeMetricFamily("container_memory_cache", "Bytes of page cache.", labels=_LABELS)
_SWAP = GaugeMetricFamily("container_memory_swap", "Bytes of swap space in use.", labels=_LABELS)
_PROCESSES = GaugeMetricFamily("container_processes", "The first process and its descendants.", labels=_LABELS)
_START = GaugeMetricFamily("container_start_time_seconds", "Start time, in seconds since 1970.", labels=_LABELS)
_LAST_SEEN = GaugeMetricFamily("container_last_seen", "Time of the measurement, in seconds since 1970.", labels=_LABELS)
_READ_BYTES = CounterMetricFamily("container_fs_reads_bytes", "Bytes read from disks.", labels=_OF_DEVICE)
_WRITTEN_BYTES = CounterMetricFamily("container_fs_writes_bytes", "Bytes written to disks.", labels=_OF_DEVICE)
_READS = CounterMetricFamily("container_fs_reads", "Completed reads from disks.", labels=_OF_DEVICE)
_WRITES = CounterMetricFamily("container_fs_writes", "Completed writes to disks.", labels=_OF_DEVICE)
_FS_USAGE = GaugeMetricFamily("container_fs_usage_bytes", "Disk space of the files outside volumes.", labels=_LABELS)
_FS_LIMIT = GaugeMetricFamily("container_fs_limit_bytes", "Size of the file system of these files.", labels=_LABELS)
#: In the order of the counters of an Interface.
_NETWORK: Final = (
    CounterMetricFamily("container_network_receive_bytes", "Bytes received.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_receive_packets", "Packets received.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_receive_errors", "Errors while receiving.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_receive_packets_dropped", "Incoming packets lost.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_transmit_bytes", "Bytes sent.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_transmit_packets", "Packets sent.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_transmit_errors", "Errors while sending.", labels=_OF_INTERFACE),
    CounterMetricFamily("container_network_transmit_packets_dropped", "Outgoing packets lost.", labels=_OF_INTERFACE),
)
_CORES = GaugeMetricFamily("machine_cpu_cores", "Logical processors of the machine.")
_MACHINE_MEMORY = GaugeMetricFamily("machine_memory_bytes", "Memory of the machine.")
_MACHINE_SWAP = GaugeMetricFamily("machine_swap_bytes", "Swap space of the machine.")


def cadvisor_metrics(measured: Measurement, disks: Mapping[Place, DiskUsage]) -> bytes:
    """Format a measurement in Prometheus' text format."""
    of_pods = (one for pod in measured.pods for one in _of_pod(pod, disks, measured.at_ms))
    return families_text((*_of_machine(measured.machine, disks.get(NODE)), *of_pods))


def _of_machine(machine: MachineStats, disk: DiskUsage | None) -> Iterator[Series]:
    labels = labels_text(_LABELS, "", "/", "", "", "", "")
    yield _CORES, "", machine.cores
    yield _MACHINE_MEMORY, "", machine.memory_bytes
    yield _MACHINE_SWAP, "", machine.swap_bytes
    yield _CPU, _with(labels, "cpu", "total"), machine.cpu_s
    yield _START, labels, machine.started_at_s
    yield from _of_memory(labels, machine.memory)
    yield from _of_disk(labels, disk)
    yield from _of_network(labels, machine.interfaces)


def _of_pod(stats: PodStats, disks: Mapping[Place, DiskUsage], at_ms: int) -> Iterator[Series]:
    meta, spec = stats.pod.metadata, stats.pod.spec
    group = f"/kubepods/pod{meta.uid}"
    images = {one.name: one.image for one in (*spec.initContainers, *spec.containers)}
    for container in stats.containers:
        info = container.info
        image = info.image or images.get(info.name, "")
        labels = labels_text(_LABELS, info.name, f"{group}/{info.id}", image, info.id, meta.namespace, meta.name)
        yield from _of_container(labels, container)
        yield from _of_disk(labels, disks.get((meta.uid, "rootfs", info.name)))
        yield _LAST_SEEN, labels, at_ms // 1000
    if stats.interfaces:
        # In a kubelet, these series belong to the pause container. So many queries demand an image and a name.
        labels = labels_text(_LABELS, "", group, spec.containers[0].image, meta.uid, meta.namespace, meta.name)
        yield from _of_network(labels, stats.interfaces)


def _of_container(labels: str, stats: ContainerStats) -> Iterator[Series]:
    yield _CPU, _with(labels, "cpu", "total"), stats.cpu_ns / 1e9
    yield _START, labels, stats.info.started_at_ms / 1000
    yield _PROCESSES, labels, stats.processes
    yield _MEMORY_LIMIT, labels, stats.memory_bytes_max
    if stats.memory is not None:
        yield from _of_memory(labels, stats.memory)
    if (limit := stats.cpu_limit) is not None:
        yield _QUOTA, labels, limit.quota_us
        yield _PERIOD, labels, limit.period_us
        yield _PERIODS, labels, limit.periods
        yield _THROTTLED, labels, limit.throttled_periods
        yield _THROTTLED_S, labels, limit.throttled_s
    for io in stats.io:
        of_device = _with(labels, "device", io.device)
        yield _READ_BYTES, of_device, io.read_bytes
        yield _WRITTEN_BYTES, of_device, io.written_bytes
        yield _READS, of_device, io.reads
        yield _WRITES, of_device, io.writes


def _of_memory(labels: str, memory: Memory) -> Iterator[Series]:
    yield _WORKING_SET, labels, memory.working_set
    yield _USAGE, labels, memory.usage
    yield _RSS, labels, memory.rss
    yield _CACHE, labels, memory.cache
    yield _SWAP, labels, memory.swap


def _of_disk(labels: str, disk: DiskUsage | None) -> Iterator[Series]:
    if disk is not None:
        yield _FS_USAGE, labels, disk.used_bytes
        yield _FS_LIMIT, labels, disk.capacity_bytes


def _of_network(labels: str, interfaces: Iterable[Interface]) -> Iterator[Series]:
    for interface in interfaces:
        of_interface = _with(labels, "interface", interface.name)
        for metric, value in zip(_NETWORK, (*interface.received, *interface.sent), strict=True):
            yield metric, of_interface, value


def _with(labels: str, name: str, value: str) -> str:
    return f"{labels[:-1]},{labels_text([name], value)[1:]}"
