"""The requirements of RFC 9113 and of open networks for a connection, frame by frame."""

from __future__ import annotations

import asyncio
import gzip
from typing import Any

import grpc
import pytest
import uvloop
from hpack import Encoder

from controlplane.transport.h2 import frames
from controlplane.transport.h2.frames import ErrorCode, FrameKind, Setting, frame
from controlplane.transport.h2.headers import literal
from controlplane.transport.server import ServerOptions
from tests.unit.transport.h2.support import ECHO, call, message, request_block, running

HEADERS = FrameKind.HEADERS
Unary = grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
U32_MAX = b"\x7f\xff\xff\xff"


async def test_a_call_is_answered_and_a_steady_clients_block_is_remembered() -> None:
    async with running() as rig:
        client = await rig.connect()
        for stream_id in (1, 3, 5, 7):
            client.send(call(stream_id, b"hello"))
            assert await client.echoed(stream_id) == b"hello"
        assert len(rig.server.requests) == 1


def test_it_works_on_uvloop() -> None:
    async def one_call() -> bytes:
        async with running() as rig:
            client = await rig.connect()
            client.send(call(1, b"hello"))
            return await client.echoed(1)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(one_call()) == b"hello"


async def test_a_request_may_arrive_byte_by_byte() -> None:
    async with running() as rig:
        client = await rig.connect(hello=False)
        for byte in frames.PREFACE + frames.settings({}) + call(1, b"slow"):
            client.send(bytes((byte,)))
            await asyncio.sleep(0)
        assert await client.echoed(1) == b"slow"


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(frame(FrameKind.DATA, 0, 1, b"x"), ErrorCode.PROTOCOL_ERROR, id="data on an idle stream"),
        pytest.param(frame(FrameKind.DATA, 0, 0, b"x"), ErrorCode.PROTOCOL_ERROR, id="data on stream 0"),
        pytest.param(frame(HEADERS, 4, 2, request_block()), ErrorCode.PROTOCOL_ERROR, id="headers on an even stream"),
        pytest.param(frame(HEADERS, 4, 1, b"\xff\xff\xff\xff\xff"), ErrorCode.COMPRESSION_ERROR, id="no header block"),
        pytest.param(frame(HEADERS, 4, 1, b"\x80"), ErrorCode.COMPRESSION_ERROR, id="index 0"),
        pytest.param(frame(HEADERS, 4, 1, b"\x3f\xe2\x1f"), ErrorCode.COMPRESSION_ERROR, id="table larger than any"),
        pytest.param(frame(HEADERS, 0, 1, b"") + frame(FrameKind.PING, 0, 0, b"8" * 8), 1, id="interrupted block"),
        pytest.param(frame(FrameKind.CONTINUATION, 4, 1, b""), ErrorCode.PROTOCOL_ERROR, id="continuation of nothing"),
        pytest.param(frame(HEADERS, 4 | 8, 1, b"\x09x"), ErrorCode.PROTOCOL_ERROR, id="more padding than payload"),
        pytest.param(frame(FrameKind.PUSH_PROMISE, 4, 1, b"\0" * 8), ErrorCode.PROTOCOL_ERROR, id="push promise"),
        pytest.param(frame(FrameKind.SETTINGS, 0, 0, b"x"), ErrorCode.FRAME_SIZE_ERROR, id="settings of odd length"),
        pytest.param(
            frame(FrameKind.SETTINGS, 1, 0, b"\0" * 6), ErrorCode.FRAME_SIZE_ERROR, id="settings ack with payload"
        ),
        pytest.param(frame(FrameKind.SETTINGS, 0, 1, b""), ErrorCode.PROTOCOL_ERROR, id="settings on a stream"),
        pytest.param(frames.settings({Setting.ENABLE_PUSH: 2}), ErrorCode.PROTOCOL_ERROR, id="bad enable push"),
        pytest.param(frames.settings({Setting.MAX_FRAME_SIZE: 1}), ErrorCode.PROTOCOL_ERROR, id="bad frame size"),
        pytest.param(frames.settings({Setting.INITIAL_WINDOW_SIZE: 2**31}), 3, id="bad window"),
        pytest.param(frame(FrameKind.PING, 0, 0, b"7" * 7), ErrorCode.FRAME_SIZE_ERROR, id="short ping"),
        pytest.param(frame(FrameKind.PING, 0, 1, b"8" * 8), ErrorCode.PROTOCOL_ERROR, id="ping on a stream"),
        pytest.param(
            frame(FrameKind.RST_STREAM, 0, 1, b"\0" * 4), ErrorCode.PROTOCOL_ERROR, id="reset of an idle stream"
        ),
        pytest.param(frames.window_update(0, 0), ErrorCode.PROTOCOL_ERROR, id="window update of 0"),
        pytest.param(frame(FrameKind.WINDOW_UPDATE, 0, 0, U32_MAX), ErrorCode.FLOW_CONTROL_ERROR, id="window overflow"),
        pytest.param(frames.FRAME_HEAD.pack(20_000 << 8, 0, 1), ErrorCode.FRAME_SIZE_ERROR, id="frame too large"),
        pytest.param(frame(FrameKind.SETTINGS, 0, 0) * 1_100, ErrorCode.ENHANCE_YOUR_CALM, id="settings flood"),
        pytest.param(frame(0xFE, 0, 0) * 1_100, ErrorCode.ENHANCE_YOUR_CALM, id="flood of an unknown kind"),
        pytest.param(frames.ping(b"8" * 8, ack=False) * 8, ErrorCode.ENHANCE_YOUR_CALM, id="ping flood"),
        pytest.param(
            frame(HEADERS, 0, 1, b"") + frame(FrameKind.CONTINUATION, 0, 1, b"") * 20,
            ErrorCode.ENHANCE_YOUR_CALM,
            id="continuation flood",
        ),
        pytest.param(
            b"".join(
                frames.headers(n, request_block("/t.T/Hang"), end_stream=False) + frames.reset(n, ErrorCode.CANCEL)
                for n in range(1, 5_001, 2)
            ),
            ErrorCode.ENHANCE_YOUR_CALM,
            id="rapid reset",
        ),
        pytest.param(
            frames.headers(1, request_block(), end_stream=False) + frame(FrameKind.DATA, 0, 1) * 1_100,
            ErrorCode.ENHANCE_YOUR_CALM,
            id="empty data flood",
        ),
    ],
)
async def test_what_breaks_the_protocol_ends_the_connection_with_its_code(sent: bytes, code: int) -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(sent)
        assert await client.goaway() == code


