"""Runs commands beside the processes of a container: probes, hooks, and commands of clients (``kubectl exec``).

Each command has its own process group, and pipes or a terminal. Its output is read only when the caller requests it, so
a command waits while the caller reads slowly. Processes that a command has started in the background run until the
container ends. If the command is aborted, its process group is killed. If it has a mark, processes that have left the
group are killed, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import signal
import struct
import subprocess
import termios
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.host import kernel
from node.runtime import control_groups, procs
from node.runtime.base import STDERR, STDOUT, ContainerRuntimeError, ExecResult, ExecTimeoutError

__all__ = ["CommandPlace", "ProcessCommand", "resize", "run_command", "sweep", "write_all"]

log = logging.getLogger("quarterdeck.runtime")

_CHUNK_BYTES: Final = 32 * 1024
#: The maximum length of the output that is kept from a probe or hook.
_OUTPUT_BYTES_MAX: Final = 4096
#: The maximum number of rounds. It is large, because killed processes end slowly on a busy machine.
_SWEEP_ROUNDS_MAX: Final = 100
#: The character that ends the input of a terminal.
_END_OF_INPUT: Final = b"\x04"

#: The most output that is read after a command has ended, which is the largest size of a pipe. Processes in the
#: background may print forever.
_LAST_BYTES_MAX: Final = 1 << 20
#: The time in which a supervising helper kills its command. Then the helper itself is killed.
_SUPERVISOR_S: Final = 5.0
#: The ioctls that unlock a new terminal, and open its other end.
_UNLOCK_TERMINAL, _OPEN_PEER = 0x40045431, 0x5441


@dataclass(frozen=True, slots=True)
class CommandPlace:
    """The user, namespaces and control groups in which a command runs.

    Attributes:
        run_as, within, keep: see ``procs.spawn``.
        groups: the control groups that the command joins.
        supervised: whether ``within`` is the helper, which stays as the command's parent and gives it its terminal.
        terminals: the device that creates terminals which the container can find in its /dev; empty: the host's.
    """

    env: Mapping[str, str]
    cwd: str
    run_as: Sequence[int] = ()
    within: Sequence[str] = ()
    groups: Sequence[str] = ()
    keep: Sequence[int] = ()
    supervised: bool = False
    terminals: str = ""


class ProcessCommand:
    """A command that runs as processes of this host."""

    def __init__(
        self,
        argv: Sequence[str],
        place: CommandPlace,
        *,
        stdin: bool = False,
        tty: bool = False,
        merged: bool = False,
        beside: int = 0,
        mark: str = "",
    ) -> None:
        """Start the command.

        Args:
            stdin, tty: see ``Runtime.exec``.
            merged: send stderr to stdout.
            beside: the PID of a process of the container. The command gets the limits of this process.
            mark: a random text by which processes that leave the group are found after an abort. This search
                reads the environment of all processes on the machine. A supervised command has no mark.
        Raises:
            ContainerRuntimeError: the command could not be started.
        """
        self.ended = asyncio.Event()
        self.exit_code = 0
        self._something = asyncio.Event()
        self._finishing: asyncio.Task[None] | None = None
        self._supervised, self._aborted = place.supervised, False
        self._mark = "" if place.supervised else mark
        env = {**place.env, procs.COMMAND_MARKER: mark} if self._mark else place.env
        self._terminal = tty
        #: The descriptor for the command's input; -1: there is none, or it is closed.
        self._input = -1
        #: The descriptors for the command's output, each with its stream.
        self._outputs: dict[int, int] = {}
        theirs: tuple[int, ...] = ()
        try:
            theirs = self._open_terminal(place) if tty else self._open_pipes(stdin=stdin, merged=merged)
            self.pid = procs.spawn(
                argv,
                env=env,
                cwd=place.cwd,
                stdin=theirs[0],
                stdout=theirs[1],
                stderr=theirs[2],
                run_as=place.run_as,
                terminal=tty and not place.supervised,
                like=beside,
                within=place.within,
                keep=place.keep,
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
        if beside and not place.supervised:  # the helper does this itself
            with contextlib.suppress(OSError):  # the container has ended
                procs.raise_oom_score(self.pid, int(Path(f"/proc/{beside}/oom_score_adj").read_text()))
        for group in place.groups:
            try:
                control_groups.join(Path(group), self.pid)
            except OSError as error:
                log.warning("command without the limits of its container group=%s why=%s", group, error)

    def _open_terminal(self, place: CommandPlace) -> tuple[int, int, int]:
        """Open a terminal. Return the command's descriptors for its input, output and errors."""
        self._input, theirs = _new_terminal(place.terminals)
        os.set_blocking(self._input, False)
        self._outputs[self._input] = STDOUT
        if place.run_as and os.geteuid() == 0:
            os.fchown(theirs, *place.run_as[:2])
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
        left = _LAST_BYTES_MAX
        while True:
            ended = self.ended.is_set()  # check this first, so that all output is read below
            printed = False
            for descriptor, which in list(self._outputs.items()):
                data = _read(descriptor)
                if data:
                    printed = True
                    left -= len(data) if ended else 0
                    yield which, data
                elif data is not None:
                    del self._outputs[descriptor]
                    if descriptor != self._input:
                        os.close(descriptor)
            if ended and not (printed and left > 0):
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
        last_resort = asyncio.get_running_loop().call_later(_SUPERVISOR_S, self._signal, signal.SIGKILL)
        try:
            self._signal(signal.SIGTERM if self._supervised else signal.SIGKILL)
            await self.ended.wait()
        finally:
            last_resort.cancel()
            self._close()

    def _signal(self, signum: signal.Signals) -> None:
        if self._finishing is not None:
            return
        self._aborted = True
        # With a terminal, the group is created shortly after the start. Until then, signal only the process.
        if not procs.kill_group(self.pid, signum):
            os.kill(self.pid, signum)

    def _on_exit(self) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        if self._aborted:
            procs.kill_group(self.pid, signal.SIGKILL)
        outcome = procs.reap(self.pid)
        self.exit_code = outcome[0] if outcome is not None else 0
        self._finishing = loop.create_task(self._finish())

    async def _finish(self) -> None:
        try:
            if self._mark and self._aborted:
                await sweep(frozenset((self._mark,)), procs.COMMAND_MARKER)
        finally:
            self.ended.set()
            self._something.set()

    def _close(self) -> None:
        for descriptor in {self._input, *self._outputs} - {-1}:
            os.close(descriptor)
        self._input, self._outputs = -1, {}


