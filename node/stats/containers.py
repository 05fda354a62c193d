"""Measures the machine, its pods and their containers. All functions read the kernel's files, so call them in a thread.

A figure comes from the container's own control group if there is one. Otherwise it is the sum over the container's
first process and its descendants.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.usage import machine_cpu_s, process_families
from node.layout import Layout
from node.rules.resize import ContainerSize
from node.runtime.base import ContainerInfo
from node.stats.groups import CpuLimit, DeviceIo, GroupReader, Memory, lines_of, numbers_in

__all__ = [
    "ContainerStats",
    "Interface",
    "MachineStats",
    "Measurement",
    "PodStats",
    "RunningPod",
    "measure_machine",
    "measure_pods",
]

#: The prefixes of interfaces that carry only the traffic of this machine or of single pods.
_INNER_INTERFACES: Final = ("lo", "veth", "docker", "qd")
#: A pod has series for at most this many interfaces, because it may be able to create more.
_POD_INTERFACES_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class _Counter:
    """A counter that follows a sum over processes, and never falls. Prometheus would take a fall for a restart.

    The sum falls for one measurement if a child exits while it is read. It falls for good if a process leaves the
    family, or if its parent does not wait for it. So the second low sum in a row adds the difference to ``lost``.
    """

    value: int = 0
    last_sum: int = 0
    lost: int = 0

    def after(self, new_sum: int) -> _Counter:
        is_lost = max(self.last_sum, new_sum) + self.lost < self.value
        lost = self.value - self.last_sum if is_lost else self.lost
        return _Counter(max(self.value, new_sum + lost), new_sum, lost)


@dataclass(frozen=True, slots=True)
class RunningPod:
    """A pod and its running containers."""

    pod: Pod
    started_at_s: int
    containers: Sequence[ContainerInfo]


@dataclass(frozen=True, slots=True)
class Interface:
    """The counters of a network interface. Each direction has bytes, packets, errors and dropped packets."""

    name: str
    received: Sequence[int]
    sent: Sequence[int]


@dataclass(frozen=True, slots=True)
class ContainerStats:
    """The usage of a running container. None: the figure is unknown.

    Attributes:
        cpu_ns: the processor time since the container's start.
        process_cpu_ns: the same for its processes, which ``UsageMeter`` compares with its earlier measurements.
        memory_bytes_max: the memory limit; 0: there is none.
        counters: the state of the counters by name, for the next measurement.
    """

    info: ContainerInfo
    cpu_ns: int
    process_cpu_ns: int
    memory: Memory | None
    memory_bytes_max: int = 0
    cpu_limit: CpuLimit | None = None
    io: Sequence[DeviceIo] = ()
    processes: int = 1
    counters: Mapping[str, _Counter] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class PodStats:
    """The usage of a pod. A pod has ``interfaces`` only if they carry its traffic, and no other."""

    pod: Pod
    started_at_s: int
    containers: Sequence[ContainerStats]
    interfaces: Sequence[Interface] = ()


@dataclass(frozen=True, slots=True)
class MachineStats:
    """The capacity and usage of the whole machine. ``default_interface`` has the default route; empty: none has."""

    started_at_s: int
    cores: int
    cpu_s: float
    memory_bytes: int
    memory: Memory
    swap_bytes: int | None = None
    interfaces: Sequence[Interface] = ()
    default_interface: str = ""


@dataclass(frozen=True, slots=True)
class Measurement:
    """All figures of one moment.

    Attributes:
        at_ms: the time on the wall clock.
        nanocores: the recent use of processors by container ID, and that of the machine under "".
    """

    at_ms: int
    machine: MachineStats
    pods: Sequence[PodStats]
    nanocores: Mapping[str, int] = field(default_factory=dict)


def measure_machine(proc: Path = Path("/proc")) -> MachineStats:
    """Measure this machine."""
    memory, kib = psutil.virtual_memory(), numbers_in(f"{proc}/meminfo")
    swap_bytes = kib["SwapTotal"] * 1024 if "SwapTotal" in kib else None
    routes = map(str.split, lines_of(f"{proc}/net/route"))
    return MachineStats(
        started_at_s=int(psutil.boot_time()),
        cores=os.cpu_count() or 1,
        cpu_s=machine_cpu_s(),
        memory_bytes=memory.total,
        memory=Memory(
            working_set=memory.total - memory.available,
            usage=max(memory.total - memory.free, memory.total - memory.available),
            rss=kib["AnonPages"] * 1024 if "AnonPages" in kib else None,
            cache=memory.cached,
            swap=None if swap_bytes is None else swap_bytes - kib["SwapFree"] * 1024,
        ),
        swap_bytes=swap_bytes,
        interfaces=[one for one in _interfaces(f"{proc}/self/net/dev") if not one.name.startswith(_INNER_INTERFACES)],
        default_interface=next((words[0] for words in routes if words[1:2] == ["00000000"]), ""),
    )


def measure_pods(
    pods: Sequence[RunningPod], earlier: Mapping[str, ContainerStats], layout: Layout, proc: Path = Path("/proc")
) -> list[PodStats]:
    """Measure pods. Containers that have ended meanwhile are left out.

    ``earlier`` has the last figures by container ID.
    """
    families = process_families(proc, [info for pod in pods for info in pod.containers])
    reader, measured = GroupReader(proc), []
    for running in pods:
        pod, containers = running.pod, []
        specs = {one.name: one for one in (*pod.spec.initContainers, *pod.spec.containers)}
        for info in running.containers:
            process_ns, pids = families[info.id]
            groups = reader.groups_of(info.id, info.pid)
            io = reader.io(groups)
            sums = {"cpu_ns": reader.cpu_ns(groups) or process_ns} | ({} if io else _io_of(pids, proc))
            counters = dict(earlier[info.id].counters) if info.id in earlier else {}
            counters |= {name: counters.get(name, _Counter()).after(new_sum) for name, new_sum in sums.items()}
            if "read_bytes" in sums:
                io = [DeviceIo("", counters["read_bytes"].value, counters["write_bytes"].value)]
            stats = ContainerStats(
                info,
                cpu_ns=counters["cpu_ns"].value,
                process_cpu_ns=process_ns,
                memory=reader.memory(groups) or _memory_of(pids, proc),
                memory_bytes_max=ContainerSize.of(pod, specs[info.name]).limit("memory") if info.name in specs else 0,
                cpu_limit=reader.cpu_limit(groups),
                io=io,
                processes=len(pids),
                counters=counters,
            )
            if os.path.exists(f"{proc}/{info.pid}"):
                containers.append(stats)
        # With a network helper, incoming connections bypass the interface, and outgoing ones pass it twice.
        has_helper = layout.pod_network(pod.metadata.uid).exists()
        interfaces = [] if has_helper else _own_interfaces([one.info.pid for one in containers], proc)
        measured.append(PodStats(pod, running.started_at_s, containers, interfaces))
    return measured


def _memory_of(pids: Sequence[int], proc: Path) -> Memory | None:
    """Return the memory as ``node.runtime.memory`` counts it. The kernel does not tell the page cache of a process."""
    sizes = []
    for pid in pids:
        if "Pss" in (kib := numbers_in(f"{proc}/{pid}/smaps_rollup")) or "Pss_Anon" in kib:
            sizes.append((kib.get("Pss_Anon", kib.get("Pss", 0)), kib.get("Pss_Shmem", 0), kib.get("SwapPss")))
        elif "RssAnon" in (kib := numbers_in(f"{proc}/{pid}/status")):  # the process belongs to another user
            sizes.append((kib["RssAnon"], kib["RssShmem"], kib.get("VmSwap")))
    if not sizes:
        return None
    anonymous, shared, swapped = zip(*sizes, strict=True)
    swap = None if None in swapped else sum(swapped) * 1024
    return Memory((sum(anonymous) + sum(shared)) * 1024, rss=sum(anonymous) * 1024, swap=swap)


def _io_of(pids: Sequence[int], proc: Path) -> dict[str, int]:
    """Return the bytes that processes have read from disks and written to them. Empty: they are unknown."""
    found = [one for pid in pids if (one := numbers_in(f"{proc}/{pid}/io"))]
    return {name: sum(one[name] for one in found) for name in ("read_bytes", "write_bytes")} if found else {}


def _own_interfaces(pids: Sequence[int], proc: Path) -> list[Interface]:
    """Return the interfaces of the network namespace that one of these processes has instead of the agent's."""
    for path in (f"{proc}/{pid}/net/dev" for pid in pids):
        with suppress(OSError):  # the process has ended
            # Each namespace has its own inode for this file. Unlike ns/net, every user may look at it.
            if os.stat(path).st_ino != os.stat(f"{proc}/self/net/dev").st_ino:
                return [one for one in _interfaces(path) if one.name != "lo"][:_POD_INTERFACES_MAX]
    return []


def _interfaces(path: str) -> list[Interface]:
    found = []
    for line in lines_of(path)[2:]:
        name, _, rest = line.rpartition(":")
        counters = [int(word) for word in rest.split()]
        found.append(Interface(name.strip(), counters[:4], counters[8:12]))
    return found