async def test_something_that_is_no_http2_is_sent_away() -> None:
    async with running() as rig:
        client = await rig.connect(hello=False)
        client.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert await client.goaway() == ErrorCode.PROTOCOL_ERROR


async def test_the_first_frame_must_be_settings() -> None:
    async with running() as rig:
        client = await rig.connect(hello=False)
        client.send(frames.PREFACE, call(1, b"x"))
        assert await client.goaway() == ErrorCode.PROTOCOL_ERROR


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(request_block(ECHO, (b"Upper", b"x")), id="upper case"),
        pytest.param(request_block(ECHO, (b"connection", b"close")), id="connection header"),
        pytest.param(request_block(ECHO, (b":path", b"/again")), id="pseudo-header after a field"),
        pytest.param(request_block(ECHO, (b"grpc-timeout", b"soon")), id="bad timeout"),
        pytest.param(request_block(ECHO, (b"x-bin", b"!!")), id="binary metadata that is not base64"),
        pytest.param(b"\x20" + literal(b":method", b"POST"), id="no path"),
    ],
)
async def test_a_malformed_request_resets_its_stream_and_no_other(block: bytes) -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"bad", block), call(3, b"good"))
        _, payload = await client.until(FrameKind.RST_STREAM, 1)
        assert int.from_bytes(payload, "big") == ErrorCode.PROTOCOL_ERROR
        assert await client.echoed(3) == b"good"