def _new_terminal(device: str) -> tuple[int, int]:
    """Create a terminal like ``os.openpty``, but with this device if it can be used. Raises OSError."""
    flags = os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC
    try:
        ours = os.open(device, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:  # the container has the host's terminals
        return os.openpty()
    try:
        fcntl.ioctl(ours, _UNLOCK_TERMINAL, struct.pack("i", 0))
        return ours, fcntl.ioctl(ours, _OPEN_PEER, flags)
    except OSError:
        os.close(ours)
        raise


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
    for number in range(_SWEEP_ROUNDS_MAX):
        # Only the first rounds wait, because a process that cannot end is found in every round.
        if not await asyncio.to_thread(procs.kill_marked, ids, marker, waits=number < 2):
            return
        await asyncio.sleep(0.01)
    log.error("processes keep appearing %s=%s", marker, ",".join(sorted(ids)))


async def run_command(argv: Sequence[str], place: CommandPlace, *, timeout_s: float, clock: Clock) -> ExecResult:
    """Run a command, and return its exit code and the beginning of its output.

    Raises:
        ExecTimeoutError: the command did not end within ``timeout_s`` seconds of ``clock``.
        ContainerRuntimeError: the command could not be started.
    """
    kept = bytearray()

    async def collect() -> None:
        # Read all output, even if it is not kept. Otherwise a full pipe would block the command.
        async for _, data in command.output():
            kept.extend(data[: _OUTPUT_BYTES_MAX - len(kept)])

    command = ProcessCommand(argv, place, merged=True)
    collecting = asyncio.get_running_loop().create_task(collect())
    try:
        in_time = await wait_event(command.ended, clock, timeout_s)
        if in_time:
            await collecting
    finally:
        collecting.cancel()
        await asyncio.wait({collecting})
        with keep_cancellation():
            await command.end()
    if not in_time:
        raise ExecTimeoutError("ExecTimeout", f"command {argv[0]!r} did not end within {timeout_s:g} s")
    return ExecResult(exit_code=command.exit_code, output=kept.decode(errors="replace"))
