"""Keeps the pods of a temporary cluster away from the user's real systems.

The whole cluster is confined, so the kind and the creator of a pod do not matter. Test machines have no route beyond
their switch, which drops their connections to this host. A local cluster runs with its trials in a child process that
has a ``private_network``. The parent stays outside, prints the progress and pulls the images.
"""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from typing import Any, Final

from chaos.app.hooks import events_of
from chaos.app.manifests import Application, name_of, some
from chaos.app.obstacles import NotWorkingError
from chaos.cluster.machines import Machines
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.host import user_namespaces
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE

__all__ = [
    "ProvideImages",
    "UnconfinedError",
    "check_confinable",
    "confine_machines",
    "run_confined",
    "work_for_parent",
]

ProvideImages = Callable[[Sequence[str]], Awaitable[bool]]
_Say = Callable[[str], None]

#: With -P, a folder ``chaos`` in the user's working directory is not imported.
_MODULE: Final = (sys.executable, "-P", "-m")
_IN_PRIVATE_NETWORK: Final = (*_MODULE, "chaos.app.private_network")
_LENGTH_BYTES: Final = 8
#: The classes of errors that decide the exit code.
_ERRORS: Final = {one.__name__: one for one in (ConfigError, NotWorkingError, QuarterdeckError)}


class UnconfinedError(ConfigError):
    """This host cannot confine the pods, and the user has not allowed egress. Nothing was started."""


def confine_machines(machines: Machines) -> None:
    """Let the machines answer this host's TCP connections, and reach none of its servers except their own etcd."""
    links = [(name, OUTSIDE) for name in machines.hosts.names]
    spared = "".join(f" tcp dport != {one.stem.removeprefix('etcd-')}" for one in machines.folder.glob("etcd-*.json"))
    for match in ("ether type ip6", "ip protocol != { tcp, icmp }", f"tcp flags & (syn | ack) == syn{spared}"):
        machines.hosts.drop("egress", links, match)


def check_confinable(parts: Sequence[Application]) -> None:
    """Raise UnconfinedError if :func:`run_confined` cannot work on this host. Any variable or image may contain a real
    address, so manifests without Secrets and hooks are refused too."""
    trial = subprocess.run([*_IN_PRIVATE_NETWORK, "true"], capture_output=True, text=True, check=False)
    if trial.returncode == 0:
        return
    lines = [f"pods could reach your real systems, because the cluster gets no private network: {trial.stderr.strip()}"]
    if obstacle := user_namespaces.find_obstacle():
        lines.append(f"The likely cause: {obstacle}")
    if secrets := [name_of(one) for part in parts for one in part.of_kind("Secret")]:
        lines.append(f"Secrets that pods would get: {some(secrets)}")
    if hooks := [name_of(one) for part in parts for one in part.of_kind("Job", "Pod") if events_of(one)]:
        lines.append(f"Hooks that would run: {some(hooks)}")
    raise UnconfinedError("\n".join([*lines, "To accept that, give --allow-egress."]))


class _Channel:
    """Carries JSON messages between the parent and the child. No other process inherits their socket pair."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    def send(self, kind: str, value: object) -> None:
        data = json.dumps([kind, value]).encode()
        self._writer.write(len(data).to_bytes(_LENGTH_BYTES) + data)

    async def send_outcome(self, work: Awaitable[object]) -> None:
        """Send the result or the error of ``work``."""
        try:
            self.send("result", await work)
        except QuarterdeckError as error:
            self.send(next(one.__name__ for one in type(error).__mro__ if one.__name__ in _ERRORS), str(error))

    async def receive(self) -> tuple[str, Any]:
        """Return the next message, or raise the error that it carries."""
        try:
            data = await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES)))
        except (asyncio.IncompleteReadError, ConnectionError) as error:
            raise QuarterdeckError("the process that runs the temporary cluster has ended without a result") from error
        kind, value = json.loads(data)
        if kind in _ERRORS:
            raise _ERRORS[kind](value)
        return kind, value


async def run_confined(module: str, order: object, provide: ProvideImages, say: _Say) -> Any:
    """Run a module that calls :func:`work_for_parent`, in a private network. ``order`` and the result are JSON values.
    ``provide`` and ``say`` run in this process. A cancellation is passed on, and the call ends only after the child."""
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=ours)
    with closing(writer):
        with theirs:
            argv = [*_IN_PRIVATE_NETWORK, *_MODULE, module, str(theirs.fileno())]
            child = await asyncio.create_subprocess_exec(
                *argv, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], start_new_session=True
            )
        channel = _Channel(reader, writer)
        serving = asyncio.create_task(_serve(channel, provide, say))  # it also prints the child's cleanup
        try:
            channel.send("order", order)
            await asyncio.wait([serving])
            return serving.result()
        finally:
            with suppress(ProcessLookupError):
                child.terminate()
            with keep_cancellation():
                await child.wait()
                serving.cancel()
                await asyncio.gather(serving, return_exceptions=True)


async def _serve(channel: _Channel, provide: ProvideImages, say: _Say) -> object:
    """Answer the child until it sends its result. That can happen during a pull, when the budget is used up."""
    tasks: set[asyncio.Task[Any]] = {receiving := asyncio.create_task(channel.receive())}
    try:
        while True:
            done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.gather(*done)
            if receiving in done:
                match receiving.result():
                    case "say", text:
                        say(text)
                    case "provide", images:
                        tasks.add(asyncio.create_task(channel.send_outcome(provide(images))))
                    case _, result:
                        return result
                tasks.add(receiving := asyncio.create_task(channel.receive()))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def work_for_parent(work: Callable[[Any, ProvideImages, _Say], Awaitable[object]]) -> None:
    """Carry out the order of :func:`run_confined`, and then wait for the parent's SIGTERM."""
    sock = socket.socket(fileno=int(sys.argv[1]))
    sock.set_inheritable(False)
    channel, loop = _Channel(*await asyncio.open_connection(sock=sock)), asyncio.get_running_loop()

    async def provide(images: Sequence[str]) -> bool:
        channel.send("provide", images)
        return bool((await channel.receive())[1])

    def say(text: str) -> None:
        loop.call_soon_threadsafe(channel.send, "say", text)

    async def run() -> None:
        _, order = await channel.receive()
        await channel.send_outcome(work(order, provide, say))
        if not task.cancelling():  # the work may have turned the cancellation into a result
            await loop.create_future()

    task = asyncio.create_task(run())
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
