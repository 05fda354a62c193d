"""Finds a replica that answers a client's TLS handshake, for the address of Kubernetes' API.

The kernel accepts connections for a frozen replica, and kubectl then waits ten seconds before it fails. The first
message of TLS has no effect, so it is sent to the next replica too if the first one is silent. The quickest one gets
the connection.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from controlplane.base.host.low_ports import on_host
from node.proxy.balancer import Endpoint

__all__ = ["first_to_answer", "peek_hello"]

#: The proxy waits this long for a client's first message. It waits as long for each replica before it asks the next.
_PATIENCE_S: Final = 1.0
_ANSWER_S_MAX: Final = 10.0
_REST_S: Final = 0.002
_HANDSHAKE, _HEAD_BYTES, _RECORD_BYTES_MAX = b"\x16", 5, 5 + 16 * 1024


async def peek_hello(client: socket.socket) -> bytes:
    """Return the first TLS record of a client without consuming it. Empty if the client sends no such record."""
    with suppress(OSError):  # includes the timeout
        async with asyncio.timeout(_PATIENCE_S):
            while (data := await _peek(client)).startswith(_HANDSHAKE):
                if len(data) >= (size := _HEAD_BYTES + int.from_bytes(data[3:_HEAD_BYTES])):
                    return data[:size]
                await asyncio.sleep(_REST_S)
    return b""


async def first_to_answer(endpoints: Iterable[Endpoint], hello: bytes) -> tuple[Endpoint, socket.socket] | None:
    """Send ``hello`` to one endpoint after the other. Return the first connection with an answer, which is unread."""
    asked: dict[asyncio.Task[socket.socket | None], Endpoint] = {}
    left = list(endpoints)
    try:
        while left or asked:
            if left:
                asked[asyncio.create_task(_greet(left[0], hello))] = left[0]
                del left[0]
            done, _ = await asyncio.wait(asked, timeout=_PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                endpoint = asked.pop(task)
                if (connection := task.result()) is not None:
                    return endpoint, connection
        return None
    finally:
        for task in asked:
            if not task.cancel() and (unused := task.result()) is not None:
                unused.close()


async def _greet(endpoint: Endpoint, hello: bytes) -> socket.socket | None:
    loop, connection, has_answered = asyncio.get_running_loop(), None, False
    try:
        connection = socket.socket()
        connection.setblocking(False)
        async with asyncio.timeout(_ANSWER_S_MAX):
            await loop.sock_connect(connection, on_host(*endpoint))
            await loop.sock_sendall(connection, hello)
            has_answered = bool(await _peek(connection))
    except OSError:
        pass  # the caller uses another endpoint
    finally:
        if connection is not None and not has_answered:
            connection.close()
    return connection if has_answered else None


async def _peek(connection: socket.socket) -> bytes:
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connection)
    return connection.recv(_RECORD_BYTES_MAX, socket.MSG_PEEK)
