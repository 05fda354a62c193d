"""Runs a user's command in its own process group, with limits for its time and its output."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from chaos.cluster.undo import DeviationError, FaultError
from controlplane.base.event_loop.cancellation import keep_cancellation, shielded

__all__ = ["OUTPUT_BYTES_MAX", "CommandOutcome", "CommandTimeoutError", "run_command"]

#: The end of each output stream that is kept.
OUTPUT_BYTES_MAX: Final = 1024 * 1024
_SHOWN_LINES, _SHOWN_CHARACTERS = 5, 500
#: The time for which a killed command may take to end, and its pipes to close.
_ENDING_S: Final = 1.0


class CommandTimeoutError(DeviationError):
    """A command did not end in time, and was killed."""


@dataclass(frozen=True, slots=True)
class CommandOutcome:
    """The exit status and the output of a command. A negative status is the signal that ended it."""

    status: int
    stdout: str
    stderr: str

    def with_output(self, text: str) -> str:
        """Return a message followed by the last lines of the output, on one line."""
        ends = [" | ".join(stream.strip().splitlines()[-_SHOWN_LINES:]) for stream in (self.stdout, self.stderr)]
        end = " | ".join(end[-_SHOWN_CHARACTERS:] for end in ends if end)
        return f"{text}: {''.join(c if c.isprintable() else ' ' for c in end)}" if end else text


class _Output(asyncio.SubprocessProtocol):
    def __init__(self) -> None:
        self.streams = {1: bytearray(), 2: bytearray()}
        self.exited = asyncio.Event()
        self.closed = asyncio.Event()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.streams[fd] += data
        del self.streams[fd][:-OUTPUT_BYTES_MAX]

    def process_exited(self) -> None:
        self.exited.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


async def run_command(words: Sequence[str], timeout_s: float, environment: Mapping[str, str]) -> CommandOutcome:
    """Run a command with additional environment variables. However the call ends, all processes of the command's group
    are killed.

    Raises:
        FaultError: the command cannot be started.
        CommandTimeoutError: the command did not end in time.
    """
    starting = asyncio.create_task(
        asyncio.get_running_loop().subprocess_exec(
            _Output, *words, stdin=subprocess.DEVNULL, env={**os.environ, **environment}, start_new_session=True
        )
    )
    try:
        transport, output = await shielded(starting)  # a cancelled start would kill only the first process
    except asyncio.CancelledError:
        with keep_cancellation():
            await _kill_group(*await starting)
        raise
    except (OSError, ValueError) as error:
        raise FaultError(f"cannot start {words[0]}: {error}") from error
    try:
        in_time = await _is_set_within(output.exited, timeout_s)
    finally:
        with keep_cancellation():
            await _kill_group(transport, output)
    stdout, stderr = (stream.decode(errors="replace") for stream in output.streams.values())
    result = CommandOutcome(transport.get_returncode() or 0, stdout, stderr)
    if not in_time:
        raise CommandTimeoutError(result.with_output(f"the command did not end within {timeout_s:g} s"))
    return result


async def _kill_group(transport: asyncio.SubprocessTransport, output: _Output) -> None:
    with suppress(ProcessLookupError, PermissionError):  # the group has ended, or only `sudo` is left of it
        os.killpg(transport.get_pid(), signal.SIGKILL)
    try:
        await _is_set_within(output.closed, _ENDING_S)
    finally:
        transport.close()


async def _is_set_within(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()
