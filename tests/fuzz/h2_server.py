"""The HTTP/2 server survives all bytes of a client, and keeps nothing after the connection."""

from __future__ import annotations

import asyncio

from aiohttp import web

from controlplane.base.clock import ManualClock
from controlplane.transport.h2 import frames
from controlplane.transport.h2.connection import Connection
from controlplane.transport.h2.server import H2Server
from controlplane.transport.ports.http import _server_log
from controlplane.transport.server import ServerOptions
from tests.fuzz.support import CUT, NullTransport, h2_pieces, on_loop
from tests.unit.transport.h2.opening_support import http
from tests.unit.transport.h2.support import Services, message, request_block

_FIELDS = ((b"grpc-timeout", b"10S"), (b"grpc-encoding", b"gzip"), (b"a-bin", b"YWJj"), (b"content-length", b"7"))
_HEADS = [
    *(frames.headers(1, request_block(f"/t.T/{one}"), end_stream=False) for one in ("Echo", "Each", "Hang", "Pieces")),
    *(frames.headers(1, request_block("/t.T/Echo", one), end_stream=False) for one in _FIELDS),
    frames.frame(1, 0, 1, request_block()[:9]) + CUT + frames.frame(9, 4, 1, request_block()[9:]),
    http(1, "POST", "/a?b=c", (b"content-length", b"7"), (b"cookie", b"a=b"), ended=False),
    http(1, "PUT", "/", (b"expect", b"100-continue"), ended=False),
]
_REST = (
    frames.frame(0, 1, 1, message(b"hi")),
    frames.settings({frames.Setting.INITIAL_WINDOW_SIZE: 3}),
    frames.window_update(1, 5),
    frames.ping(bytes(8), ack=False),
    frames.reset(1, frames.ErrorCode.CANCEL),
)
SEEDS = [CUT.join((frames.frame(4, 1, 0), head, *_REST)) for head in _HEADS]


async def _echo(request: web.BaseRequest) -> web.Response:
    return web.Response(body=await request.read())


@on_loop
async def check(data: bytes) -> None:
    http1 = web.Server(_echo, handler_cancellation=True, logger=_server_log)
    server = H2Server(ServerOptions(), ManualClock(), http1=http1)
    server.add_generic_rpc_handlers((Services().handler(),))
    await server.start()
    connection, transport = Connection(server), NullTransport()
    connection.connection_made(transport)
    for piece in (frames.PREFACE + frames.settings({}), *h2_pieces(data), b""):
        if not transport.is_closing():
            connection.data_received(piece)
        await asyncio.sleep(0)
    connection.connection_lost(None)
    await server.stop(None)
    assert not any((connection.streams, connection.held, connection.queued, server.connections))
