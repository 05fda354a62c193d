"""A client that connects to a replica which has just started gets its answer later, and no error."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.replica.pending_connections import PendingConnections
from controlplane.transport.h2.server import H2Server
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.server import ServerOptions, listen
from tests.unit.transport.h2.opening_support import answered, http
from tests.unit.transport.h2.support import Client


class Starting:
    """A client port that does not serve HTTP yet."""

    def __init__(self) -> None:
        self.early = PendingConnections()
        self.http = ObservabilityServer("127.0.0.1:0", {})
        self.served = False
        self.server = H2Server(ServerOptions(), SystemClock(), http1=self.connection)
        self.port = listen(self.server, "127.0.0.1:0", None)

    def connection(self) -> Any:
        return self.http.connection() if self.served else self.early.connection()

    async def serve(self) -> None:
        await self.http.start()
        self.served = True
        self.early.let_in(self.http.connection)


@pytest.fixture
async def starting() -> AsyncIterator[Starting]:
    made = Starting()
    await made.server.start()
    yield made
    await made.server.stop(None)
    await made.http.stop()


async def test_requests_in_both_versions_of_http_wait_until_they_are_served(starting: Starting) -> None:
    """Regression: right after the start of a replica, kubectl printed `EOF`."""
    reader, writer = await asyncio.open_connection("127.0.0.1", starting.port)
    writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
    second = Client(*await asyncio.open_connection("127.0.0.1", starting.port))
    second.hello()
    second.send(http(1, "GET", "/livez"))
    answer = asyncio.ensure_future(reader.readline())
    await asyncio.sleep(0.05)
    assert not answer.done()
    await starting.serve()
    assert await answer == b"HTTP/1.1 200 OK\r\n"
    assert (await answered(second, 1))[1] == b"ok"
    second.writer.close()
    writer.write(b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    assert b"HTTP/1.1 200 OK" in await reader.read()
    writer.close()


async def test_who_says_too_much_before_or_leaves_costs_nothing(starting: Starting) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", starting.port)
    writer.write(b"POST /x HTTP/1.1\r\nContent-Length: 99999\r\n\r\n" + b"x" * 70_000)
    assert await reader.read() == b""
    writer.close()
    _, writer = await asyncio.open_connection("127.0.0.1", starting.port)
    writer.write(b"GET ")
    writer.close()
    await asyncio.sleep(0.05)
    await starting.serve()
