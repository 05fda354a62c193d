"""Evicts pods. While the node is low on memory, disk space or process IDs, it evicts one pod after the other. It also
evicts pods that use more disk space than their limits allow.

By default, ``reserves`` evicts only pods that have caused a shortage, because the machine may have other uses. For the
user's own thresholds, ``pressure`` decides as a kubelet does. The files of an evicted pod are removed at once.
Otherwise the next pod would be evicted because of them. **The data of claims and hostPath volumes are never removed.**
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import psutil

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.files.directories import disk_bytes, files_below, remove_tree
from controlplane.base.limits import MIB
from node.kubelet.consumption import Consumption, has_ended
from node.kubelet.pod_scope import Events
from node.kubelet.pod_worker import PodWorker
from node.kubelet.pods import NodePods
from node.kubelet.reserves import ReserveGuard
from node.kubelet.usage import UsageMeter
from node.layout import Layout
from node.rules.pressure import (
    SIGNALS,
    ContainerUsage,
    GracePeriods,
    MetThreshold,
    NodePressure,
    Observation,
    Threshold,
    met,
    over_storage_limit,
    ranked,
    why_evicted,
)
from node.rules.reconcile import grace_s_of
from node.rules.reserves import ReserveRule
from node.runtime.base import ContainerRuntimeError, Runtime
from node.storage.memory_volumes import release_memory
from node.storage.shared_memory_volumes import release_shared_memory

__all__ = ["Evictions", "observe"]

log = logging.getLogger("quarterdeck.eviction")

#: The interval at which the available resources are checked.
_LOOK_S: Final = 1.0
#: The longest wait for the end of an evicted pod before the next pod is evicted.
_END_S_MAX: Final = 30.0
#: The minimum pause between two measurements of the disk usage of pods with a limit. Measurements take at most a
#: twentieth of the time.
_WALK_S: Final = 10.0
_WALK_SHARE: Final = 20
#: A pod that has filled the disk keeps its logs if they are not larger than this.
_LOG_BYTES_KEPT: Final = 8 * MIB


class Evictions:
    """Evicts pods when a resource of this node runs short.

    Args:
        transition_s: the time for which a condition stays true after its threshold was last met.
        pod_grace_s_max: the longest grace period of a pod that is evicted for a soft threshold; below 0: the pod's own
            grace period.
        look: measures the available resources; None: :func:`observe`.
        reserves: the resources that pods must not use up. They need ``runtime``.
        events: records an Event if the files of a pod that has already ended are removed.
        consumption: measures for ``reserves``; None: measure the machine.
    """

    def __init__(
        self,
        pods: NodePods,
        layout: Layout,
        usage: UsageMeter,
        clock: Clock,
        *,
        thresholds: Sequence[Threshold],
        transition_s: float,
        pod_grace_s_max: float = 0.0,
        look: Callable[[Path], Mapping[str, Observation]] | None = None,
        reserves: Sequence[ReserveRule] = (),
        runtime: Runtime | None = None,
        events: Events | None = None,
        consumption: Consumption | None = None,
    ) -> None:
        self._runtime = runtime
        self._events = events
        self._guards: list[ReserveGuard] = []
        if runtime is not None:
            meter = consumption or Consumption(layout, runtime)
            self._guards = [
                ReserveGuard(
                    rule, pods, layout, meter, clock, note=self._note, relieve=partial(self._end_culprit, rule.signal)
                )
                for rule in reserves
            ]
        self._look = look or observe
        self._pods = pods
        #: Only a runtime that keeps the files of containers outside the pod's directory has this method.
        self._layer_bytes: Any = getattr(runtime, "layer_bytes", None)
        self._layout = layout
        self._usage = usage
        self._clock = clock
        self._thresholds = thresholds
        self._pressures = NodePressure(transition_s)
        self._grace_periods = GracePeriods()
        self._pod_grace_s_max = pod_grace_s_max

    @property
    def pressures(self) -> Sequence[str]:
        """The types of the node's conditions that are true, such as ``MemoryPressure``."""
        return self._pressures.types

    async def run(self) -> None:
        """Check resources and evict pods until this call is cancelled."""
        guards = [guard.run() for guard in self._guards]
        await run_until_first(self._keep_limits(), *guards, *([self._keep_thresholds()] if self._thresholds else []))

    def _note(self, found: list[MetThreshold]) -> None:
        self._pressures.note(found, self._clock.monotonic())
        self._pods.pressures = self._pressures.types

    # -- reserves ----------------------------------------------------------------------------------------------------

    async def _end_culprit(self, signal: str, worker: PodWorker, message: str) -> None:
        """Kill a pod, even one that is already stopping. Remove its own files, also if it had ended before."""
        if not has_ended(worker):
            self._pods.evict(worker, message, signal=signal)
            worker.stop(0)
            await run_until_first(worker.wait_stopped(), self._clock.sleep(_END_S_MAX))
        elif self._events is not None:
            self._events.event(worker.pod, "Warning", "EphemeralFilesRemoved", message)
        if has_ended(worker):
            await self._free(worker)

    async def _free(self, worker: PodWorker) -> None:
        """Remove the files of a pod that has ended."""
        await asyncio.to_thread(_remove_written, self._layout, worker)
        if self._runtime is None or "DiskPressure" not in self.pressures:
            return
        for logs in (self._layout.logs(worker.uid), self._layout.log_copies(worker.uid)):
            await asyncio.to_thread(_cut_logs, logs)
        for info in self._runtime.list_containers():
            if info.pod_uid == worker.uid and info.log_is_cri:  # only its removal frees a container's writable layer
                try:
                    await self._runtime.remove_container(info.id)
                except ContainerRuntimeError as error:
                    log.warning("not removed pod=%s container=%s why=%s", worker.uid, info.name, error)

    # -- pressure ----------------------------------------------------------------------------------------------------

    async def _keep_thresholds(self) -> None:
        while True:
            if due := await self._due():
                await self._relieve(due[0])
            await self._clock.sleep(_LOOK_S)

    async def _due(self) -> list[MetThreshold]:
        """Measure the available resources. Return the thresholds for which a pod must be evicted, hard thresholds
        first."""
        found = met(self._thresholds, await asyncio.to_thread(self._look, self._layout.root))
        self._note(found)
        return self._grace_periods.over(found, self._clock.monotonic())

    async def _relieve(self, found: MetThreshold) -> None:
        """Evict the first pod in the order of eviction, and wait for its end."""
        _, what, resource = SIGNALS[found.threshold.signal]
        order = ranked(await self._uses(resource), resource)
        if not order:
            return  # all pods are critical
        first = order[0]
        worker = self._pods.workers.get(first.pod.metadata.uid)
        if worker is None:
            return  # the pod has ended while the usage was measured
        log.warning("event=node_pressure low=%s available=%d threshold=%s", what, found.available, found.threshold.text)
        grace_s = 0.0
        if found.threshold.grace_s:
            own_s = grace_s_of(first.pod)
            grace_s = own_s if self._pod_grace_s_max < 0 else min(own_s, self._pod_grace_s_max)
        await self._evict(worker, why_evicted(found, first), found.threshold.signal, disrupted=True, grace_s=grace_s)

    async def _uses(self, resource: str) -> list[ContainerUsage]:
        workers = [worker for worker in self._pods.workers.values() if worker.running and not worker.observed.stopping]
        if resource != "memory":
            return [ContainerUsage(one.pod, (await self._walk(one))[0] if resource else {}) for one in workers]
        used: dict[tuple[str, str], dict[str, int]] = {}
        for container in (await self._usage.usage("")).containers:
            used.setdefault((container.namespace, container.pod), {})[container.container] = container.memory_bytes
        return [
            ContainerUsage(one.pod, used.get((one.pod.metadata.namespace, one.pod.metadata.name), {}))
            for one in workers
        ]

    # -- limits ------------------------------------------------------------------------------------------------------

    async def _keep_limits(self) -> None:
        pause_s = _WALK_S
        while True:
            await self._clock.sleep(pause_s)
            began_s = self._clock.monotonic()
            for worker in list(self._pods.workers.values()):
                spec = worker.pod.spec
                counted = (*spec.initContainers, *spec.containers)
                limited = {one.name for one in counted if "ephemeral-storage" in one.resources.limits}
                if limited and worker.running and not worker.observed.stopping:
                    used, total = await self._walk(worker)
                    message = over_storage_limit(worker.pod, {name: used.get(name, 0) for name in limited}, total)
                    if message:
                        whose = "container" if message.startswith("Container ") else "pod"
                        await self._evict(worker, message, f"ephemeral{whose}fs.limit")
            pause_s = max(_WALK_S, (self._clock.monotonic() - began_s) * _WALK_SHARE)

    async def _walk(self, worker: PodWorker) -> tuple[dict[str, int], int]:
        """Return the bytes that each container of a pod has written, and all bytes of the pod on the disk."""
        used, total = await asyncio.to_thread(_written, self._layout, worker)
        for name in filter(worker.is_running, used) if self._layer_bytes else ():
            try:
                size = await self._layer_bytes(worker.container_id(name))
            except ContainerRuntimeError as error:
                log.warning("event=layer_not_measured pod=%s container=%s why=%s", worker.uid, name, error)
            else:
                used[name], total = used[name] + size, total + size
        return used, total

    async def _evict(
        self, worker: PodWorker, message: str, signal: str, *, disrupted: bool = False, grace_s: float = 0.0
    ) -> None:
        if not self._pods.evict(worker, message, disrupted=disrupted, grace_s=grace_s, signal=signal):
            return
        if grace_s:
            await run_until_first(worker.wait_stopped(), self._clock.sleep(grace_s), self._until_hard())
            if not worker.observed.stopped:
                worker.stop(0)
        await run_until_first(worker.wait_stopped(), self._clock.sleep(_END_S_MAX))
        if worker.observed.stopped:
            await asyncio.to_thread(_remove_written, self._layout, worker)

    async def _until_hard(self) -> None:
        """Wait until a hard threshold is met."""
        while not any(one.threshold.grace_s == 0 for one in await self._due()):
            await self._clock.sleep(_LOOK_S)


