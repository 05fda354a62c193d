"""Limits the memory and processor time of runs: with control groups if possible, and else by measuring memory and
by nice values. Also keeps processor time and memory for the rest of the machine."""

from __future__ import annotations

import asyncio
import itertools
import logging
import signal
import time
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

import psutil

from controlplane.base.clock import Clock, next_tick, until_tick_s
from controlplane.base.limits import MIB
from node.rules.resize import ContainerSize
from node.runtime import memory, priorities, procs
from node.runtime.available_memory import available_memory
from node.runtime.base import ContainerConfig
from node.runtime.control_groups import PODS_SHARES, ControlGroups
from node.runtime.cri.messages import group_settings, resources_of
from node.runtime.record import ContainerRecord
from node.runtime.runs import ContainerRun

__all__ = ["RunLimits"]

log = logging.getLogger("quarterdeck.runtime")

#: The interval of memory checks for containers that have a memory limit, but no control group.
_MEMORY_INTERVAL_S = 0.25
#: Containers that use less than half of their limit are included only in every fourth memory check.
_FAR_LOOKS = 4
#: All pods together get the machine's memory without this fraction of it, or without this amount if that is less.
_KEPT_SHARE, _KEPT_BYTES_MAX = 4, 512 * MIB
#: The interval at which nice values are checked, the pause after a change that the kernel has refused for now, and the
#: fraction of the time that the checks take at most.
_PRIORITY_INTERVAL_S, _PRIORITY_RETRY_S, _PRIORITY_SHARE = 0.5, 0.1, 20


