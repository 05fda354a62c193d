"""Runs trials in processes of their own (``worker``), and as many at once as the machine can bear."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.host.capacity import free_bytes, usable_cores
from controlplane.testing.guard import memory_folder
from controlplane.testing.operators.records import Discrepancy, OperatorSetup, TrialOrder, TrialRecord, json_line
from controlplane.testing.operators.webhooks import closed_port_note

__all__ = ["TrialWorkers", "trial_workers"]

_RECORD_BYTES_MAX: Final = 1 << 30
_POLL_S: Final = 0.05
#: Trials mostly wait. For each core, another one starts while fewer than this many work, and fewer than this many run.
_WORKING_PER_CORE: Final = 2
_RUNNING_PER_CORE: Final = 24
_FREE_BYTES_MIN: Final = 768 << 20


@asynccontextmanager
async def trial_workers(setup: OperatorSetup, jobs: int | None) -> AsyncIterator[TrialWorkers]:
    """Start the server of trials. At the end, all operators have ended and all files are removed.

    Raises:
        ConfigError: the API refuses an object of the setup.
    """
    folder = Path(tempfile.mkdtemp(prefix="quarterdeck-", dir=memory_folder()))
    (folder / "setup.json").write_bytes(json_line(setup))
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
        with keep_cancellation():
            await server.wait()
        shutil.rmtree(folder, ignore_errors=True)


class TrialWorkers:
    """Runs trials. ``jobs`` is the most that run at once; None starts more whenever the running ones only wait.

    If the first start of the operator shows that it serves no admission webhooks, all later trials run without them,
    and ``on_note`` is told.
    """

    def __init__(self, address: Path, jobs: int | None) -> None:
        self._address = address
        self.jobs = jobs
        self.on_note: Callable[[str], None] = lambda note: None
        self._has_admission = True
        self._has_run_steps = False
        self._cores = usable_cores()
        self._clock = SystemClock()
        self._running = 0
        self._working = 0
        self._queue: list[tuple[float, int]] = []
        self._tickets = 0

    async def run(
        self,
        order: TrialOrder,
        *,
        rank: float = 0,
        on_start: Callable[[], None] = lambda: None,
        on_idle: Callable[[int, list[Discrepancy]], None] = lambda step, wrong: None,
    ) -> TrialRecord:
        """Wait for room, and run a trial. Cancelling this call ends the trial.

        Args:
            rank: trials with a lower rank start first.
            on_idle: gets the number of a step after which the trial only waits for a repair, and what is wrong.
        """
        await self._wait_for_room(rank)
        self._running += 1
        self._working += 1
        self._has_run_steps |= bool(order.scenario.steps)
        is_working = True
        try:
            on_start()
            reader, writer = await asyncio.open_unix_connection(self._address, limit=_RECORD_BYTES_MAX)
            try:
                writer.write(json_line([order, self._has_admission]))
                while (line := await reader.readline()).endswith(b"\n"):
                    match json.loads(line):
                        case {"record": record}:
                            return TrialRecord.from_json(record)
                        case {"idle": step, "wrong": wrong}:
                            on_idle(step, [Discrepancy(*one) for one in wrong])
                        case {"closed_port": port} if not self._has_run_steps:  # all runs must be alike
                            self._has_admission = False
                            self.on_note(closed_port_note(port))
                        case {"working": works}:
                            self._working += works - is_working
                            is_working = works
            finally:
                writer.transport.abort()
            return TrialRecord(error="the process of the trial was killed; perhaps memory is short, so lower --jobs")
        finally:
            self._running -= 1
            self._working -= is_working

    async def _wait_for_room(self, rank: float) -> None:
        self._tickets += 1
        self._queue.append(ticket := (rank, self._tickets))
        try:
            while ticket != min(self._queue) or not self._has_room():
                await self._clock.sleep(_POLL_S)
        finally:
            self._queue.remove(ticket)

    def _has_room(self) -> bool:
        if self.jobs is not None or not self._running:
            return self._running < (self.jobs or 1)
        return (
            self._working < self._cores * _WORKING_PER_CORE
            and self._running < self._cores * _RUNNING_PER_CORE
            and free_bytes() >= _FREE_BYTES_MIN
        )
