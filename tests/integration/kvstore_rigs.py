"""Three stores behind one protocol, for the contract tests: simulated replicas, our replicas as processes, and etcd.

This module starts and stops them. The tests see only a :class:`Rig`: a KVStore, a second connection to the same store,
the store's clock, and a way to make the whole store unavailable for a while.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar, cast

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.base.rand import SystemRand
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.kv import RemoteKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store.kv import KVStore
from tests.conftest import find_program
from tests.ports import free_port
from tests.sim.node import SimNode
from tests.sim.options import Options
from tests.sim.world import World

__all__ = ["Members", "Rig", "etcd_members", "remote", "replica_members", "simulator"]

T = TypeVar("T")

_HOST = "127.0.0.1"
#: A limit that only detects hangs, because the machine may be busy.
_PATIENCE_S = 60.0


@dataclass
class Rig:
    """A store under test.

    Attributes:
        kv: a connection to the store; ``other``: another one, through another member.
        sleep: waits for a number of seconds of the store's time.
        freeze, thaw: between these calls there is no majority, and requests wait.
        bookmarks: an idle watch that asked for progress notifications gets one within a second.
    """

    kv: KVStore
    other: KVStore
    sleep: Callable[[float], Awaitable[None]]
    freeze: Callable[[], None]
    thaw: Callable[[], None]
    bookmarks: bool = False


# -- the simulator -------------------------------------------------------------------------------------------------


class _InSimulator:
    """The KVStore of a simulated replica in virtual time, for callers in the test's own event loop."""

    def __init__(self, node: SimNode, running: asyncio.Task[None]) -> None:
        self._node = node
        self._running = running

    @property
    def revision(self) -> int:
        return self._node.kv.revision

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        return lambda *args, **options: self._there(lambda: getattr(self._node.kv, name)(*args, **options))

    @asynccontextmanager
    async def watch(self, request: e.WatchCreateRequest) -> AsyncIterator[AsyncIterator[e.WatchResponse]]:
        watch = self._node.kv.watch(request)
        responses = await self._there(lambda: watch.__aenter__())
        try:
            yield self._told(responses)
        finally:
            await self._there(lambda: watch.__aexit__(None, None, None))

    async def _told(self, responses: AsyncIterator[e.WatchResponse]) -> AsyncIterator[e.WatchResponse]:
        async def one() -> e.WatchResponse | None:
            return await anext(responses, None)

        while (response := await self._there(one)) is not None:
            yield response

    async def _there(self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        async def run() -> None:
            try:
                result = await call()
            except Exception as error:  # noqa: BLE001 - passed on to the caller
                if not done.done():
                    done.set_exception(error)
            else:
                if not done.done():
                    done.set_result(result)

        task: list[asyncio.Task[None]] = []
        self._node.loop.call_soon(lambda: task.append(self._node.loop.create_task(run())))
        try:
            return await _unless_ended(done, self._running)
        except asyncio.CancelledError:
            self._node.loop.call_soon(lambda: [t.cancel() for t in task])
            raise


async def _unless_ended[T](done: asyncio.Future[T], running: asyncio.Task[None]) -> T:
    """Return the result of ``done``. If the simulation has ended, raise its error instead."""
    waited: set[asyncio.Future[Any]] = {done, running}
    await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
    if running.done():
        running.result()
    return await done


async def _outside_tasks(step: Callable[[], None]) -> None:
    """Call ``step`` from the loop, because the simulator's tasks cannot run inside another task."""
    loop = asyncio.get_running_loop()
    done = loop.create_future()

    def call() -> None:
        if done.cancelled():
            return
        try:
            done.set_result(step())
        except Exception as error:  # noqa: BLE001 - passed on
            done.set_exception(error)

    loop.call_soon(call)
    await done


@asynccontextmanager
async def simulator(seed: int = 7) -> AsyncIterator[Rig]:
    """Three replicas in virtual time. Their network and disks are slow and lose nothing."""
    world = World(seed, size=3, options=Options(size=3))
    scheduler = world.scheduler
    # The simulator's model covers only its own clients and not these tests. The comparison of replicas that have
    # applied the same entries stays on.
    world.checks.applied = lambda *_: None  # type: ignore[method-assign]
    for node in world.nodes:
        node.start()

    async def run() -> None:
        while True:
            await _outside_tasks(lambda: scheduler.run_until(scheduler.now + 0.005))
            for _ in range(5):  # tasks that woke run before time advances
                await asyncio.sleep(0)

    async def sleep(seconds: float) -> None:
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        scheduler.after(seconds, lambda: None if woken.done() else woken.set_result(None))
        await _unless_ended(woken, running)

    def freeze() -> None:
        # Pause all replicas except the one that gets the requests: its clock must advance for the requests to time out.
        for node in world.nodes[1:]:
            node.pause(2.0)

    running = asyncio.create_task(run())
    try:
        while not all(node.serving for node in world.nodes):
            assert not running.done(), running.result()
            await asyncio.sleep(0)
        stores = [cast(KVStore, _InSimulator(node, running)) for node in world.nodes]
        await _serving(stores[0])
        yield Rig(stores[0], stores[1], sleep, freeze, lambda: None, bookmarks=True)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        world.close()


# -- processes -----------------------------------------------------------------------------------------------------


class Members:
    """The processes of one cluster, by their client endpoints."""

    def __init__(self, commands: dict[str, list[str]], log: Path) -> None:
        self._commands = commands
        self._log = log
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        for endpoint in commands:
            self.start(endpoint)

    @property
    def endpoints(self) -> Sequence[str]:
        return tuple(self._commands)

    def start(self, endpoint: str) -> None:
        """Start a member, also after it was killed."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}
        with self._log.open("ab") as log:
            self._processes[endpoint] = subprocess.Popen(
                self._commands[endpoint], env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill(self, endpoint: str) -> None:
        """Kill a member, as with kill -9."""
        process = self._processes[endpoint]
        process.kill()
        process.wait()

    def signal(self, signum: signal.Signals) -> None:
        """Send a signal to every running member."""
        for process in self._processes.values():
            if process.poll() is None:
                process.send_signal(signum)

    def freeze(self) -> None:
        """Stop every running member, and wait until it has stopped. Until then, its threads could commit a write."""
        self.signal(signal.SIGSTOP)
        for process in self._processes.values():
            if process.returncode is None:
                os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def close(self) -> None:
        """End all members at once, and wait for them."""
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()


def replica_members(folder: Path) -> Members:
    """Three replicas of ours, as processes."""
    ports = [[free_port() for _ in range(3)] for _ in range(3)]
    at = [[f"{_HOST}:{port}" for port in row] for row in ports]
    initial = ",".join(f"r{n}={peer}@{client}@{metrics}" for n, (peer, client, metrics) in enumerate(at, 1))
    return Members(
            {
                client: [
                    sys.executable, "-m", "controlplane", "--name", f"r{n}", "--data-dir", str(folder / f"r{n}"),
                    "--initial-cluster", initial,
                ]
                for n, (_, client, _) in enumerate(at, 1)
            },
            folder / "log",
    )  # fmt: skip


def etcd_members(folder: Path) -> Members:
    """Three members of the installed etcd."""
    program = find_program("etcd")
    assert program is not None
    at = [(f"{_HOST}:{free_port()}", f"{_HOST}:{free_port()}") for _ in range(3)]
    initial = ",".join(f"m{n}=http://{peer}" for n, (_, peer) in enumerate(at, 1))
    return Members(
            {
                client: [
                    program, "--name", f"m{n}", "--data-dir", str(folder / f"m{n}"),
                    "--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}",
                    "--listen-peer-urls", f"http://{peer}", "--initial-advertise-peer-urls", f"http://{peer}",
                    "--initial-cluster", initial, "--log-level", "error",
                ]
                for n, (client, peer) in enumerate(at, 1)
            },
            folder / "log",
    )  # fmt: skip


@asynccontextmanager
async def remote(members: Members) -> AsyncIterator[Rig]:
    """A rig for a store in processes, with two clients."""
    clock, rand = SystemClock(), SystemRand()
    async with AsyncExitStack() as stack:
        stores = []
        for endpoints in (members.endpoints, members.endpoints[::-1]):
            connection = EtcdConnection(StoreConfig(tuple(endpoints)), clock=clock, rand=rand)
            stack.push_async_callback(connection.close)
            stores.append(
                RemoteKV(
                    connection, clock=clock, rand=rand, default_timeout_ms=int(_PATIENCE_S * 1000), progress_every_s=0.3
                )
            )
        await _serving(stores[0])
        sound = await _progress_is_sound(stores, members.endpoints[0])
        yield Rig(
            stores[0],
            stores[1],
            asyncio.sleep,
            members.freeze,
            lambda: members.signal(signal.SIGCONT),
            bookmarks=sound,
        )


async def _progress_is_sound(stores: Sequence[RemoteKV], endpoint: str) -> bool:
    """Return whether the progress notifications of the member's version can be trusted, and tell the stores.

    Otherwise a watch whose member reports its version after more than a second would get no progress notifications."""
    async with asyncio.timeout(_PATIENCE_S):
        while True:
            with suppress(StatusError):  # the member may have just been restarted
                await stores[0].status(endpoint)
                break
            await asyncio.sleep(0.05)
    sound = bool(await stores[0].progress_is_sound(endpoint))

    async def known(_endpoint: str) -> bool:
        return sound

    for store in stores:
        store.progress_is_sound = known  # type: ignore[method-assign]
    return sound


async def _serving(kv: KVStore) -> None:
    """Wait until the store answers."""
    end = time.monotonic() + _PATIENCE_S
    while True:
        with suppress(StatusError):
            await kv.range(e.RangeRequest(key=b"contract"), timeout_ms=1_000)
            break
        assert time.monotonic() < end, "the store does not answer"
        await asyncio.sleep(0.05)