async def test_a_window_of_zero_stalls_a_response_until_it_opens() -> None:
    async with running() as rig:
        client = await rig.connect(hello=False)
        client.hello({Setting.INITIAL_WINDOW_SIZE: 0})
        client.send(call(1, b"0123456789"))
        await client.until(HEADERS, 1)
        client.send(frames.window_update(1, 7))
        assert (await client.until(FrameKind.DATA, 1))[1] == message(b"0123456789")[:7]
        client.send(frames.settings({Setting.INITIAL_WINDOW_SIZE: 100}))
        assert (await client.until(FrameKind.DATA, 1))[1] == b"23456789"
        assert (await client.until(HEADERS, 1))[0] & frames.END_STREAM


async def test_a_larger_window_is_acknowledged_before_it_is_used() -> None:
    """Regression: gRPC's clients ended long streams with "frame of size 576 overflows local window of 0"."""
    async with running() as rig:
        client = await rig.connect(hello=False)
        client.hello({Setting.INITIAL_WINDOW_SIZE: 0})
        client.send(call(1, b"0123456789"))
        await client.until(HEADERS, 1)
        client.send(frames.settings({Setting.INITIAL_WINDOW_SIZE: 100}))
        assert (await client.frame())[:2] == (FrameKind.SETTINGS, frames.ACK)
        assert (await client.until(FrameKind.DATA, 1))[1] == message(b"0123456789")


async def test_a_response_in_pieces_is_one_message_and_keeps_to_the_windows() -> None:
    async with running() as rig:
        client = await rig.connect(hello=False)
        client.hello({Setting.INITIAL_WINDOW_SIZE: 9})
        client.send(call(1, b"0123456789", request_block("/t.T/Pieces")))
        received = b""
        while len(received) < 9:
            received += (await client.until(FrameKind.DATA, 1))[1]
        assert received == message(b"0123456789")[:9]
        client.send(frames.window_update(1, 100))
        while len(received) < 15:
            received += (await client.until(FrameKind.DATA, 1))[1]
        assert received == message(b"0123456789")
        assert (await client.until(HEADERS, 1))[0] & frames.END_STREAM
        client.send(call(3, b"", request_block("/t.T/Pieces")))
        assert (await client.until(FrameKind.DATA, 3))[1] == message(b"")


async def test_a_peer_that_does_not_read_stops_the_handler_not_the_memory() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"", request_block("/t.T/Flood")))
        client.send(call(3, b"still served"))
        (connection,) = rig.server.connections
        while connection.queued < 64 * 1024:  # noqa: ASYNC110 - until the client's window of 65,535 bytes is used up
            await asyncio.sleep(0)
        before = rig.services.flooded
        for _ in range(100):
            await asyncio.sleep(0)
        assert rig.services.flooded <= before + 1
        assert connection.queued < 128 * 1024


async def test_a_reset_cancels_the_handler() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"", request_block("/t.T/Hang")))
        await rig.services.hanging.wait()
        client.send(frames.reset(1, ErrorCode.CANCEL))
        await rig.services.cancelled.wait()
        (connection,) = rig.server.connections
        assert not connection.streams


async def test_frames_on_a_stream_that_the_client_has_closed_are_errors() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(3, b"done"))
        assert await client.echoed(3) == b"done"
        client.send(frames.frame(FrameKind.DATA, 0, 3, b"late"))
        assert int.from_bytes((await client.until(FrameKind.RST_STREAM, 3))[1], "big") == ErrorCode.STREAM_CLOSED
        client.send(call(1, b"a lower number"))
        assert await client.goaway() == ErrorCode.PROTOCOL_ERROR


