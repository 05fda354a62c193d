"""Runs programs that must not outlive this process."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from controlplane.base.event_loop.cancellation import keep_cancellation, shielded

__all__ = ["TetheredProgram", "tethered"]

_HELPER: Final = Path(__file__).parents[1] / "tether_helper.py"
_LINE_BYTES_MAX: Final = 4 << 20
_ERROR_LINES_MAX: Final = 50
#: The helper kills an interrupted program after five seconds. After this time, the helper itself hangs.
_END_S: Final = 10.0
#: The event loop keeps only weak references to tasks, and these may outlive a cancelled caller.
_endings: Final[set[asyncio.Task[None]]] = set()


class TetheredProgram:
    """A running program. ``errors`` has the last lines of its standard error, and ``error_count`` counts all."""

    def __init__(
        self, process: subprocess.Popen[bytes], output: asyncio.StreamReader, errors: asyncio.StreamReader
    ) -> None:
        self._process = process
        self.output = output
        self.errors: deque[str] = deque(maxlen=_ERROR_LINES_MAX)
        self.error_count = 0
        self._reading = asyncio.ensure_future(self._read_errors(errors))

    async def _read_errors(self, errors: asyncio.StreamReader) -> None:
        async for line in errors:
            if text := line.decode(errors="replace").strip():
                self.errors.append(text)
                self.error_count += 1

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    @property
    def helper_pid(self) -> int:
        """The ID of the program's parent process."""
        return self._process.pid

    def interrupt(self) -> None:
        """Send SIGINT, and SIGKILL after five seconds."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        if not self.has_ended:
            self._signal_group(signal.SIGCONT)
            asyncio.get_running_loop().call_later(_END_S, self._signal_group, signal.SIGKILL)

    def _signal_group(self, number: int) -> None:
        if not self.has_ended:  # otherwise the ID may belong to another group
            with suppress(ProcessLookupError, PermissionError):  # it has just ended, or belongs to another user
                os.killpg(self._process.pid, number)

    async def wait(self) -> int:
        """Discard the rest of the output, and return the exit code."""
        while await self.output.read(1 << 20):
            pass
        await shielded(self._reading)
        return await asyncio.to_thread(self._process.wait)  # it has closed its output, so it ends in a moment


async def _channel(ours: ExitStack, theirs: ExitStack) -> tuple[asyncio.StreamReader, int]:
    """Return a reader and the descriptor that writes to it. Use sockets, because uvloop closes a pipe twice."""
    reading, writing = socket.socketpair()
    theirs.enter_context(writing)
    reader, writer = await asyncio.open_unix_connection(sock=reading, limit=_LINE_BYTES_MAX)
    ours.callback(writer.close)
    return reader, writing.fileno()


async def _close_after(program: TetheredProgram, channels: ExitStack) -> None:
    """Keep the channels open until the program ends, because SIGPIPE would stop its cleanup."""
    with channels:
        await program.wait()


@asynccontextmanager
async def tethered(
    argv: Sequence[str], *, env: Mapping[str, str] | None = None, cwd: Path | None = None, prefix: Sequence[str] = ()
) -> AsyncIterator[TetheredProgram]:
    """Start a program. It is interrupted when the block or this process ends. Raises OSError.

    Args:
        prefix: a command that runs its further arguments as another user.
    """
    with ExitStack() as ours:
        with ExitStack() as theirs:
            output, stdout = await _channel(ours, theirs)
            errors, stderr = await _channel(ours, theirs)
            # Popen uses vfork. uvloop's subprocesses may use fork, and gRPC's fork handlers then crash some of them.
            process = subprocess.Popen(  # noqa: ASYNC220 - returns once the program is loaded
                [*prefix, sys.executable, "-IS", _HELPER, *argv],
                stdin=subprocess.PIPE, stdout=stdout, stderr=stderr, env=env, cwd=cwd, start_new_session=True,
            )  # fmt: skip
        program = TetheredProgram(process, output, errors)
        try:
            yield program
        finally:
            program.interrupt()
            ending = asyncio.create_task(_close_after(program, ours.pop_all()))
            _endings.add(ending)
            ending.add_done_callback(_endings.discard)
            with keep_cancellation():
                await shielded(ending)
