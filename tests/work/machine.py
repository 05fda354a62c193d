"""Runs processes one at a time in virtual time, so that a program does exactly the same in every run.

Each process has a standard asyncio loop. It runs until its loop would sleep, and then the next process runs. When all
of them sleep, the time jumps to the next timer. Only functions of the standard library are replaced, so this module
knows nothing about the code that runs:

- Clocks are virtual, and random numbers have a seed.
- TCP sockets are Unix sockets, which deliver at once and need no free port.
- Work for a helper thread, such as a sync, runs in the loop after a fixed time. A sync does not reach the disk.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import json
import math
import os
import random
import select
import selectors
import socket
import time
import traceback
from collections.abc import Callable, Coroutine
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, ClassVar, Final, NoReturn

from tests.work.meter import METER, Counts

__all__ = ["HOST", "PEER_PORTS", "Machine", "Process"]

HOST: Final = "127.0.0.1"
#: Writes to connections with these ports count as messages between replicas.
PEER_PORTS: Final = range(7500, 7510)
_SECOND_NS: Final = 10**9
_DAY_NS: Final = 86_400 * _SECOND_NS
#: The duration of an iteration of a loop, so that time also passes for tasks that only yield.
_ITERATION_NS: Final = 20_000
_THREAD_S: Final = 0.0005
_NEVER_NS: Final = 2**62


class _Time:
    now_ns: ClassVar[int] = 1_000 * _SECOND_NS


class _Socket(socket.socket):
    """A Unix socket in place of a TCP socket. Its file has the name of the port."""

    folder: ClassVar[Path]

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        super().__init__(socket.AF_UNIX, type, 0, fileno)

    def bind(self, address: Any) -> None:
        file = self.folder / str(address[1])
        file.unlink(missing_ok=True)  # a closed socket leaves its file
        super().bind(str(file))

    def connect(self, address: Any) -> None:
        try:
            super().connect(str(self.folder / str(address[1])))
        except FileNotFoundError:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED)) from None

    def accept(self) -> tuple[socket.socket, Any]:
        return super().accept()[0], (HOST, 0)

    def getsockname(self) -> tuple[str, int]:
        return HOST, int(os.path.basename(super().getsockname()) or 0)

    def getpeername(self) -> tuple[str, int]:
        return HOST, int(os.path.basename(super().getpeername()) or 0)

    def setsockopt(self, level: int, *option: Any) -> None:
        if level == socket.SOL_SOCKET:
            super().setsockopt(level, *option)

    def getsockopt(self, level: int, option: int, *size: int) -> Any:
        if level == socket.SOL_SOCKET:
            return super().getsockopt(level, option, *size)
        return bytes(*size) if size else 0

    def send(self, *arguments: Any) -> int:
        return self._counted(super().send(*arguments))

    def sendmsg(self, *arguments: Any) -> int:
        return self._counted(super().sendmsg(*arguments))

    def _counted(self, sent: int) -> int:
        if self.getpeername()[1] in PEER_PORTS or self.getsockname()[1] in PEER_PORTS:
            METER.add("messages")
        return sent


class _Selector(selectors.EpollSelector):
    """Calls ``sleep`` with the time of the loop's next timer, when the loop has nothing to do."""

    sleep: Callable[[int], None]

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        due_ns = _NEVER_NS if timeout is None else _Time.now_ns + math.ceil(timeout * _SECOND_NS)
        ready = super().select(0)
        if not ready and timeout != 0:
            self.sleep(due_ns)
            ready = super().select(0)
        _Time.now_ns += _ITERATION_NS
        return ready


class _Loop(asyncio.SelectorEventLoop):
    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        future = self.create_future()

        def run() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:  # noqa: BLE001 - the caller that awaits the result gets the error
                future.set_exception(error)

        self.call_later(_THREAD_S, run)
        return future