async def test_frames_that_cross_a_refusal_are_ignored_however_many_streams_were_refused() -> None:
    async with running() as rig:
        client, refused = await rig.connect(), range(1, 600, 2)
        client.send(*(frames.frame(HEADERS, frames.END_HEADERS, n, request_block("/t.T/None")) for n in refused))
        client.send(*(frames.frame(HEADERS, frames.END_HEADERS | frames.END_STREAM, n, b"") for n in refused))
        client.send(call(601, b"good"))
        assert await client.echoed(601) == b"good"


async def test_a_lost_connection_cancels_its_handlers_and_is_forgotten() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"", request_block("/t.T/Hang")))
        await rig.services.hanging.wait()
        client.writer.transport.abort()
        await rig.services.cancelled.wait()
        assert not rig.server.connections


async def test_a_deadline_ends_the_call_with_its_status() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"", request_block("/t.T/Hang", (b"grpc-timeout", b"20m"))))
        _, trailers = await client.until(HEADERS, 1)
        assert literal(b"grpc-status", b"4") in trailers
        await rig.services.cancelled.wait()


async def test_an_unknown_compression_is_refused_by_name() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"x", request_block(ECHO, (b"grpc-encoding", b"snappy"))))
        _, trailers = await client.until(HEADERS, 1)
        assert literal(b"grpc-status", b"12") in trailers
        assert literal(b"grpc-accept-encoding", b"identity,gzip") in trailers


def _packed_call(stream_id: int, packed: bytes) -> bytes:
    block = request_block(ECHO, (b"grpc-encoding", b"gzip"))
    data = b"\x01" + len(packed).to_bytes(4, "big") + packed
    return frames.headers(stream_id, block, end_stream=False) + frame(
        FrameKind.DATA, frames.END_STREAM, stream_id, data
    )


async def test_a_gzip_request_is_unpacked() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(_packed_call(1, gzip.compress(b"hello" * 100)))
        assert await client.echoed(1) == b"hello" * 100


@pytest.mark.parametrize(
    ("packed", "code"),
    [(gzip.compress(bytes(100_001)), b"8"), (gzip.compress(b"hello")[:-3], b"13"), (b"hello", b"13")],
    ids=["too large", "truncated", "no gzip"],
)
async def test_a_bad_gzip_request_fails_alone(packed: bytes, code: bytes) -> None:
    async with running(ServerOptions(recv_bytes_max=100_000)) as rig:
        client = await rig.connect()
        client.send(_packed_call(1, packed), call(3, b"next"))
        assert literal(b"grpc-status", code) in (await client.until(HEADERS, 1))[1]
        assert await client.echoed(3) == b"next"


async def test_a_smaller_header_table_is_confirmed_in_the_next_block_only() -> None:
    """Regression: nghttp2 ended the connection, because the table size update was missing."""
    async with running() as rig:
        client = await rig.connect(hello=False)
        client.hello({Setting.HEADER_TABLE_SIZE: 0})
        starts = []
        for stream_id in (1, 3):
            client.send(call(stream_id, b"x"))
            starts.append((await client.until(HEADERS, stream_id))[1][0])
        assert starts == [0x20, 0x88]


async def test_more_streams_than_allowed_are_refused_not_failed() -> None:
    async with running(ServerOptions(concurrent_streams_max=1)) as rig:
        client = await rig.connect()
        client.send(call(1, b"", request_block("/t.T/Hang")), call(3, b""))
        _, payload = await client.until(FrameKind.RST_STREAM, 3)
        assert int.from_bytes(payload, "big") == ErrorCode.REFUSED_STREAM


async def test_more_connections_than_allowed_are_closed() -> None:
    async with running(ServerOptions(connections_max=1)) as rig:
        first = await rig.connect()
        first.send(call(1, b"x"))
        assert await first.echoed(1) == b"x"
        second = await rig.connect()
        while await second.frame() is not None:
            pass
        first.send(call(3, b"y"))
        assert await first.echoed(3) == b"y"


