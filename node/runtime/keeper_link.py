"""Starts containers as children of the ``keeper``, and reads how they have ended.

Each run has an exit file beside its record. The file gets its size at the start, so that the end needs no room on the
disk. The keeper holds a lock on it until it has written the outcome. So a blank file without a lock means that the
outcome is lost, by a reboot or with a killed keeper, and no agent needs the PID of an earlier keeper.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import itertools
import logging
import math
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from controlplane.base.files.whole_writes import write_at
from controlplane.base.host import kernel
from node.runtime import procs
from node.runtime.keeper import EXIT_BYTES
from node.runtime.mounts import memory_file, packed, python_environment

__all__ = ["ContainerExit", "ExitStillLateError", "KeeperLink"]

log = logging.getLogger("quarterdeck.runtime")

#: Read now, because another release may be installed over the file while this agent runs.
_SOURCE: Final = Path(__file__).with_name("keeper.py").read_bytes()
#: The interval at which the lock of an exit file is tried. After some tries, the keeper counts as frozen.
_LOCK_RETRY_S, _QUICK_TRIES, _FROZEN_RETRY_S = 0.01, 100, 0.5
#: The agent blocks for at most this long while the keeper starts a program.
_ANSWER_S: Final = 30.0
_CONTINUE_S: Final = 0.1


class ContainerExit(NamedTuple):
    """The exit code and end time of a run's first process. ``at_ms`` is 0 if the time is unknown."""

    code: int
    signal: int
    oom_kills: int = 0
    at_ms: int = 0


class ExitStillLateError(Exception):
    """The agent ends before a frozen keeper has written an exit file. The next agent reads that file."""


