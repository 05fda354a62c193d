"""Whatever a server sends, each call of the HTTP/2 client ends normally or with a StatusError."""

from __future__ import annotations

import asyncio

from controlplane.base.errors import Code, StatusError
from controlplane.transport.h2 import frames
from controlplane.transport.h2.client import ClientCall, ClientConnection
from controlplane.transport.h2.headers import literal
from tests.fuzz.support import CUT, NullTransport, h2_pieces, on_loop

_START = (
    frames.settings({frames.Setting.INITIAL_WINDOW_SIZE: 9, frames.Setting.MAX_CONCURRENT_STREAMS: 5}),
    frames.frame(4, 1, 0),
    frames.headers(1, b"\x20\x88", end_stream=False),
    frames.frame(0, 0, 1, b"\0\0\0\0\2hi"),
    frames.window_update(3, 70_000),
)
_ENDS = (
    frames.headers(1, literal(b"grpc-status", b"0"), end_stream=True),
    frames.headers(1, literal(b"grpc-status", b"5") + literal(b"grpc-message", b"a%20b"), end_stream=True),
    frames.reset(3, frames.ErrorCode.REFUSED_STREAM),
    frames.frame(7, 0, 0, bytes(8)),
)
SEEDS = [CUT.join((*_START, end)) for end in _ENDS]


async def _outcome(call: ClientCall) -> StatusError | None:
    try:
        while await call.read():
            pass
    except StatusError as error:
        return error
    return None


@on_loop
async def check(data: bytes) -> None:
    connection, transport = ClientConnection("etcd.invalid:1", None), NullTransport()
    connection.connection_made(transport)
    calls = [connection.open(connection.request_headers("/t.T/Echo", ())) for _ in range(2)]
    calls[0].send(b"hi", is_last=True)
    calls[1].send(bytes(70_000))  # more than the first window
    for piece in h2_pieces(data):
        if not transport.is_closing():
            connection.data_received(piece)
        await asyncio.sleep(0)
    connection.connection_lost(None)
    for call in calls:
        assert call.has_ended
        error = await _outcome(call)
        assert error is None or error.code != Code.OK
        assert error is not None or not call._partial, "the call has succeeded without its last message"
