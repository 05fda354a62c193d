"""A port without TLS loses no answer when it closes a connection."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import cast

import pytest

from controlplane.transport.h2 import connection, frames
from controlplane.transport.h2.frames import PREFACE, FrameKind
from controlplane.transport.h2.server import H2Server
from controlplane.transport.ports import paced_transport
from controlplane.transport.ports.listener import bind
from controlplane.transport.ports.paced_port import PacedPort
from controlplane.transport.server import listen, new_server
from tests.unit.transport.h2.support import Services, call

ANSWER = b"x" * 20_000


async def test_a_slow_client_that_still_sends_gets_the_whole_answer() -> None:
    """Regression: a window update arrived at the closed socket, and the reset discarded the end of the answer."""
    loop, closed = asyncio.get_running_loop(), asyncio.Event()

    class Answering(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            cast(asyncio.Transport, transport).write(ANSWER)
            transport.close()
            closed.set()

    port, sockets = PacedPort("test", Answering, connections_max=10, files_share=0.5), bind("127.0.0.1", 0)
    port.start(sockets, None)
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
        client.setblocking(False)
        await loop.sock_connect(client, sockets[0].getsockname())
        await closed.wait()
        await loop.sock_sendall(client, b"window update")
        received = b""
        with suppress(ConnectionResetError):
            while data := await loop.sock_recv(client, 1 << 16):
                received += data
    port.close()
    assert received == ANSWER


async def test_a_drain_waits_for_a_client_that_may_still_get_its_answer_from_a_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(paced_transport, "_LINGER_S", 100.0)
    server = new_server()
    assert isinstance(server, H2Server)
    server.add_generic_rpc_handlers([Services().handler()])
    port = listen(server, "127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(PREFACE + frames.frame(FrameKind.SETTINGS, 0, 0, b"") + call(1, b"hello"))
    await reader.readuntil(b"hello")
    monkeypatch.setattr(connection, "_CONFIRM_S", 0.0)
    draining = asyncio.create_task(server.send_away())
    await reader.read()
    assert not (await asyncio.wait([draining], timeout=0.1))[0]
    writer.close()
    await draining
    await server.stop(None)