class Process:
    """A forked process that runs ``main`` in its turns, and ends with its parent."""

    def __init__(self, name: str, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.name = name
        self.due_ns = 0
        self._selector = _Selector()  # both processes have this epoll, so the parent sees when a socket is ready
        self._pipe, theirs = Pipe()
        self._pid = os.fork()
        if not self._pid:
            self._pipe.close()
            self._run(theirs, main)
        theirs.close()

    def fileno(self) -> int:
        return self._selector.fileno()

    def take_turn(self) -> None:
        """Let the process run until its loop sleeps."""
        _Time.now_ns, self.due_ns = map(int, self._ask(b"%d" % _Time.now_ns).split())

    def start_counting(self) -> None:
        self._ask(b"start")

    def stop_counting(self) -> Counts:
        counts: Counts = json.loads(self._ask(b"stop"))
        return counts

    def kill(self) -> None:
        os.kill(self._pid, 9)
        os.waitpid(self._pid, 0)

    def _ask(self, command: bytes) -> bytes:
        self._pipe.send_bytes(command)
        try:
            return self._pipe.recv_bytes()
        except EOFError:
            raise RuntimeError(f"process {self.name} has exited; its error is above") from None

    def _run(self, pipe: Connection, main: Callable[[], Coroutine[Any, Any, None]]) -> NoReturn:
        def wait_for_turn() -> None:
            while not (command := pipe.recv_bytes()).isdigit():
                if command == b"start":
                    METER.start()
                    pipe.send_bytes(b"started")
                else:
                    pipe.send_bytes(json.dumps(METER.stop()).encode())
            _Time.now_ns = int(command)

        def sleep(due_ns: int) -> None:
            pipe.send_bytes(b"%d %d" % (_Time.now_ns, due_ns))
            wait_for_turn()
            METER.add("wake-ups")

        try:
            _seed(self.name)
            self._selector.sleep = sleep
            wait_for_turn()
            _Loop(self._selector).run_until_complete(main())
        except Exception:  # noqa: BLE001 - the parent reports that this process has exited
            traceback.print_exc()
        finally:
            os._exit(1)


class Machine:
    """Replaces clocks, sockets and syncs in this process for good. Create it before importing the code that will run,
    because modules keep references to these functions."""

    def __init__(self, folder: Path) -> None:
        #: The processes, in the order of their turns.
        self.processes: list[Process] = []
        # OpenSSL checks certificates by the real clock, so the date must be about right.
        origin_ns = (time.time_ns() // _DAY_NS - 1) * _DAY_NS
        _Socket.folder = folder
        vars(socket)["socket"] = _Socket
        vars(time).update(
            monotonic=_now_s, perf_counter=_now_s, process_time=_now_s, thread_time=_now_s,
            time=lambda: (origin_ns + _Time.now_ns) / _SECOND_NS, time_ns=lambda: origin_ns + _Time.now_ns,
        )  # fmt: skip
        vars(os).update(fsync=_sync, fdatasync=_sync, eventfd=_no_eventfd)
        METER.install()
        gc.disable()  # finalizers would run at different moments

    def spawn(self, name: str, main: Callable[[], Coroutine[Any, Any, None]]) -> Process:
        """Start a process. It gets its first turn in :meth:`run`."""
        self.processes.append(Process(name, main))
        return self.processes[-1]

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run ``main`` in this process, taking turns with the others. Then kill them."""
        selector = _Selector()
        selector.sleep = lambda due_ns: self._run_others(selector, due_ns)
        try:
            _Loop(selector).run_until_complete(main)
        finally:
            for process in self.processes:
                process.kill()

    def _run_others(self, own: _Selector, due_ns: int) -> None:
        """Give turns to the other processes until this one has work."""
        everyone: list[Any] = [own, *self.processes]
        while _Time.now_ns < due_ns and own not in (ready := select.select(everyone, (), (), 0)[0]):
            awake = [one for one in self.processes if one in ready or one.due_ns <= _Time.now_ns]
            for process in awake:
                process.take_turn()
            if not awake:
                _Time.now_ns = min(due_ns, *(one.due_ns for one in self.processes))


def _now_s() -> float:
    return _Time.now_ns / _SECOND_NS


def _sync(_descriptor: int) -> None:
    METER.add("syncs")


def _no_eventfd(*_: int) -> int:
    """Refuse, so that syncs go to a helper thread. The kernel would finish them in real time."""
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def _seed(name: str) -> None:
    source, seed = random.Random(name), random.Random.seed
    vars(os)["urandom"] = source.randbytes
    random.seed(name)
    random.Random.seed = lambda self, a=None, version=2: seed(self, source.random() if a is None else a, version)  # type: ignore[method-assign]
