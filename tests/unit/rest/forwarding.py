"""One replica that forwards requests, and servers on loopback that receive them."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp import web
from yarl import URL

from controlplane.api.access.front_proxy import FrontProxy
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.base.security.identity import ADMINS, Identity, node, user
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.rest.aggregator import Aggregator
from controlplane.rest.proxy import Proxy
from controlplane.rest.routing import KubernetesApi
from controlplane.transport.ports.http import ObservabilityServer
from tests.unit.api.access.access_support import Gate

ROOT = user("root", (ADMINS,))
Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


async def echo(request: web.BaseRequest) -> web.StreamResponse:
    """Answer with the request."""
    body = (await request.read()).decode()
    headers = [[name, value] for name, value in request.headers.items()]
    return web.json_response({"method": request.method, "path": request.raw_path, "body": body, "headers": headers})


async def shout(request: web.BaseRequest) -> web.StreamResponse:
    """Answer each message of a WebSocket in upper case."""
    socket = web.WebSocketResponse(protocols=["shout"])
    await socket.prepare(request)
    async for message in socket:
        await socket.send_str(message.data.upper())
    return socket


class Front:
    """The HTTP port of a replica that enforces roles. ``caller`` is the holder of the client certificate."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.gate = Gate(folder)
        self.cluster = self.gate.cluster
        self.caller: Identity | None = ROOT
        self.front_proxy = FrontProxy(self.cluster.kv, SystemClock())
        api = self.cluster.api
        self.aggregator = Aggregator(api, self.front_proxy, self.cluster.clock, SeededRand(1))
        self.proxy = Proxy(api, SeededRand(1))
        kubernetes = KubernetesApi(
            self.gate.service, api.served_kinds, self._certificate, SystemClock(), access=api.access,
            proxy=self.proxy, aggregator=self.aggregator,
        )  # fmt: skip
        self.server = ObservabilityServer("127.0.0.1:0", {}, routes=kubernetes.routes())
        self.http = aiohttp.ClientSession()
        self._stack = stack

    def _certificate(self, _request: Any) -> dict[str, list[bytes]]:
        return {} if self.caller is None else {"x509_pem_cert": [self.gate.certificate(self.caller)]}

    def url(self, path: str) -> URL:
        return URL(f"http://127.0.0.1:{self.server.port}{path}", encoded=True)

    async def ask(self, path: str, method: str = "GET", **options: Any) -> tuple[int, Any]:
        async with self.http.request(method, self.url(path), allow_redirects=False, **options) as answer:
            body = await answer.read()
            return answer.status, json.loads(body) if body and "json" in answer.content_type else body

    async def serve(self, handler: Handler, tls: ssl.SSLContext | None = None) -> int:
        """Start an HTTP server, and return its port."""
        server = web.Server(handler, handler_cancellation=True)
        self._stack.push_async_callback(server.shutdown, 0.01)
        listening = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0, ssl=tls)
        self._stack.callback(listening.close)
        return int(listening.sockets[0].getsockname()[1])

    async def serve_bytes(self, talk: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]) -> int:
        """Start a server that reads the head of a request, calls ``talk`` and closes the connection."""

        async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                await reader.readuntil(b"\r\n\r\n")
                await talk(reader, writer)
            finally:
                writer.close()

        listening = await asyncio.start_server(connected, "127.0.0.1", 0)
        self._stack.callback(listening.close)
        return int(listening.sockets[0].getsockname()[1])

    async def add_service(self, name: str, port: int, *, pod: str = "", ready: bool = True) -> None:
        """Create a Service whose port 443, named ``main``, leads to a port on loopback."""
        service, part = Service(), EndpointSlice(addressType="IPv4")
        for obj in (service, part):
            obj.metadata.name, obj.metadata.namespace = name, "default"
        service.spec.ports.add(name="main", port=443)
        part.metadata.labels["kubernetes.io/service-name"] = name
        part.ports.add(name="main", port=port)
        endpoint = part.endpoints.add(addresses=["127.0.0.1"])
        endpoint.conditions.ready = ready
        if pod:
            endpoint.targetRef.kind, endpoint.targetRef.name = "Pod", pod
        await self.cluster.create(service)
        await self.cluster.create(part)


@asynccontextmanager
async def started(folder: Path) -> AsyncIterator[Front]:
    async with AsyncExitStack() as stack:
        front = Front(folder, stack)
        for close in (front.proxy.close, front.aggregator.close, front.server.stop, front.http.close):
            stack.push_async_callback(close)
        await front.cluster.start()
        await front.server.start()
        yield front


def server_context(front: Front, name: str) -> ssl.SSLContext:
    """A TLS context with a certificate for a host name, from the authority of the tests."""
    pki = front.gate.pki
    files = pki.folder / "server.crt", pki.folder / "server.key"
    pki.authority.issue(node("server"), names=[name], now_ms=SystemClock().wall_ms()).save(*files)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    return context