class KeeperLink:
    """The keeper of this agent. It starts with the first container, and again if it was killed or hangs."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._half_closed: socket.socket | None = None
        self._pid = 0
        #: Set when the agent ends. Then :meth:`read_exit` does not wait for a frozen keeper.
        self.is_closing = False
        #: Whether the next agent needs a keeper for an exit code that was late.
        self._is_awaited = False
        #: A copy in memory of each exit file, so that this agent learns the outcome even if the disk fails.
        self._copies: dict[Path, int] = {}

    def spawn(
        self, argv: Sequence[str], env: Mapping[str, str], cwd: str, descriptors: Mapping[int, int], setsid: bool
    ) -> int:
        """Implement ``procs.Parent``. Pass the resulting PID to :meth:`keep` or :meth:`reap`. Raises OSError."""
        request = packed([cwd, "setsid" if setsid else ""], [*map(str, descriptors)], argv, [*env], [*env.values()])
        if self._socket and self._socket is self._half_closed:
            self._abandon(self._socket)
        link = self._send(b"spawn", request, descriptors.values())
        link.settimeout(_ANSWER_S)
        if not self._has_answered(link):
            # After this, either the answer has arrived, or the keeper fails to send it and kills the program.
            link.shutdown(socket.SHUT_RD)
            self._half_closed = link  # it still has to carry the request to keep the program
        text = link.recv(16)
        if not text:
            self._abandon(link)
            raise OSError(errno.EPIPE, "the process qd-keeper has not answered; the next start replaces it")
        if (answer := int(text)) < 0:
            raise OSError(-answer, os.strerror(-answer))
        return answer

    def _has_answered(self, link: socket.socket) -> bool:
        """Wait for the keeper's answer. The keeper may be stopped meanwhile, so it gets SIGCONT again and again."""
        answers = select.poll()
        answers.register(link, select.POLLIN)
        for _ in range(math.ceil(_ANSWER_S / _CONTINUE_S)):
            if answers.poll(_CONTINUE_S * 1000):
                return True
            os.kill(self._pid, signal.SIGCONT)
        return False

    def keep(self, pid: int, path: Path, memory_group: str) -> None:
        """Let the keeper write the end of a container's first process to a new exit file. Raises OSError."""
        files = []
        with contextlib.ExitStack() as opened:
            try:
                files.append(self._copies.setdefault(path, kernel.memfd_create("exit")))
                files.append(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600))
                opened.callback(os.close, files[-1])
                fcntl.flock(files[-1], fcntl.LOCK_EX)
                write_at(files[-1], b" " * EXIT_BYTES)
            finally:  # the process must be reaped in any case
                self._send(b"keep", packed([str(pid), memory_group]), files)

    def reap(self, pid: int) -> None:
        """Let the keeper reap a helper once it has exited. Raises OSError."""
        self._send(b"keep", packed([str(pid), ""]), ())

    @staticmethod
    def is_late(path: Path) -> bool:
        """Whether a keeper still has to write this exit file."""
        try:
            with path.open("rb") as file:
                return not _try_lock(file.fileno())
        except OSError:
            return False

    async def read_exit(self, path: Path, pid: int = 0) -> ContainerExit | None:
        """Return the outcome of a run whose first process, ``pid``, has ended. None if no keeper has seen that.

        This waits as long as the keeper lives, because a guess could make a finished Job run again.

        Raises:
            ExitStillLateError: see :attr:`is_closing`.
        """
        files = [self._copies.pop(path)] if path in self._copies else []
        try:
            with contextlib.suppress(OSError):  # a release before 0.8.0 has started the run, or the disk has failed
                files.append(os.open(path, os.O_RDONLY))
                await self._wait_for_lock(files[-1], pid)
            for file in files:
                with contextlib.suppress(OSError, ValueError):  # the file is blank or damaged
                    code, signum, kills = map(int, os.pread(file, EXIT_BYTES, 0).split())
                    return ContainerExit(code, signum, kills, os.fstat(file).st_mtime_ns // 1_000_000)
            return None
        finally:
            for file in files:
                os.close(file)

    async def _wait_for_lock(self, file: int, pid: int) -> None:
        for tries in itertools.count():
            if _try_lock(file):
                return
            if tries == _QUICK_TRIES:
                log.warning("event=keeper_late pid=%d: the container has ended, but qd-keeper has not said how", pid)
            if tries >= _QUICK_TRIES:
                _continue_keeper_of(pid)
                if self.is_closing:
                    self._is_awaited = True
                    raise ExitStillLateError
            await asyncio.sleep(_LOCK_RETRY_S if tries < _QUICK_TRIES else _FROZEN_RETRY_S)

    def close(self, reap: Callable[[int], None]) -> None:
        """Let the keeper exit after its last container. If it has none left, ``reap`` gets its PID."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
            if not self._copies and not self._is_awaited:
                reap(self._pid)
        while self._copies:
            os.close(self._copies.popitem()[1])

    def _send(self, word: bytes, request: bytes, descriptors: Iterable[int]) -> socket.socket:
        with memory_file(request) as file:
            try:
                link = self._socket or self._start()
                socket.send_fds(link, [word], [file, *descriptors])
            except ConnectionError:
                self._abandon(link)
                socket.send_fds(link := self._start(), [word], [file, *descriptors])
        os.kill(self._pid, signal.SIGCONT)  # a stopped keeper would block the agent
        return link

    def _abandon(self, link: socket.socket) -> None:
        """Send no more requests to this keeper. It is not killed, because it may still write exit files."""
        log.warning("event=keeper_lost pid=%d: exit codes of running containers may be unknown", self._pid)
        link.close()
        procs.reap(self._pid)
        self._socket = None

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with ours, theirs, memory_file(_SOURCE) as source:
            argv, env = [sys.executable, "-IS", "-", "qd-keeper", str(theirs.fileno())], python_environment()
            self._pid = procs.spawn(
                argv, env=env, cwd="/", stdin=source, stdout=subprocess.DEVNULL, keep=[theirs.fileno()]
            )
            self._socket = ours.dup()
        return self._socket


def _try_lock(file: int) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _continue_keeper_of(pid: int) -> None:
    """Let a stopped keeper go on. It may be that of an earlier agent, so it is found as the process's parent."""
    with contextlib.suppress(psutil.Error):
        if pid and (parent := psutil.Process(pid).parent()) is not None and "qd-keeper" in parent.cmdline():
            parent.resume()
