"""Measures the resource usage of this node's containers: their current memory, as in ``runtime.memory``, and their
recent processor time.

The usage of a container is that of its first process and all descendants. When a process has ended and its parent has
waited for it, the kernel adds its processor time to the parent. So the sum never decreases.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.clock import Clock
from controlplane.pb.quarterdeck.v1.api_pb2 import NodeUsage
from node.kubelet.pods import NodePods
from node.runtime.base import ContainerInfo, ContainerState, Runtime
from node.runtime.memory import used_bytes

__all__ = ["UsageMeter", "machine_cpu_s", "process_families"]

#: The interval at which processor time is recorded. By default, usage covers the last one or two intervals.
_PERIOD_S: Final = 15.0
#: The shortest window. The kernel counts processor time in steps of 10 ms.
_WINDOW_MIN_S: Final = 1.0
#: Requests do not arrive at exact intervals, so a window may be shorter than requested by this factor.
_SLACK: Final = 0.75
_TICK_NS: Final = 1_000_000_000 // os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class _Look:
    """A measurement of processor time. ``at_s`` is its time on the monotonic clock. ``used_ns`` is the processor time
    of each container by ID, in nanoseconds, and ``machine_s`` that of the machine."""

    at_s: float
    used_ns: Mapping[str, int]
    machine_s: float


def machine_cpu_s() -> float:
    """Return the processor time that the machine has used since its start."""
    times = psutil.cpu_times()
    interrupts_s = getattr(times, "irq", 0) + getattr(times, "softirq", 0)  # simulated nodes also run on macOS
    return float(times.user + times.nice + times.system + interrupts_s)


class UsageMeter:
    """Measures the containers of one node.

    Args:
        proc: the directory in which the kernel lists processes.
    """

    def __init__(self, pods: NodePods, runtime: Runtime, clock: Clock, proc: Path = Path("/proc")) -> None:
        self._pods = pods
        self._runtime = runtime
        self._clock = clock
        self._proc = proc
        self._looks = deque([_Look(clock.monotonic(), {}, machine_cpu_s())], maxlen=2)
        #: The measurements for requests with a window. They are at least half a second apart.
        self._requested: deque[_Look] = deque(maxlen=round(2 * _PERIOD_S / _WINDOW_MIN_S))

    async def run(self) -> None:
        """Record processor times regularly, until this call is cancelled."""
        while True:
            await self._clock.sleep(_PERIOD_S)
            families = await asyncio.to_thread(process_families, self._proc, self._running())
            used_ns = {key: ns for key, (ns, _) in families.items()}
            self._looks.append(_Look(self._clock.monotonic(), used_ns, machine_cpu_s()))

    async def usage(self, node: str, window_s: float = 0) -> NodeUsage:
        """The resources that each pod uses now, and all pods together.

        Args:
            node: this node's name.
            window_s: the time over which to average processor time, or 0 for the default. The window begins at an
                earlier measurement, so it is longer unless the caller asks at this interval.
        """
        running = self._running()
        families, memory = await asyncio.to_thread(_measure, self._proc, running)
        now_s, now_ms = self._clock.monotonic(), self._clock.wall_ms()
        since = self._looks[0]
        if window_s:
            latest_s = now_s - _SLACK * max(window_s, _WINDOW_MIN_S)
            old_enough = (look for look in (*self._looks, *self._requested) if look.at_s <= latest_s)
            since = max((since, *old_enough), key=lambda look: look.at_s)
            if not self._requested or now_s - self._requested[-1].at_s >= _WINDOW_MIN_S / 2:
                self._requested.append(_Look(now_s, {key: ns for key, (ns, _) in families.items()}, machine_cpu_s()))
        told = NodeUsage(node=node, at_ms=now_ms, window_ms=round((now_s - since.at_s) * 1000))
        for info in running:
            worker = self._pods.workers.get(info.pod_uid)
            if worker is None:
                continue
            cpu_nanocores = self._nanocores_since(since, info, families[info.id][0])
            told.containers.add(
                namespace=worker.pod.metadata.namespace,
                pod=worker.pod.metadata.name,
                container=info.name,
                cpu_nanocores=cpu_nanocores,
                memory_bytes=memory[info.id],
            )
            told.cpu_nanocores += cpu_nanocores
            told.memory_bytes += memory[info.id]
        return told

    def nanocores(self, info: ContainerInfo, used_ns: int) -> int:
        """Return the recent use of processors by a container whose processes have used ``used_ns`` until now."""
        return self._nanocores_since(self._looks[0], info, used_ns)

    def _nanocores_since(self, since: _Look, info: ContainerInfo, used_ns: int) -> int:
        passed_s = self._clock.monotonic() - since.at_s
        if info.id in since.used_ns:
            used_ns = max(used_ns - since.used_ns[info.id], 0)
        else:  # the container, or this agent, has started after the last measurement
            passed_s = max((self._clock.wall_ms() - info.started_at_ms) / 1000, _WINDOW_MIN_S)
        return round(used_ns / max(passed_s, _SLACK * _WINDOW_MIN_S))

    def machine_nanocores(self, used_s: float) -> int:
        """Return the recent use of processors by the machine, from the result of :func:`machine_cpu_s`."""
        since = self._looks[0]
        return round(max(used_s - since.machine_s, 0) * 1e9 / max(self._clock.monotonic() - since.at_s, 1.0))

    def _running(self) -> list[ContainerInfo]:
        return [one for one in self._runtime.list_containers() if one.state is ContainerState.RUNNING and one.pid]


def _measure(proc: Path, running: Sequence[ContainerInfo]) -> tuple[dict[str, tuple[int, list[int]]], dict[str, int]]:
    families = process_families(proc, running)
    return families, {key: sum(used_bytes(pid, proc) for pid in pids) for key, (_, pids) in families.items()}


def process_families(proc: Path, running: Sequence[ContainerInfo]) -> dict[str, tuple[int, list[int]]]:
    """Return the processor time in nanoseconds and the processes of each container, by its ID. Call this in a
    thread."""
    if not running:
        return {}
    ticks: dict[int, int] = {}
    children: dict[int, list[int]] = {}
    for pid in filter(str.isdigit, os.listdir(proc)):
        with suppress(OSError), open(f"{proc}/{pid}/stat", "rb", buffering=0) as stat:  # the process may have ended
            # The name of the command is in brackets, and can contain any character. The state, the parent and other
            # fields follow. Fields 11 to 14 are the times in user and kernel mode, of the process itself and of its
            # ended children.
            fields = stat.readall().rpartition(b")")[2].split()
            ticks[int(pid)] = sum(map(int, fields[11:15]))
            children.setdefault(int(fields[1]), []).append(int(pid))
    found = {}
    for info in running:
        family = [info.pid]
        for member in family:
            family += children.get(member, ())
        found[info.id] = sum(ticks.get(pid, 0) for pid in family) * _TICK_NS, family
    return found
