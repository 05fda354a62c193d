"""Helpers that ``test_exec`` shares with other test files."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import aiohttp
import pytest

from controlplane.api.client_requests import ClientRequests
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.kube.errors import UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecInput, ExecOutput
from controlplane.rest.routing import KubernetesApi
from controlplane.transport.ports.http import ObservabilityServer
from tests.unit.api.support import Cluster, node, pod

V5, V4 = "v5.channel.k8s.io", "v4.channel.k8s.io"


class Agents:
    """Fake agents. The test defines the output of their pods."""

    def __init__(self) -> None:
        self.inputs: list[ExecInput] = []
        self.eof = asyncio.Event()
        self.gone = asyncio.Event()

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        raise NotImplementedError

    async def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[ExecOutput]:
        self.inputs.append(await anext(request))
        reading = asyncio.create_task(self._read(request))
        try:
            async for output in self.play(self.inputs[-1].start):
                yield output
        finally:
            reading.cancel()
            self.gone.set()

    async def _read(self, request: AsyncIterator[ExecInput]) -> None:
        if self.inputs[-1].start.command[:1] == ["deaf"]:
            return
        async for message in request:
            self.inputs.append(message)
            if message.eof:
                self.eof.set()

    async def play(self, start: Any) -> AsyncIterator[ExecOutput]:
        yield ExecOutput(started=True)
        match list(start.command):
            case ["exit", code]:
                yield ExecOutput(stdout=b"out")
                yield ExecOutput(stderr=b"err")
                yield ExecOutput(exit_code=int(code))
            case ["cat"]:
                await self.eof.wait()
                yield ExecOutput(stdout=b"".join(message.stdin for message in self.inputs))
                yield ExecOutput(exit_code=0)
            case ["tail"]:
                yield ExecOutput(stdout=b"line")
                await asyncio.sleep(60)
            case ["sleep" | "deaf"]:
                await asyncio.sleep(60)
            case ["exit-then-break"]:
                yield ExecOutput(exit_code=3)
                raise UnavailableError(Code.INTERNAL, "Internal error from Core")
            case ["break"]:
                raise UnavailableError(Code.UNAVAILABLE, "the agent of node n1 does not answer")
            case []:
                yield ExecOutput(exit_code=7)


class Site:
    def __init__(self, port: int, http: aiohttp.ClientSession, agents: Agents) -> None:
        self.http = http
        self.agents = agents
        self._base = f"http://127.0.0.1:{port}/api/v1/namespaces/default/pods"

    def url(self, path: str) -> str:
        return f"{self._base}/{path}"

    def connect(self, path: str, protocols: tuple[str, ...] = (V5, V4)) -> Any:
        return self.http.ws_connect(self.url(path), protocols=protocols)

    async def run(self, path: str, protocols: tuple[str, ...] = (V5, V4)) -> tuple[list[bytes], dict[str, Any]]:
        """Run a command. Return all its output and the result."""
        async with self.connect(path, protocols) as socket:
            *said, result = [message.data async for message in socket]
            assert (result[0], socket.close_code) == (3, 1000)
            return said, json.loads(result[1:])


@pytest.fixture
async def site(caplog: pytest.LogCaptureFixture) -> AsyncIterator[Site]:
    agents = Agents()
    cluster = await Cluster(agents=agents).start()
    await cluster.create(node("n1"))
    await cluster.create(pod("p", node="n1"))
    api = KubernetesApi(ClientRequests(cluster.api), cluster.api.served_kinds, lambda _: {}, SystemClock())
    server = ObservabilityServer("127.0.0.1:0", {}, routes=api.routes())
    await server.start()
    async with aiohttp.ClientSession() as http:
        yield Site(server.port, http, agents)
    await server.stop()
    # Check the records of the test itself too, and only those of the server. Anything else in this process may log an
    # error, even an earlier test.
    said = [record for phase in ("call", "teardown") for record in caplog.get_records(phase)]
    ours = [record for record in said if record.name.startswith(("aiohttp.", "quarterdeck."))]
    assert [record.getMessage() for record in ours if record.levelname == "ERROR"] == []


def leave_cleanly(socket: aiohttp.ClientWebSocketResponse) -> Any:
    return socket.close()


async def vanish(socket: aiohttp.ClientWebSocketResponse) -> None:
    response: Any = socket
    response._response.connection.transport.abort()
