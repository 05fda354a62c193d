"""Runs commands beside the processes of a container: probes, hooks, and commands of clients (``kubectl exec``).

Each command has its own process group, and pipes or a terminal. Its output is read only when the caller requests it, so
a command waits while the caller reads slowly. When the first process of a command ends, all other processes of the
command are killed. These are the processes in its group. If the command has a mark, processes that have left the group
are killed, too.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import signal
import struct
import subprocess
import termios
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from controlplane.base.clock import Clock, wait_event
from node.runtime import kernel, procs
from node.runtime.base import STDERR, STDOUT, ContainerRuntimeError, ExecResult, ExecTimeoutError

__all__ = ["ProcessCommand", "resize", "run_command", "sweep", "write_all"]

log = logging.getLogger("quarterdeck.runtime")

_CHUNK_BYTES: Final = 32 * 1024
#: The maximum length of the output that is kept from a probe or hook.
_OUTPUT_BYTES_MAX: Final = 4096
#: The maximum number of rounds. It is large, because killed processes end slowly on a busy machine.
_SWEEP_ROUNDS_MAX: Final = 100
#: The character that ends the input of a terminal.
_END_OF_INPUT: Final = b"\x04"


class ProcessCommand:
    """A command that runs as processes of this host."""

    def __init__(
        self,
        argv: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str,
        run_as: Sequence[int],
        stdin: bool = False,
        tty: bool = False,
        merged: bool = False,
        beside: int = 0,
        within: Sequence[str] = (),
        keep: Sequence[int] = (),
        owner: Sequence[int] = (),
        mark: str = "",
    ) -> None:
        """Start the command.

        Args:
            stdin, tty: see ``Runtime.exec``.
            merged: send stderr to stdout.
            beside: the PID of a process of the container. The command gets the limits of this process.
            within, keep: see ``procs.spawn``.
            owner: the user and group that own the terminal; empty: those in ``run_as``.
            mark: a random text by which processes that leave the group are found, too. This search reads the
                environment of all processes on the machine.
        Raises:
            ContainerRuntimeError: the command could not be started.
        """
        self.ended = asyncio.Event()
        self.exit_code = 0
        self._something = asyncio.Event()
        self._finishing: asyncio.Task[None] | None = None
        self._mark = mark
        if mark:
            env = {**env, procs.COMMAND_MARKER: mark}
        self._terminal = tty
        #: The descriptor for the command's input; -1: there is none, or it is closed.
        self._input = -1
        #: The descriptors for the command's output, each with its stream.
        self._outputs: dict[int, int] = {}
        theirs: tuple[int, ...] = ()
        try:
            theirs = self._open_terminal(owner or run_as) if tty else self._open_pipes(stdin=stdin, merged=merged)
            self.pid = procs.spawn(
                argv,
                env=env,
                cwd=cwd,
                stdin=theirs[0],
                stdout=theirs[1],
                stderr=theirs[2],
                run_as=run_as,
                terminal=tty,
                like=beside,
                within=within,
                keep=keep,
            )
        except (OSError, ValueError) as error:  # a NUL character causes a ValueError
            self._close()
            why = error.strerror or error if isinstance(error, OSError) else error
            raise ContainerRuntimeError("ExecError", f"cannot run {argv[0]!r}: {why}") from error
        finally:
            for descriptor in {one for one in theirs if one >= 0}:
                os.close(descriptor)
        self._pidfd = kernel.pidfd_open(self.pid)
        asyncio.get_running_loop().add_reader(self._pidfd, self._on_exit)

    def _open_terminal(self, owner: Sequence[int]) -> tuple[int, int, int]:
        """Open a terminal. Return the command's descriptors for its input, output and errors."""
        self._input, theirs = os.openpty()
        os.set_blocking(self._input, False)
        self._outputs[self._input] = STDOUT
        if owner and os.geteuid() == 0:
            os.fchown(theirs, owner[0], owner[1])
        return theirs, theirs, theirs

    def _open_pipes(self, *, stdin: bool, merged: bool) -> tuple[int, int, int]:
        source, stderr = subprocess.DEVNULL, subprocess.STDOUT
        if stdin:
            source, self._input = os.pipe()
            os.set_blocking(self._input, False)
        output, stdout = os.pipe()
        self._outputs[output] = STDOUT
        if not merged:
            output, stderr = os.pipe()
            self._outputs[output] = STDERR
        for output in self._outputs:
            os.set_blocking(output, False)
        return source, stdout, stderr

    # -- input and output --------------------------------------------------------------------------------------------

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        while True:
            ended = self.ended.is_set()  # check this first, so that all output is read below
            printed = False
            for descriptor, which in list(self._outputs.items()):
                data = _read(descriptor)
                if data:
                    printed = True
                    yield which, data
                elif data is not None:
                    del self._outputs[descriptor]
                    if descriptor != self._input:
                        os.close(descriptor)
            # Processes that have left the group of an unmarked command may print forever.
            if ended and not (printed and self._mark):
                return
            if not printed:
                await self._wait_for_something()

    async def _wait_for_something(self) -> None:
        loop = asyncio.get_running_loop()
        self._something.clear()
        if self.ended.is_set():
            return
        for descriptor in self._outputs:
            loop.add_reader(descriptor, self._something.set)
        try:
            await self._something.wait()
        finally:
            for descriptor in self._outputs:
                loop.remove_reader(descriptor)

    async def write(self, data: bytes) -> None:
        if self._input >= 0 and not await write_all(self._input, data):
            self._close_input()

    async def end_input(self) -> None:
        if self._terminal:
            await self.write(_END_OF_INPUT)
        else:
            self._close_input()

    def _close_input(self) -> None:
        if self._input >= 0 and not self._terminal:
            os.close(self._input)
            self._input = -1

    def resize(self, width: int, height: int) -> None:
        if self._terminal:
            resize(self._input, width, height)

    # -- end ---------------------------------------------------------------------------------------------------------

    def hang_up(self) -> None:
        self._signal(signal.SIGHUP)

    async def end(self) -> None:
        try:
            self._signal(signal.SIGKILL)
            await self.ended.wait()
        finally:
            self._close()

    def _signal(self, signum: signal.Signals) -> None:
        # With a terminal, the group is created shortly after the start. Until then, signal only the process.
        if self._finishing is None and not procs.kill_group(self.pid, signum):
            os.kill(self.pid, signum)

    def _on_exit(self) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        procs.kill_group(self.pid, signal.SIGKILL)
        outcome = procs.reap(self.pid)
        self.exit_code = outcome[0] if outcome is not None else 0
        self._finishing = loop.create_task(self._finish())

    async def _finish(self) -> None:
        try:
            if self._mark:
                await sweep(frozenset((self._mark,)), procs.COMMAND_MARKER)
        finally:
            self.ended.set()
            self._something.set()

    def _close(self) -> None:
        for descriptor in {self._input, *self._outputs} - {-1}:
            os.close(descriptor)
        self._input, self._outputs = -1, {}