class RunLimits:
    """The limits of all runs of a node. ``reserved`` has the words of ``--reserve``. ``spec.resources`` also limits
    the sum of a pod's containers."""

    def __init__(self, reserved: Collection[str] = ()) -> None:
        self._keeps_cpu, self._keeps_memory = "cpu" in reserved, "memory" in reserved
        self._memory_groups: ControlGroups | None = None
        self._cpu_groups: ControlGroups | None = None

    def find_groups(self) -> None:
        """Find the control groups that this agent may use."""
        self._memory_groups = ControlGroups.find()
        self._cpu_groups = ControlGroups.find(controller="cpu")

    def reserve(self, state_dir: Path) -> None:
        """Create the control groups for all pods, after :meth:`find_groups`. Call this in a thread."""
        if not (self._keeps_cpu or self._keeps_memory):
            return
        # With version 2, a container has one group for both controllers, so both need the same parent.
        try:
            if self._cpu_groups is not None:
                self._cpu_groups = self._cpu_groups.for_pods(state_dir, "cpu")
                self._cpu_groups.weigh(PODS_SHARES if self._keeps_cpu else 1024)
        except OSError as error:
            log.warning("event=no_group_for_pods controller=cpu why=%s", error)
            self._cpu_groups = None
        try:
            if self._memory_groups is not None:
                capacity = available_memory().capacity
                kept = min(capacity // _KEPT_SHARE, _KEPT_BYTES_MAX) if self._keeps_memory else 0
                self._memory_groups = self._memory_groups.for_pods(state_dir, "memory")
                self._memory_groups.limit_all(capacity - kept)
        except OSError as error:
            log.warning("event=no_group_for_pods controller=memory why=%s", error)
            self._memory_groups = None

    def close(self) -> None:
        """Release the control groups for all pods."""
        for groups in filter(None, (self._cpu_groups, self._memory_groups)):
            groups.close()

    def start(self, run: ContainerRun, config: ContainerConfig) -> None:
        """Set the limits and the priorities of a container whose first process has just started. Raises OSError."""
        self.apply(run, config.memory_bytes_max, config.cpu_millis_max, ContainerSize.of(config.pod, config.container))
        if self._keeps_cpu and not run.record.cpu_group:
            priorities.start_low(run.record.pid, run.record.cpu_millis)
        if self._keeps_memory and run.root is None:  # the helper does this for a container with an image
            score = resources_of(config.pod, config.container, psutil.virtual_memory().total).oom_score_adj
            procs.raise_oom_score(run.record.pid, score)

    def apply(self, run: ContainerRun, bytes_max: int, millis_max: int, size: ContainerSize | None = None) -> None:
        """Set the limits of a running container, and note them in its record. 0 means no limit. ``size`` has the
        request that weighs the container against others.

        Raises:
            OSError: an existing control group refuses its new limit.
        """
        record = run.record
        is_new = not (record.cpu_group or record.memory_group)
        whole = ContainerSize(size.of_pod, size.of_pod) if size is not None and size.of_pod.ByteSize() else None
        in_pod = is_new and whole is not None
        self._limit_pod(record.pod_uid, whole, must=not is_new)
        if self._memory_groups is not None and record.memory_group:
            self._memory_groups.beside(record.memory_group, "").hold(record.id, record.pid, bytes_max)
        if self._cpu_groups is not None and record.cpu_group:
            self._cpu_groups.beside(record.cpu_group, "").slow_down(record.id, record.pid, millis_max)
        run.update(cpu_group=record.cpu_group or self._cpu_group(record, millis_max, in_pod=in_pod))
        run.update(
            memory_bytes_max=bytes_max,
            memory_group=record.memory_group or self._memory_group(run.record, bytes_max, in_pod=in_pod),
        )
        self._limit_pod(record.pod_uid, whole, must=not is_new)
        if size is not None and self._keeps_cpu:
            shares = group_settings(size).cpu_shares
            run.update(cpu_millis=shares * 1000 // 1024)
            if self._cpu_groups is not None and run.record.cpu_group:
                self._cpu_groups.weigh(shares, Path(run.record.cpu_group))

    def _limit_pod(self, uid: str, whole: ContainerSize | None, *, must: bool) -> None:
        """Give a pod's groups its size. Raises OSError if it ``must`` succeed; a container's start does not need it."""
        try:
            if whole is not None and self._cpu_groups is not None:
                self._cpu_groups.slow_down_pod(uid, whole.limit("cpu"), group_settings(whole).cpu_shares)
            if whole is not None and self._memory_groups is not None:
                self._memory_groups.hold_pod(uid, whole.limit("memory"))
        except OSError as error:
            if must:
                raise
            log.warning("event=pod_limit_not_set pod=%s why=%s", uid, error)

    def _memory_group(self, record: ContainerRecord, bytes_max: int, *, in_pod: bool) -> str:
        if self._memory_groups is None or not (bytes_max or self._keeps_memory):
            return ""
        try:
            parent = self._memory_groups.for_pod(record.pod_uid) if in_pod else self._memory_groups
            return str(parent.beside("", record.cpu_group).hold(record.id, record.pid, bytes_max))
        except OSError as error:
            log.warning("no control group, memory is measured container=%s why=%s", record.id, error)
            return ""

    def _cpu_group(self, record: ContainerRecord, millis_max: int, *, in_pod: bool) -> str:
        if self._cpu_groups is None or not (millis_max or self._keeps_cpu):
            return ""
        try:
            parent = self._cpu_groups.for_pod(record.pod_uid) if in_pod else self._cpu_groups
            return str(parent.beside("", record.memory_group).slow_down(record.id, record.pid, millis_max))
        except OSError as error:
            log.warning("no limit on processor time container=%s why=%s", record.id, error)
            return ""

    async def watch_priorities(self, runs: Iterable[ContainerRun], clock: Clock) -> None:
        """Adjust the nice values of the runs without a control group while the processors are busy, until this call is
        cancelled. ``runs`` is a live view."""
        pause_s = _PRIORITY_INTERVAL_S
        while self._keeps_cpu:
            await clock.sleep(pause_s)
            pause_s = until_tick_s(clock, _PRIORITY_INTERVAL_S)
            loose = {run.record.pid: run for run in runs if not run.record.cpu_group and run.pidfd >= 0}
            if loose and priorities.is_busy():
                requests = {pid: run.record.cpu_millis for pid, run in loose.items()}
                is_done, took_s = await asyncio.to_thread(_timed_rebalance, requests, _commands_of(loose))
                pause_s = max(pause_s, took_s * _PRIORITY_SHARE) if is_done else _PRIORITY_RETRY_S

    async def watch_memory(self, runs: Iterable[ContainerRun], clock: Clock) -> None:
        """Kill the runs without a control group that exceed their memory limit, until this call is cancelled.
        ``runs`` is a live view."""
        far: set[int] = set()
        for look in itertools.count():
            has_groups = self._memory_groups is not None and all(run.record.memory_group for run in runs)
            await next_tick(clock, _MEMORY_INTERVAL_S * (_FAR_LOOKS if has_groups else 1))
            limited = {
                run.record.pid: run
                for run in runs
                if run.record.memory_bytes_max and not run.record.memory_group and run.pidfd >= 0
                if look % _FAR_LOOKS == 0 or run.record.pid not in far
            }
            if not limited:
                continue
            limits = {pid: run.record.memory_bytes_max for pid, run in limited.items()}
            shares = await asyncio.to_thread(memory.used_shares, limits, _commands_of(limited))
            far = (far - shares.keys()) | {pid for pid, share in shares.items() if share < 0.5}
            for run in (limited[pid] for pid, share in shares.items() if share > 1):
                run.out_of_memory = run.send_signal(signal.SIGKILL)


def _commands_of(runs: Mapping[int, ContainerRun]) -> dict[int, list[int]]:
    return {pid: [command.pid for command in run.commands if not command.ended.is_set()] for pid, run in runs.items()}


def _timed_rebalance(requests: Mapping[int, int], commands: Mapping[int, list[int]]) -> tuple[bool, float]:
    began_s = time.thread_time()
    return priorities.rebalance(requests, commands), time.thread_time() - began_s
