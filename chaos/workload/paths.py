"""The users of an application on machines: one client on each path to it, and clients that keep their connections.

Each path gets ten requests a second, whether or not the earlier ones have ended. A request has its own connection and
no retry. The paths through a machine rest from its loss until the next steady state. ``chaos.judge.paths`` judges
the records.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Collection, Coroutine
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import count, permutations
from typing import Any, Final

from chaos.cluster.cluster import NAMESPACE, WORKLOAD
from chaos.cluster.machine_cluster import MachineCluster
from chaos.flood.tenant import administrator
from chaos.history import Op, Recorder
from chaos.judge.paths import INGRESS, NODE_PORT, PUBLISHED, RATE_PER_S, SENDING, SERVICE, STILL_OPEN, WAITING
from chaos.workload.application import WAIT_PATH
from chaos.workload.fresh import fetch
from chaos.workload.pace import Pace
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup

__all__ = ["PATH_PARTS", "ClientPath", "PathClients", "find_paths", "request"]

#: The parts of a load that this module provides.
PATH_PARTS: Final = frozenset({"paths", "kept"})
_INGRESS_PORT: Final = 80


@dataclass(frozen=True, slots=True)
class ClientPath:
    """A route from a client to the application. ``via`` is the machine that the client depends on, and is empty for a
    published address. The client of the part ``service`` is in a pod on that machine. All others are outside."""

    name: str
    part: str
    address: tuple[str, int]
    via: str = ""


async def find_paths(local: MachineCluster) -> list[ClientPath]:
    """Return all paths to the application, or none while its Service or its Ingress has no address. Raises
    FaultError."""
    async with administrator(local) as client:
        service = await client.get(f"/api/v1/namespaces/{NAMESPACE}/services/{WORKLOAD}")
        ingress = await client.get(f"/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/ingresses/{WORKLOAD}")
    port, paths = service["spec"]["ports"][0], []
    for kind, found, number in (("LoadBalancer", service, port["port"]), ("Ingress", ingress, _INGRESS_PORT)):
        published = [one["ip"] for one in found.get("status", {}).get("loadBalancer", {}).get("ingress", ())]
        if not published:
            return []
        paths += [ClientPath(f"{kind} at {ip}", PUBLISHED, (ip, number)) for ip in published]
    for name in local.names:
        address = local.machines.hosts.address(name)
        paths += [
            ClientPath(f"Service from a pod on {name}", SERVICE, (service["spec"]["clusterIP"], port["port"]), name),
            ClientPath(f"NodePort of {name}", NODE_PORT, (address, port["nodePort"]), name),
            ClientPath(f"Ingress of {name}", INGRESS, (address, _INGRESS_PORT), name),
        ]
    return paths


async def request(local: MachineCluster, path: ClientPath, timeout_s: float) -> str | None:
    """Send one request. Return None if it was answered in time, or otherwise a description of the failure."""
    try:
        sock = local.socket_in_pod(path.via) if path.part == SERVICE else None
    except OSError as error:
        return str(error)
    return await fetch(*path.address, timeout_s=timeout_s, sock=sock)


class PathClients:
    """The clients of the parts ``paths`` and ``kept``. A request fails after ``timeout_s``."""

    def __init__(
        self, parts: Collection[str], local: MachineCluster, recorder: Recorder, clock: Clock, timeout_s: float
    ) -> None:
        self._parts = parts
        self._local = local
        self._recorder = recorder
        self._clock = clock
        self._timeout_s = timeout_s
        self._wanted = 0
        #: The open kept connections: (part, the client's machine, the pod's machine).
        self._kept: set[tuple[str, str, str]] = set()

    async def start(self, stopping: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Return the clients. They run until ``stopping`` is set. Raises FaultError."""
        paths = await find_paths(self._local)
        clients = [self._repeat(path, stopping) for path in paths if "paths" in self._parts]
        if "kept" in self._parts:
            inside = {path.via: path for path in paths if path.part == SERVICE}
            kept = [(part, inside[via], to) for via, to in permutations(inside, 2) for part in (SENDING, WAITING)]
            self._wanted = len(kept)
            clients += [self._keep_until(stopping, *each) for each in kept]
        return clients

    def are_all_kept(self) -> bool:
        """Whether every machine has its kept connections to the pods of all other machines."""
        return len(self._kept) == self._wanted

    def are_any_hanging(self) -> bool:
        """Whether a machine that is present still has a connection to a machine that is away."""
        away = self._local.away
        return any(to in away and via not in away for _, via, to in self._kept)

    async def _repeat(self, path: ClientPath, stopping: asyncio.Event) -> None:
        recorder, pace = self._recorder, Pace(RATE_PER_S, self._clock)

        async def record(number: int) -> None:
            if path.via in self._local.away:
                return
            call_ns = recorder.now_ns()
            why = await request(self._local, path, self._timeout_s)
            recorder.op(
                Op(
                    recorder.next_id(), f"{path.name}.{number}", "http", _endpoint(path), path.name, call_ns,
                    recorder.now_ns(), "fail" if why else "ok", attempts_failed=int(bool(why)), error=why or "",
                    part=path.part, via=path.via,
                )
            )  # fmt: skip

        async with TaskGroup() as outstanding:
            for number in count():
                await pace.slot()
                if stopping.is_set():
                    return
                outstanding.create_task(record(number))

    async def _keep_until(self, stopping: asyncio.Event, part: str, path: ClientPath, to: str) -> None:
        """Run one client of a kept connection. It ends with its machine, and starts again with it."""
        while not stopping.is_set():
            async with TaskGroup() as group:
                keeping = group.create_task(self._keep(part, path, to))
                await self._clock.sleep(1 / RATE_PER_S)
                while not stopping.is_set() and path.via not in self._local.away:
                    await self._clock.sleep(1 / RATE_PER_S)
                keeping.cancel()

    async def _keep(self, part: str, path: ClientPath, to: str) -> None:
        """Connect until the pod on machine ``to`` answers, and keep that connection. No connection is opened while a
        machine is away, because a proxy could learn from it what the measured clients must find out."""
        while True:
            await self._clock.sleep(1 / RATE_PER_S)
            if self._local.away:
                continue
            with suppress(OSError), closing(self._local.socket_in_pod(path.via)) as sock:  # another attempt follows
                async with asyncio.timeout(self._timeout_s):
                    await asyncio.get_running_loop().sock_connect(sock, path.address)
                    reached = await _ask(sock, "/")
                if reached == to:
                    await self._hold(part, path, to, sock)

    async def _hold(self, part: str, path: ClientPath, to: str, sock: socket.socket) -> None:
        """Use a connection without a timeout until it ends, and record it."""
        recorder, why = self._recorder, STILL_OPEN
        call_ns = recorder.now_ns()
        self._kept.add((part, path.via, to))
        try:
            while True:
                await _ask(sock, WAIT_PATH if part == WAITING else "/")
                await self._clock.sleep(1 / RATE_PER_S)
        except OSError as error:
            why = error.strerror or str(error)
        finally:
            self._kept.remove((part, path.via, to))
            recorder.op(
                Op(
                    recorder.next_id(), f"{part}.{path.via}.{to}", "connection", _endpoint(path), path.name, call_ns,
                    recorder.now_ns(), "info" if why == STILL_OPEN else "fail", error=why, part=part, via=path.via,
                    reached=to,
                )
            )  # fmt: skip


async def _ask(sock: socket.socket, path: str) -> str:
    """Send a request on a connection, and return the body of the answer. The server sends it in one packet."""
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(sock, f"GET {path} HTTP/1.1\r\nHost: {WORKLOAD}\r\n\r\n".encode())
    if not (answer := await loop.sock_recv(sock, 1024)):
        raise ConnectionError("the connection was closed")
    return answer.partition(b"\r\n\r\n")[2].decode(errors="replace")


def _endpoint(path: ClientPath) -> str:
    return f"{path.address[0]}:{path.address[1]}"