def resize(terminal: int, width: int, height: int) -> None:
    """Set the window size of a terminal. Raises OSError."""
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", min(height, 0xFFFF), min(width, 0xFFFF), 0, 0))


def _read(descriptor: int) -> bytes | None:
    """Read without waiting. Return None if there is no data yet, and an empty text if the output has ended."""
    try:
        return os.read(descriptor, _CHUNK_BYTES)
    except BlockingIOError:
        return None
    except OSError:  # EIO: all processes have closed the terminal
        return b""


async def write_all(descriptor: int, data: bytes) -> bool:
    """Write data to a non-blocking descriptor. Wait while its reader is slow. Return False if there is no reader any
    more."""
    loop = asyncio.get_running_loop()
    while data:
        try:
            data = data[os.write(descriptor, data) :]
        except BlockingIOError:
            writable = asyncio.Event()
            loop.add_writer(descriptor, writable.set)
            try:
                await writable.wait()
            finally:
                loop.remove_writer(descriptor)
        except OSError:
            return False
    return True


async def sweep(ids: frozenset[str], marker: str = procs.MARKER) -> None:
    """Kill all processes with these marks. Repeat this until there are none, because a process may fork during the
    search."""
    for _ in range(_SWEEP_ROUNDS_MAX):
        if not await asyncio.to_thread(procs.kill_marked, ids, marker):
            return
        await asyncio.sleep(0.01)
    log.error("processes keep appearing %s=%s", marker, ",".join(sorted(ids)))


async def run_command(
    argv: Sequence[str],
    *,
    env: Mapping[str, str],
    cwd: str,
    run_as: Sequence[int],
    timeout_s: float,
    clock: Clock,
    within: Sequence[str] = (),
    keep: Sequence[int] = (),
) -> ExecResult:
    """Run a command, and return its exit code and the beginning of its output. See ``procs.spawn`` for ``within`` and
    ``keep``.

    Raises:
        ExecTimeoutError: the command did not end within ``timeout_s`` seconds of ``clock``.
        ContainerRuntimeError: the command could not be started.
    """
    kept = bytearray()

    async def collect() -> None:
        # Read all output, even if it is not kept. Otherwise a full pipe would block the command.
        async for _, data in command.output():
            kept.extend(data[: _OUTPUT_BYTES_MAX - len(kept)])

    command = ProcessCommand(argv, env=env, cwd=cwd, run_as=run_as, merged=True, within=within, keep=keep)
    collecting = asyncio.get_running_loop().create_task(collect())
    try:
        in_time = await wait_event(command.ended, clock, timeout_s)
        if in_time:
            await collecting
    finally:
        collecting.cancel()
        await asyncio.wait({collecting})
        await command.end()
    if not in_time:
        raise ExecTimeoutError("ExecTimeout", f"command {argv[0]!r} did not end within {timeout_s:g} s")
    return ExecResult(exit_code=command.exit_code, output=kept.decode(errors="replace"))
