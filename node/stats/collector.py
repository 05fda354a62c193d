"""Measures the node when a scrape asks, and lets concurrent scrapes share the result.

The event loop only lists the pods. Threads measure and format, so that a scrape does not delay heartbeats.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import shielded
from node.kubelet.consumption import has_ended
from node.kubelet.pods import NodePods
from node.kubelet.usage import UsageMeter
from node.layout import Layout
from node.runtime.base import ContainerInfo, ContainerState, Runtime
from node.stats.cadvisor import cadvisor_metrics
from node.stats.containers import ContainerStats, Measurement, RunningPod, measure_machine, measure_pods
from node.stats.disks import DiskMeter
from node.stats.summary import Summary
from node.stats.volume_metrics import volume_metrics
from node.storage.slow_calls import in_own_thread

__all__ = ["NodeStats", "Shared"]


#: A result is used again for ten times as long as it has taken, within these limits.
_KEPT_FACTOR: Final = 10
_KEPT_S_MIN, _KEPT_S_MAX = 1.0, 5.0


class Shared[T]:
    """Runs ``work`` once for all callers that come while it runs, or shortly after it has succeeded."""

    def __init__(self, work: Callable[[], Coroutine[Any, Any, T]], clock: Clock) -> None:
        self._work = work
        self._clock = clock
        self._task: asyncio.Task[T] | None = None
        self._kept_until_s = float("-inf")

    async def get(self) -> T:
        """Return the result, or raise the exception of the work. A caller that is cancelled does not end the work."""
        if self._task is None or (self._task.done() and self._clock.monotonic() >= self._kept_until_s):
            self._task = asyncio.create_task(self._run())
        return await shielded(self._task)

    async def stop(self) -> None:
        """Cancel the work."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> T:
        began_s = self._clock.monotonic()
        result = await self._work()
        now_s = self._clock.monotonic()
        self._kept_until_s = now_s + min(max((now_s - began_s) * _KEPT_FACTOR, _KEPT_S_MIN), _KEPT_S_MAX)
        return result


class NodeStats:
    """The usage of the node ``node``. ``proc`` is the directory in which the kernel lists processes.

    Attributes:
        measurement: the figures of the machine and the containers.
        cadvisor, summary, short_summary: the bodies of ``/metrics/cadvisor`` and ``/stats/summary``, and of the latter
            with ``only_cpu_and_memory``.
        volumes: the metrics of volumes.
    """

    def __init__(
        self,
        node: str,
        layout: Layout,
        pods: NodePods,
        runtime: Runtime,
        usage: UsageMeter,
        clock: Clock,
        proc: Path = Path("/proc"),
    ) -> None:
        self._node = node
        self._layout = layout
        self._pods = pods
        self._runtime = runtime
        self._usage = usage
        self._clock = clock
        self._proc = proc
        self._disks = DiskMeter(layout, clock)
        self._earlier: dict[str, ContainerStats] = {}
        self.measurement = Shared(self._measure, clock)
        self.cadvisor = Shared(self._cadvisor, clock)
        self.summary = Shared(partial(self._summary, with_disks=True), clock)
        self.short_summary = Shared(partial(self._summary, with_disks=False), clock)
        self.volumes = Shared(self._volumes, clock)

    async def stop(self) -> None:
        """Abandon all measurements."""
        for shared in (self.cadvisor, self.summary, self.short_summary, self.volumes, self.measurement):
            await shared.stop()
        await self._disks.stop()

    def _running_pods(self) -> list[RunningPod]:
        containers: dict[str, list[ContainerInfo]] = {}
        for info in self._runtime.list_containers():
            if info.state is ContainerState.RUNNING and info.pid:
                containers.setdefault(info.pod_uid, []).append(info)
        return [
            RunningPod(worker.pod, worker.started_at_s, containers.get(uid, ()))
            for uid, worker in self._pods.workers.items()
            if not has_ended(worker)
        ]

    async def _measure(self) -> Measurement:
        pods, proc, at_ms = self._running_pods(), self._proc, self._clock.wall_ms()
        measured = await in_own_thread(
            lambda: Measurement(at_ms, measure_machine(proc), measure_pods(pods, self._earlier, self._layout, proc))
        )
        self._earlier = {one.info.id: one for pod in measured.pods for one in pod.containers}
        nanocores = {key: self._usage.nanocores(one.info, one.process_cpu_ns) for key, one in self._earlier.items()}
        nanocores[""] = self._usage.machine_nanocores(measured.machine.cpu_s)
        return replace(measured, nanocores=nanocores)

    async def _cadvisor(self) -> bytes:
        disks = await self._disks.own_files(self._running_pods())
        return await in_own_thread(partial(cadvisor_metrics, await self.measurement.get(), disks))

    async def _summary(self, *, with_disks: bool) -> bytes:
        disks = None
        if with_disks:
            pods = self._running_pods()
            own, shared = await asyncio.gather(self._disks.own_files(pods), self._disks.shared_volumes(pods))
            disks = own | shared
        summary = Summary(self._node, await self.measurement.get(), disks)
        return await in_own_thread(lambda: json.dumps(summary.as_json()).encode())

    async def _volumes(self) -> bytes:
        pods, set_up = self._running_pods(), {info.pod_uid for info in self._runtime.list_containers()}
        disks = await self._disks.shared_volumes(pods)
        return await in_own_thread(partial(volume_metrics, [one.pod for one in pods], set_up, disks))
