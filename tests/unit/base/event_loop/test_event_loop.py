"""The event loop of the replicas closes only its own file descriptors."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct

import pytest
import uvloop


def test_a_connection_that_is_reset_at_once_gives_up_its_descriptor():
    """aiohttp connects in this way. A socket that kept the number would close it again when it is collected. By then
    the number may belong to another connection, or to the Raft log."""

    async def connect(sock):
        tls = ssl.create_default_context()
        with pytest.raises(OSError):
            await asyncio.get_running_loop().create_connection(
                asyncio.Protocol, sock=sock, ssl=tls, server_hostname="localhost"
            )

    with socket.create_server(("127.0.0.1", 0)) as server:
        sock = socket.create_connection(server.getsockname())
        with server.accept()[0] as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # closing sends a reset
    uvloop.run(connect(sock))
    assert sock.detach() == -1