def observe(state_dir: Path) -> dict[str, Observation]:
    """Measure the available resources by signal. Call this in a thread, because a disk can be slow."""
    memory = psutil.virtual_memory()
    seen = {"memory.available": Observation(memory.available, memory.total)}
    with suppress(OSError):
        disk, inodes = shutil.disk_usage(state_dir), os.statvfs(state_dir)
        seen["nodefs.available"] = Observation(disk.free, disk.total)
        if inodes.f_files:  # some file systems have no limit of inodes
            seen["nodefs.inodesFree"] = Observation(inodes.f_favail, inodes.f_files)
    with suppress(OSError, ValueError, IndexError):
        most = min(int(Path(f"/proc/sys/kernel/{name}").read_text()) for name in ("pid_max", "threads-max"))
        running = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[2])
        seen["pid.available"] = Observation(most - running, most)
    return seen


def _written(layout: Layout, worker: PodWorker) -> tuple[dict[str, int], int]:
    uid = worker.uid
    of_containers = {}
    spec = worker.pod.spec
    for container in (*(one for one in spec.initContainers if worker.is_running(one.name)), *spec.containers):
        log_files = layout.log(uid, container.name, 0).parent
        of_containers[container.name] = sum(map(disk_bytes, (layout.container_dir(uid, container.name), log_files)))
    logs = layout.logs(uid)
    elsewhere = disk_bytes(logs.resolve()) if logs.is_symlink() else 0
    return of_containers, disk_bytes(layout.pod(uid)) + elsewhere


def _remove_written(layout: Layout, worker: PodWorker) -> None:
    """Remove all files of an evicted pod except its logs, which show what has happened."""
    uid = worker.uid
    try:
        release_memory(layout, worker.pod)
        release_shared_memory(layout, worker.uid)
    except OSError as error:
        log.warning("event=memory-not-released pod=%s why=%s", uid, error)
    spec = worker.pod.spec
    own = [layout.container_dir(uid, container.name) for container in (*spec.initContainers, *spec.containers)]
    for directory in (*own, layout.volumes(uid), layout.tmp(uid)):
        try:
            remove_tree(directory)
        except FileNotFoundError:
            continue
        except OSError as error:
            log.warning("not removed pod=%s directory=%s why=%s", uid, directory, error)


def _cut_logs(directory: Path) -> None:
    """Empty the log files of an ended pod, if they are so large that they may be what has filled the disk."""
    if disk_bytes(directory) > _LOG_BYTES_KEPT:
        for entry in files_below(directory):
            try:
                if entry.is_file(follow_symlinks=False):
                    os.truncate(entry.path, 0)
            except OSError as error:
                log.warning("log not emptied path=%s why=%s", entry.path, error)
