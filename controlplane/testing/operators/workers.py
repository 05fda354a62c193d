"""Runs trials in processes of their own (``worker``), and as many at once as the machine can bear."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.testing.guard import memory_folder
from controlplane.testing.operators.records import OperatorSetup, TrialOrder, TrialRecord

__all__ = ["TrialWorkers", "trial_workers"]

_RECORD_BYTES_MAX: Final = 1 << 30
_POLL_S: Final = 0.1
#: Trials mostly wait. For each core, this many always run; more start while processors are idle.
_PER_CORE: Final = 2
_PER_CORE_MAX: Final = 16
_BUSY_PERCENT: Final = 80
_SAMPLE_S: Final = 0.4
_FREE_BYTES_MIN: Final = 1 << 30


@asynccontextmanager
async def trial_workers(setup: OperatorSetup, jobs: int | None) -> AsyncIterator[TrialWorkers]:
    """Start the server of trials. At the end, all operators have ended and all files are removed.

    Raises:
        ConfigError: the API refuses an object of the setup.
    """
    folder = Path(tempfile.mkdtemp(prefix="quarterdeck-", dir=memory_folder()))
    (folder / "setup.json").write_text(json.dumps(dataclasses.asdict(setup)))
    server = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "controlplane.testing.operators.worker", str(folder)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        start_new_session=True,  # Ctrl-C must not interrupt its cleanup
    )
    assert server.stdin is not None
    assert server.stdout is not None
    try:
        if not (line := await server.stdout.readline()):
            raise QuarterdeckError("the process that runs trials has failed; its output is above")
        if error := json.loads(line).get("error"):
            raise ConfigError(error)
        yield TrialWorkers(folder / "socket", jobs)
    finally:
        server.stdin.close()
        await server.wait()
        shutil.rmtree(folder, ignore_errors=True)


class TrialWorkers:
    """Runs trials. ``jobs`` is the most that run at once; None lets the load of the machine decide."""

    def __init__(self, address: Path, jobs: int | None) -> None:
        self._address = address
        self.jobs = jobs
        self._cores = len(os.sched_getaffinity(0))
        self._clock = SystemClock()
        self._sampled_s = 0.0
        self._running = 0
        self._idle = 0
        self._queue: list[tuple[bool, int]] = []
        self._tickets = 0

    async def run(
        self,
        order: TrialOrder,
        *,
        urgent: bool = True,
        on_start: Callable[[], None] = lambda: None,
        on_idle: Callable[[int], None] = lambda step: None,
    ) -> TrialRecord:
        """Wait for room, and run a trial. Cancelling this call ends the trial.

        Args:
            urgent: start before trials that are not.
            on_idle: gets the number of a step after which the trial only waits.
        """
        await self._wait_for_room(urgent)
        self._running += 1
        is_idle = False
        try:
            on_start()
            reader, writer = await asyncio.open_unix_connection(self._address, limit=_RECORD_BYTES_MAX)
            try:
                writer.write(json.dumps(order, default=_plain).encode() + b"\n")
                while (line := await reader.readline()).endswith(b"\n"):
                    message = json.loads(line)
                    if "record" in message:
                        return TrialRecord.from_json(message["record"])
                    self._idle += not is_idle
                    is_idle = True
                    on_idle(message["idle"])
            finally:
                writer.transport.abort()
            return TrialRecord(error="the process of the trial was killed; perhaps memory is short, so lower --jobs")
        finally:
            self._running -= 1
            self._idle -= is_idle

    async def _wait_for_room(self, urgent: bool) -> None:
        self._tickets += 1
        self._queue.append(ticket := (not urgent, self._tickets))
        try:
            while ticket != min(self._queue) or not self._has_room():
                await self._clock.sleep(_POLL_S)
        finally:
            self._queue.remove(ticket)

    def _has_room(self) -> bool:
        if self.jobs is not None or not self._running:
            return self._running < (self.jobs or 1)
        if self._running >= self._cores * _PER_CORE_MAX or psutil.virtual_memory().available < _FREE_BYTES_MIN:
            return False
        if self._running - self._idle < self._cores * _PER_CORE:
            return True
        if self._clock.monotonic() - self._sampled_s < _SAMPLE_S:
            return False
        self._sampled_s = self._clock.monotonic()
        loads = psutil.cpu_percent(percpu=True)
        own = [loads[core] for core in os.sched_getaffinity(0) if core < len(loads)] or loads
        return sum(own) / len(own) < _BUSY_PERCENT


def _plain(value: object) -> dict[str, object]:
    """Convert a dataclass for JSON, without the deep copy that ``dataclasses.asdict`` makes."""
    assert dataclasses.is_dataclass(value)
    return {one.name: getattr(value, one.name) for one in dataclasses.fields(value)}
