"""Listeners that hand over their connections."""

from __future__ import annotations

import asyncio
import socket

from controlplane.transport.ports.listener import Listener, bind


async def test_a_client_that_vanishes_is_noticed_within_a_minute() -> None:
    """A watch without events only waits, so nothing else would reveal that the client has gone."""
    made: asyncio.Queue[asyncio.BaseTransport] = asyncio.Queue()

    class Waiting(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            made.put_nowait(transport)

    listener = Listener("test", Waiting, None)
    sockets = bind("127.0.0.1", 0)
    listener.start(sockets)
    _, writer = await asyncio.open_connection(*sockets[0].getsockname())
    transport = await made.get()
    served = transport.get_extra_info("socket")
    silence, pause, probes = (
        served.getsockopt(socket.IPPROTO_TCP, option)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    )
    assert served.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert silence + pause * probes <= 60
    writer.close()
    transport.close()
    await listener.stop()
