"""Helpers that ``test_opening`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web

from controlplane.base.clock import SystemClock
from controlplane.transport.h2 import frames
from controlplane.transport.h2.frames import FrameKind
from controlplane.transport.h2.headers import literal
from controlplane.transport.h2.server import H2Server
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.server import ServerOptions, listen
from controlplane.transport.tls import Reloader
from tests.unit.transport.h2.support import Client, Services

BODY_BYTES_MAX = 2_000_000


class Port:
    """One server with HTTP/1 handlers."""

    def __init__(self, options: ServerOptions, tls: Reloader | None = None) -> None:
        self.flooded = 0
        self.holding, self.release, self.left = asyncio.Event(), asyncio.Event(), asyncio.Event()
        routes = [
            web.post("/size", self.size), web.post("/hold", self.hold),
            web.get("/flood", self.flood), web.get("/echo", self.echo),
        ]  # fmt: skip
        self.http = ObservabilityServer(
            "127.0.0.1:0",
            {"fine": lambda: None},
            routes=routes,
            body_bytes_max=BODY_BYTES_MAX,
            tls=tls.server("http/1.1") if tls is not None else None,
        )
        self.server = H2Server(options, SystemClock(), http1=self.http.connection)
        self.server.add_generic_rpc_handlers((Services().handler(),))
        self.port = listen(self.server, "127.0.0.1:0", tls)

    async def size(self, request: web.Request) -> web.Response:
        return web.Response(text=str(len(await request.read())))

    async def hold(self, request: web.Request) -> web.Response:
        self.holding.set()
        await self.release.wait()
        return await self.size(request)

    async def flood(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        try:
            while True:
                self.flooded += 10_000
                await response.write(b"x" * 10_000)
        finally:
            self.left.set()

    async def echo(self, request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        async for message in socket:
            await socket.send_str(message.data)
        return socket

    def url(self, path: str, scheme: str = "http") -> str:
        return f"{scheme}://127.0.0.1:{self.port}{path}"


@asynccontextmanager
async def running(options: ServerOptions | None = None, tls: Reloader | None = None) -> AsyncIterator[Port]:
    port = Port(options or ServerOptions(), tls)
    await port.http.start()
    await port.server.start()
    try:
        yield port
    finally:
        await port.server.stop(None)
        await port.http.stop()


def http(stream_id: int, method: str, path: str, *more: tuple[bytes, bytes], ended: bool = True) -> bytes:
    fields = ((b":method", method.encode()), (b":scheme", b"http"), (b":path", path.encode()), (b":authority", b"x"))
    return frames.headers(stream_id, b"\x20" + b"".join(literal(*f) for f in (*fields, *more)), end_stream=ended)


async def answered(client: Client, stream_id: int) -> tuple[bytes, bytes]:
    """Return the header block and the whole body of a response."""
    flags, block = await client.until(FrameKind.HEADERS, stream_id)
    body = b""
    while not flags & frames.END_STREAM:
        flags, data = await client.until(FrameKind.DATA, stream_id)
        body += data
        if data:
            client.send(frames.window_update(0, len(data)), frames.window_update(stream_id, len(data)))
    return block, body


async def connect(port: Port, values: dict[frames.Setting, int] | None = None) -> Client:
    client = Client(*await asyncio.open_connection("127.0.0.1", port.port))
    client.hello(values)
    return client
