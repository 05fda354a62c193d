"""Limits the memory and processor time of runs: with control groups if possible, and else by measuring memory."""

from __future__ import annotations

import asyncio
import itertools
import logging
import signal
from collections.abc import Iterable

from controlplane.base.clock import Clock
from node.runtime import memory
from node.runtime.control_groups import ControlGroups
from node.runtime.runs import ContainerRun

__all__ = ["RunLimits"]

log = logging.getLogger("quarterdeck.runtime")

#: The interval of memory checks for containers that have a memory limit, but no control group.
_MEMORY_INTERVAL_S = 0.25
#: Containers that use less than half of their limit are included only in every fourth memory check.
_FAR_LOOKS = 4


class RunLimits:
    """The limits of all runs of a node."""

    def __init__(self) -> None:
        self._memory_groups: ControlGroups | None = None
        self._cpu_groups: ControlGroups | None = None

    def find_groups(self) -> None:
        """Find the control groups that this agent may use."""
        self._memory_groups = ControlGroups.find()
        self._cpu_groups = ControlGroups.find(controller="cpu")

    def apply(self, run: ContainerRun, bytes_max: int, millis_max: int) -> None:
        """Set the limits of a running container, and note them in its record. 0 means no limit.

        Raises:
            OSError: an existing control group refuses its new limit.
        """
        record = run.record
        if self._memory_groups is not None and record.memory_group:
            self._memory_groups.hold(record.id, record.pid, bytes_max)
        if self._cpu_groups is not None and record.cpu_group:
            self._cpu_groups.slow_down(record.id, record.pid, millis_max)
        run.update(
            memory_bytes_max=bytes_max,
            memory_group=record.memory_group or self._memory_group(record.id, record.pid, bytes_max),
            cpu_group=record.cpu_group or self._cpu_group(record.id, record.pid, millis_max),
        )

    def _memory_group(self, container_id: str, pid: int, bytes_max: int) -> str:
        if self._memory_groups is None or not bytes_max:
            return ""
        try:
            return str(self._memory_groups.hold(container_id, pid, bytes_max))
        except OSError as error:
            log.warning("no control group, memory is measured container=%s why=%s", container_id, error)
            return ""

    def _cpu_group(self, container_id: str, pid: int, millis_max: int) -> str:
        if self._cpu_groups is None or not millis_max:
            return ""
        try:
            return str(self._cpu_groups.slow_down(container_id, pid, millis_max))
        except OSError as error:
            log.warning("no limit on processor time container=%s why=%s", container_id, error)
            return ""

    async def watch_memory(self, runs: Iterable[ContainerRun], clock: Clock) -> None:
        """Kill the runs without a control group that exceed their memory limit, until this call is cancelled.
        ``runs`` is a live view."""
        far: set[int] = set()
        for look in itertools.count():
            await clock.sleep(_MEMORY_INTERVAL_S)
            limited = {
                run.record.pid: run
                for run in runs
                if run.record.memory_bytes_max and not run.record.memory_group and run.pidfd >= 0
                if look % _FAR_LOOKS == 0 or run.record.pid not in far
            }
            if not limited:
                continue
            limits = {pid: run.record.memory_bytes_max for pid, run in limited.items()}
            beside = {
                pid: [command.pid for command in run.commands if not command.ended.is_set()]
                for pid, run in limited.items()
            }
            shares = await asyncio.to_thread(memory.used_shares, limits, beside)
            far = (far - shares.keys()) | {pid for pid, share in shares.items() if share < 0.5}
            for run in (limited[pid] for pid, share in shares.items() if share > 1):
                run.out_of_memory = run.send_signal(signal.SIGKILL)