async def test_stopping_with_grace_lets_calls_finish_and_tells_clients_to_leave() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(frames.headers(1, request_block("/t.T/Each"), end_stream=False))
        client.send(frame(FrameKind.DATA, 0, 1, message(b"one")))
        assert (await client.until(FrameKind.DATA, 1))[1] == message(b"one")
        stopping = asyncio.ensure_future(rig.server.stop(20))
        assert (await client.until(FrameKind.GOAWAY))[1][:4] == U32_MAX
        _, ping = await client.until(FrameKind.PING)
        client.send(frames.ping(ping, ack=True), frame(FrameKind.DATA, frames.END_STREAM, 1, message(b"two")))
        assert (await client.until(FrameKind.DATA, 1))[1] == message(b"two")
        assert await client.goaway() == ErrorCode.NO_ERROR
        await stopping


async def test_stopping_without_grace_fails_what_runs_as_unavailable() -> None:
    async with running() as rig:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{rig.port}") as channel:
            hang: Unary = channel.unary_unary("/t.T/Hang")
            waiting = asyncio.ensure_future(hang(b""))
            await rig.services.hanging.wait()
            await rig.server.stop(None)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await waiting
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
        assert rig.services.cancelled.is_set()


async def test_large_messages_pass_both_ways_beside_each_other() -> None:
    async with running() as rig, grpc.aio.insecure_channel(f"127.0.0.1:{rig.port}") as channel:
        echo: Unary = channel.unary_unary(ECHO)
        bodies = [bytes([n]) * 1_500_000 for n in range(8)]
        assert await asyncio.gather(*(echo(body) for body in bodies)) == bodies


async def test_a_blocking_client_is_served_too() -> None:
    async with running() as rig:

        def blocking() -> list[bytes]:
            with grpc.insecure_channel(f"127.0.0.1:{rig.port}") as channel:
                echo: Any = channel.unary_unary(ECHO)
                each: Any = channel.stream_stream("/t.T/Each")
                return [echo(b"sync", timeout=10), *each(iter([b"1", b"2"]), timeout=10)]

        assert await asyncio.to_thread(blocking) == [b"sync", b"1", b"2"]


async def test_a_client_that_keeps_its_header_table_is_served_with_it() -> None:
    """Regression: the etcd 3.3 client for Go (grpc-go 1.7) acknowledges a table size of 0 and keeps using the old
    table. Its calls failed with "transport is closing"."""
    async with running() as rig:
        client = await rig.connect()
        encoder = Encoder()
        fields = [
            (b":method", b"POST"), (b":scheme", b"http"), (b":path", ECHO.encode()), (b":authority", b"here"),
            (b"te", b"trailers"), (b"content-type", b"application/grpc"), (b"user-agent", b"grpc-go/1.7.5"),
        ]  # fmt: skip
        blocks = []
        for stream_id in (1, 3, 5):
            blocks.append(encoder.encode(fields))
            client.send(call(stream_id, b"hello", blocks[-1]))
            assert await client.echoed(stream_id) == b"hello"
        assert len(blocks[1]) < len(blocks[0])  # because of the header table
        encoder.header_table_size = 0  # the client applies the new size only now
        for stream_id in (7, 9):
            client.send(call(stream_id, b"hello", encoder.encode(fields)))
            assert await client.echoed(stream_id) == b"hello"
        client.send(call(11, b"hello", blocks[1]))
        assert await client.goaway() == ErrorCode.COMPRESSION_ERROR


