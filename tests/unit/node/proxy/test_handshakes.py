"""A TLS client of the API's address reaches a replica that answers, although a frozen one accepts its connection."""

import asyncio
import socket
from contextlib import closing

import pytest

from controlplane.base.clock import SystemClock
from node.proxy import handshakes
from node.proxy.balancer import Balancer
from node.proxy.tcp import TcpFrontend
from tests.ports import free_port

HELLO = b"\x16\x03\x01\x00\x04ABCD"


async def echo(reader, writer):
    with closing(writer):
        while data := await reader.read(100):
            writer.write(data)


@pytest.mark.parametrize("first", ["frozen", "closed"])
async def test_a_handshake_goes_to_the_next_replica(monkeypatch, first):
    """Regression: kubectl failed after 10 s with "TLS handshake timeout"."""
    monkeypatch.setattr(handshakes, "_ANSWER_S_MAX", 600)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        good, port = await asyncio.start_server(echo, "127.0.0.1", 0), free_port()
        frontend = TcpFrontend("127.0.0.1", port, Balancer(0), SystemClock())
        frontend.service = "default/kubernetes"
        frontend.balancer.update((frozen.getsockname(), good.sockets[0].getsockname()), 0)
        if first == "closed":
            frozen.close()
        await frontend.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(good), closing(writer):
            async with asyncio.timeout(60):
                writer.write(HELLO + b"rest")
                writer.write_eof()
                assert await reader.read() == HELLO + b"rest"
            await frontend.stop()
