"""A client gets the end of an answer although it still sends when the server closes the connection."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import pytest

from tests.unit.node.ingress.served import Pod, Site
from tests.unit.node.ingress.support import IP

BODY = b"x" * 20_000 + b"end"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: chat\r\n\r\n"


@pytest.mark.parametrize(
    ("headers", "head"),
    [(UPGRADE, b"HTTP/1.1 101 Go\r\n" + UPGRADE), (b"Connection: close\r\n\r\n", b"HTTP/1.0 200 OK\r\n\r\n")],
    ids=["upgrade", "close"],
)
async def test_a_slow_client_that_still_sends_gets_the_whole_answer(
    site: Site, pods: tuple[Pod, Pod], headers: bytes, head: bytes
) -> None:
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
        client.setblocking(False)
        await loop.sock_connect(client, (IP, site.server.listening["http"]))
        await loop.sock_sendall(client, b"GET / HTTP/1.1\r\nHost: pods\r\n" + headers)
        connection, _ = await pods[0].accept()
        await loop.sock_sendall(connection, head + BODY)
        connection.shutdown(socket.SHUT_WR)
        assert await loop.sock_recv(connection, 1) == b""  # the server has passed everything on
        await asyncio.sleep(0.01)
        await loop.sock_sendall(client, b"\r\n")
        received = b""
        with suppress(ConnectionResetError):
            while data := await loop.sock_recv(client, 1 << 16):
                received += data
    assert b"end" in received