@pytest.mark.parametrize("taken_up", [True, False], ids=["without a table", "with a table"])
async def test_a_call_with_too_much_metadata_is_refused_alone(taken_up: bool) -> None:
    """Regression: one call with 20 KB of metadata closed the whole connection by a GOAWAY."""
    async with running() as rig:
        client = await rig.connect()
        encoder = Encoder()
        if taken_up:
            encoder.header_table_size = 0

        def block(size: int) -> bytes:
            fields = [
                (b":method", b"POST"), (b":scheme", b"http"), (b":path", ECHO.encode()), (b"te", b"trailers"),
                (b"content-type", b"application/grpc"), *((b"x", b"~" * 1_000) for _ in range(size // 1_000)),
            ]  # fmt: skip
            return encoder.encode(fields, huffman=False)

        client.send(call(1, b"hello", block(20_000)))
        assert await client.echoed(1) == b"hello"
        client.send(call(3, b"hello", block(220_000)))
        _, code = await client.until(FrameKind.RST_STREAM, 3)
        # gRPC clients report this code as RESOURCE_EXHAUSTED
        assert int.from_bytes(code, "big") == ErrorCode.ENHANCE_YOUR_CALM
        client.send(call(5, b"hello", block(1_000)))
        assert await client.echoed(5) == b"hello"


GO_BANDWIDTH_PING = bytes((2, 4, 16, 16, 9, 14, 7, 7))


async def test_the_answer_to_a_bandwidth_ping_follows_the_next_response() -> None:
    """Go's clients send this ping after each response, and each answer took a packet of its own."""
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"first"))
        await client.echoed(1)
        client.send(frames.ping(GO_BANDWIDTH_PING, ack=False), call(3, b"second"))
        assert await client.echoed(3) == b"second"
        assert await client.until(FrameKind.PING) == (frames.ACK, GO_BANDWIDTH_PING)


async def test_a_bandwidth_ping_is_answered_on_a_silent_connection_too() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(call(1, b"first"))
        await client.echoed(1)
        (connection,) = rig.server.connections
        connection.data_received(frames.ping(GO_BANDWIDTH_PING, ack=False))
        connection.check(connection.heard_at_s + 6, handshake_s=60, idle_s=60, answer_s=60)
        assert await client.until(FrameKind.PING) == (frames.ACK, GO_BANDWIDTH_PING)


async def test_a_bandwidth_ping_is_answered_at_once_while_a_response_waits_for_its_window() -> None:
    async with running() as rig:
        client = await rig.connect()
        client.send(frames.settings({Setting.INITIAL_WINDOW_SIZE: 10}), call(1, bytes(100)))
        await client.until(FrameKind.DATA, 1)
        (connection,) = rig.server.connections
        connection.flush()
        before = rig.server.sent_bytes
        connection.data_received(frames.ping(GO_BANDWIDTH_PING, ack=False))
        connection.flush()
        assert rig.server.sent_bytes > before
        assert await client.until(FrameKind.PING) == (frames.ACK, GO_BANDWIDTH_PING)


async def test_the_answer_to_a_bandwidth_ping_never_lands_inside_a_frame() -> None:
    """Large output is flushed early, also between the head of a frame and its payload."""
    async with running() as rig:
        client = await rig.connect()
        client.send(
            frames.settings({Setting.INITIAL_WINDOW_SIZE: 1 << 20}),
            frames.window_update(0, 1 << 20),
            call(1, b"", request_block("/t.T/Hang")),
        )
        await rig.services.hanging.wait()
        (connection,) = rig.server.connections
        stream = connection.streams[1]
        stream.send_headers()
        connection.flush()
        connection.data_received(frames.ping(GO_BANDWIDTH_PING, ack=False))
        # With their 14 bytes of framing, the first 16 messages end one byte before the early flush at 256 KiB.
        events = [b"a" * 16_369, *[b"b" * 16_370] * 15, b"the last event of a watch"]
        for event in events:
            stream.send(event)
        for event in events:
            assert (await client.until(FrameKind.DATA, 1))[1] == message(event)
        assert await client.until(FrameKind.PING) == (frames.ACK, GO_BANDWIDTH_PING)
