"""What one client can cost the server before flow control sees its requests."""

from __future__ import annotations

import asyncio

from controlplane.transport.h2 import frames
from controlplane.transport.h2.frames import FrameKind, Setting
from controlplane.transport.h2.headers import literal
from controlplane.transport.h2.shares import Shares
from tests.unit.transport.h2.opening_support import connect, http
from tests.unit.transport.h2.opening_support import running as running_with_http
from tests.unit.transport.h2.support import Client, call, request_block, running

HANG = request_block("/t.T/Hang")


async def announced_streams(client: Client) -> int:
    while True:
        flags, payload = await client.until(FrameKind.SETTINGS)
        if not flags:
            return dict(frames.read_settings(payload))[Setting.MAX_CONCURRENT_STREAMS]


async def test_the_announced_number_of_streams_is_the_number_that_is_accepted() -> None:
    """Regression: a Go client with 1,000 watches opened no second connection, and its next request was refused."""
    async with running_with_http() as port:
        client = await connect(port)
        assert await announced_streams(client) == 1_000
        client.send(call(1, b"x"))
        assert await announced_streams(client) == 100_000
        client.send(http(3, "GET", "/version"))
        assert await announced_streams(client) == 1_000
        client.writer.close()


async def test_pipelined_calls_start_over_many_iterations_and_all_are_answered() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(*(call(2 * number + 1, b"", HANG) for number in range(3_000)), call(6_001, b"last"))
        steps, before = [], 0
        while before < 3_000:
            await asyncio.sleep(0)
            steps.append(rig.server.shares.calls - before)
            before = rig.server.shares.calls
        assert max(steps) < 800
        assert await client.echoed(6_001) == b"last"


async def test_pipelined_http1_requests_are_all_answered() -> None:
    async with running_with_http() as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port.port)
        request = b"GET /livez HTTP/1.1\r\nHost: x\r\n"
        writer.write((request + b"\r\n") * 199 + request + b"Connection: close\r\n\r\n")
        assert (await reader.read()).count(b"200 OK") == 200
        writer.close()


def beginning(stream_id: int, size: int) -> bytes:
    """Return a call of which only the first bytes have arrived."""
    prefix = b"\x00" + size.to_bytes(4, "big")
    return frames.headers(stream_id, request_block(), end_stream=False) + frames.frame(0, 0, stream_id, prefix)


async def test_large_messages_beyond_the_limit_are_refused_and_small_ones_pass() -> None:
    """Regression: 500 concurrent writes of 1 MiB took a replica to 2,900 MiB."""
    async with running() as rig:
        client = await rig.connect()
        client.send(*(beginning(2 * number + 1, 2**20) for number in range(49)), call(99, b"small"))
        _, trailers = await client.until(FrameKind.HEADERS, 97)
        assert literal(b"grpc-status", b"14") in trailers
        assert literal(b"grpc-retry-pushback-ms", b"1000") in trailers
        assert await client.echoed(99) == b"small"
        assert rig.server.shares.arriving_bytes == 48 * 2**20
    assert (rig.server.shares.arriving_bytes, rig.server.shares.calls) == (0, 0)


async def test_the_calls_of_a_caller_count_together_on_all_its_connections() -> None:
    async with running() as rig:
        rig.server.shares.calls_max = 300
        first, second = await rig.connect(), await rig.connect()
        first.send(*(call(2 * number + 1, b"", HANG) for number in range(301)))
        await first.until(FrameKind.HEADERS, 601)
        second.send(call(1, b""))
        assert b"300 of them by this caller" in (await second.until(FrameKind.HEADERS, 1))[1]


def test_a_caller_that_holds_little_finds_room_on_a_full_server() -> None:
    shares = Shares()
    noisy, quiet = shares.join("noisy"), shares.join("quiet")
    assert sum(noisy.begin_call() for _ in range(40_000)) == shares.calls_max
    assert sum(noisy.reserve(2**20) for _ in range(500)) == 48
    assert quiet.begin_call()
    assert quiet.reserve(2**20)
