"""The load generator's HTTP/2 client against a real gRPC server: the client's counts match those of the server."""

from __future__ import annotations

import asyncio
import gc
import itertools
import struct
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import cast

import pytest
from hpack import Encoder

from controlplane.pb.etcd import rpc_pb2 as e
from tests.integration.etcd_rig import Ours, ours
from tools.bench import load
from tools.bench.peers import RANGE
from tools.harness.cluster import PUT
from tools.harness.h2client import CallFailedError, _Call, connect


@dataclass
class Target:
    replica: Ours

    @property
    def endpoints(self) -> list[str]:
        return [self.replica.endpoint]


@pytest.fixture
async def target() -> AsyncIterator[Target]:
    async with ours() as replica:
        yield Target(replica)


async def test_calls_on_one_connection_change_paths_and_sizes(target: Target) -> None:
    client = await connect(target.endpoints[0])
    value = bytes(100_000)  # larger than a frame and than the connection's initial window
    for n in range(3):
        await client.unary(PUT, e.PutRequest(key=b"k%d" % n, value=value).SerializeToString())
        answer = e.RangeResponse.FromString(
            await client.unary(RANGE, e.RangeRequest(key=b"k%d" % n).SerializeToString())
        )
        assert answer.kvs[0].value == value
    client.close()


async def test_a_finished_call_is_freed_without_the_garbage_collector(target: Target) -> None:
    """Simulated agents freeze their objects, so a cycle would keep every answer."""
    client = await connect(target.endpoints[0])
    gc.collect()
    gc.disable()
    try:
        before = sum(type(one) is _Call for one in gc.get_objects())
        await client.unary(RANGE, e.RangeRequest(key=b"k").SerializeToString())
        assert sum(type(one) is _Call for one in gc.get_objects()) == before
    finally:
        gc.enable()
        client.close()


class NarrowServer(asyncio.Protocol):
    """A server with a small flow control window for each stream. It records clients that exceed the window."""

    WINDOW = 20_000

    def __init__(self) -> None:
        self.received = bytearray()
        self.sizes: dict[int, int] = {}
        self.allowed: dict[int, int] = {}
        self.overran = False
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._send(4, 0, 0, struct.pack(">HI", 4, self.WINDOW))
        self._send(8, 0, 0, struct.pack(">I", 1 << 30))

    def _send(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        self.transport.write(
            struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream_id) + payload
        )

    def data_received(self, data: bytes) -> None:
        self.received += data
        if self.received.startswith(b"PRI"):
            if len(self.received) < 24:
                return
            del self.received[:24]
        while len(self.received) >= 9 and len(self.received) >= 9 + int.from_bytes(self.received[:3], "big"):
            size = int.from_bytes(self.received[:3], "big")
            kind, flags, stream_id = struct.unpack_from(">BBI", self.received, 3)
            del self.received[: 9 + size]
            if kind == 0:
                self._on_data(stream_id, size, last=bool(flags & 1))
        # Enlarge the windows only now: a client that has already sent more could not know about it.
        for stream_id, size in self.sizes.items():
            if (more := size + self.WINDOW - self.allowed[stream_id]) > 0:
                self.allowed[stream_id] += more
                self._send(8, 0, stream_id, struct.pack(">I", more))

    def _on_data(self, stream_id: int, size: int, *, last: bool) -> None:
        self.sizes[stream_id] = self.sizes.get(stream_id, 0) + size
        self.overran = self.overran or self.sizes[stream_id] > self.allowed.setdefault(stream_id, self.WINDOW)
        if last:
            self._send(0, 0, stream_id, bytes(5))
            self._send(1, 5, stream_id, Encoder().encode([(":status", "200"), ("grpc-status", "0")]))


async def test_no_more_of_a_call_leaves_than_the_server_takes_of_one_stream() -> None:
    """Regression: etcd resets a stream that exceeds its window before etcd has begun to read. This ended an hour of
    measurements."""
    narrow = NarrowServer()
    server = await asyncio.get_running_loop().create_server(lambda: narrow, "127.0.0.1", 0)
    async with server:
        client = await connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        await client.unary(PUT, b"small")  # from here on the client knows the server's settings
        await client.unary(PUT, bytes(100_000))
        client.close()
        await client.closed
    assert narrow.sizes == {1: 5 + 5, 3: 100_000 + 5}
    assert not narrow.overran


async def test_a_failed_call_says_its_status(target: Target) -> None:
    client = await connect(target.endpoints[0])
    with pytest.raises(CallFailedError, match="3: etcdserver: key is not provided"):
        await client.unary(PUT, b"")
    client.close()


async def test_a_call_on_a_lost_connection_fails_and_does_not_hang(target: Target) -> None:
    client = await connect(target.endpoints[0])
    client.close()
    await client.closed
    with pytest.raises(CallFailedError, match="closed"):
        await client.unary(PUT, e.PutRequest(key=b"k").SerializeToString())


async def test_a_closed_loop_counts_what_the_server_applied(target: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    # Each reading of the clock advances it by a millisecond. A busy machine that stalls therefore leaves time for more
    # calls.
    looks = itertools.count()
    clock = SimpleNamespace(perf_counter=lambda: next(looks) / 1000, process_time=time.process_time)
    monkeypatch.setattr(load, "time", clock)
    sample = await load.closed_loop(target.endpoints, 4, 0.2, load.put_of(10, 16, seed=1))
    assert sample.errors == []
    assert len(sample.latencies_s) == target.replica.store.revision - 1 > 4


async def test_a_closed_loop_of_failing_calls_ends_and_reports_them(target: Target) -> None:
    sample = await load.closed_loop(target.endpoints, 2, 0.2, lambda _n: (PUT, b""))
    assert len(sample.errors) == 2
    assert sample.latencies_s == []


async def test_every_watcher_sees_every_write(target: Target) -> None:
    async with asyncio.timeout(30):
        sample = await load.watchers(target.endpoints, count=7, writes=5, rate=100)
    assert len(sample.latencies_s) == 35


async def test_an_open_loop_says_how_late_it_was_itself_and_what_it_cost(target: Target) -> None:
    sample = await load.open_loop(target.endpoints, 2, 200.0, 0.2, load.put_of(10, 16, seed=1), seed=1)
    assert len(sample.late_s) == len(sample.latencies_s) == target.replica.store.revision - 1
    assert all(
        0.0 <= late <= latency for late, latency in zip(sorted(sample.late_s), sorted(sample.latencies_s), strict=True)
    )
    assert sample.generator_share > 0.0


async def test_keys_are_filled_in_and_counted(target: Target) -> None:
    await load.fill(target.endpoints, 250, 10)
    assert await load.count(target.endpoints[0], b"fill/") == 250


async def test_keep_alives_are_counted_as_answered(target: Target) -> None:
    sample = await load.keep_alives(target.endpoints, 3, 0.2)
    assert len(sample.latencies_s) >= 3


async def test_calls_that_leave_before_the_servers_settings_arrive_are_understood(target: Target) -> None:
    """RFC 7541, section 4.2: a client may use the default header table until it has acknowledged a smaller one."""
    client = await connect(target.endpoints[0])
    request = e.PutRequest(key=b"k").SerializeToString()
    async with asyncio.timeout(60):
        await asyncio.gather(*(client.unary(PUT, request) for _ in range(3)))
    client.close()
