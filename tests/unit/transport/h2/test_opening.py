"""One port for gRPC and for all other requests, in HTTP/1 and HTTP/2: how connections are assigned, and their costs."""

from __future__ import annotations

import asyncio
import io
import ssl
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
import uvloop
from prometheus_client import REGISTRY

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.security.identity import member, user
from controlplane.transport.h2 import frames
from controlplane.transport.h2.frames import FrameKind
from controlplane.transport.h2.headers import literal, status_field
from controlplane.transport.server import ServerOptions
from controlplane.transport.tls import Reloader, client_context
from tests.fakes.pki import TestPki
from tests.unit.transport.h2.opening_support import BODY_BYTES_MAX, Port, answered, connect, http, running
from tests.unit.transport.h2.support import Client, call, request_block
from tests.waiting import eventually, settle


async def read_and_call(port: Port) -> None:
    async with aiohttp.ClientSession() as session:
        for path, expected in (
            ("/metrics", "# HELP"),
            ("/version", "gitVersion"),
            ("/health", "true"),
            ("/readyz", "ok"),
        ):
            async with session.get(port.url(path)) as answer:
                assert answer.status == 200
                assert expected in await answer.text()
        client = Client(*await asyncio.open_connection("127.0.0.1", port.port))
        client.hello()
        client.send(call(1, b"hello"))
        assert await client.echoed(1) == b"hello"
        client.writer.close()
        await client.writer.wait_closed()


async def test_one_port_answers_calls_and_readers() -> None:
    async with running() as port:
        await read_and_call(port)


def test_it_works_on_uvloop() -> None:
    async def both() -> None:
        async with running() as port:
            await read_and_call(port)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(both())


async def post(url: str, **more: Any) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session, session.post(url, **more) as answer:
        return answer.status, await answer.text()


async def test_http1_may_write_and_send_large_bodies() -> None:
    """Regression: POST /v3/kv/range on the client port got an empty reply."""
    async with running() as port:
        body = b"x" * 1_000_000
        assert await post(port.url("/size"), data=body) == (200, "1000000")
        assert await post(port.url("/size"), data=io.BytesIO(body)) == (200, "1000000")
        assert (await post(port.url("/size"), data=io.BytesIO(b"x" * (BODY_BYTES_MAX + 1))))[0] == 413
        assert (await post(port.url("/nothing")))[0] == 404


async def test_a_request_head_in_pieces_is_not_taken_for_http2() -> None:
    async with running() as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port.port)
        for piece in (b"P", b"R", b"OPFIND /size HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"):
            writer.write(piece)
            await writer.drain()
            await asyncio.sleep(0)
        async with asyncio.timeout(10):
            assert (await reader.read()).startswith(b"HTTP/1.1 405 ")
        writer.close()


async def test_websockets_are_served() -> None:
    async with (
        running() as port,
        aiohttp.ClientSession() as session,
        session.ws_connect(port.url("/echo")) as socket,
    ):
        await socket.send_str("ahoy")
        assert (await socket.receive()).data == "ahoy"


async def test_http2_without_grpc_gets_the_same_answers() -> None:
    """Regression: curl https://CLIENT_PORT/health got the status 405, and a POST got 415."""
    async with running() as port:
        client = await connect(port)
        client.send(http(1, "GET", "/readyz?verbose"), call(3, b"hello"))
        assert await client.echoed(3) == b"hello"
        client.send(http(5, "GET", "/readyz?verbose"))
        block, body = await answered(client, 5)
        assert block.startswith(b"\x88")
        assert b"[+]fine ok" in body
        client.send(http(7, "HEAD", "/readyz"))
        block, body = await answered(client, 7)
        assert (block[:1], body) == (b"\x88", b"")
        assert literal(b"content-type", b"text/plain; charset=utf-8") in block
        assert b"transfer-encoding" not in block
        client.send(http(9, "GET", "/nothing"))
        assert (await answered(client, 9))[0].startswith(status_field(404))
        client.writer.close()


@pytest.mark.parametrize("length", [(), ((b"content-length", b"40000"),)], ids=["chunked", "counted"])
async def test_a_body_over_http2_passes_in_its_windows(length: tuple[tuple[bytes, bytes], ...]) -> None:
    async with running() as port:
        client = await connect(port)
        client.send(http(1, "POST", "/size", *length, ended=False))
        for at in range(4):
            client.send(frames.frame(FrameKind.DATA, frames.END_STREAM if at == 3 else 0, 1, b"x" * 10_000))
        assert (await answered(client, 1))[1] == b"40000"
        client.writer.close()


async def test_a_body_beyond_the_limit_over_http2_is_answered_before_it_ends() -> None:
    async with running() as port:
        client = await connect(port)
        client.send(http(1, "POST", "/size", ended=False))
        sent, kind = 0, -1
        while kind != FrameKind.HEADERS:
            if sent <= BODY_BYTES_MAX:
                client.send(frames.frame(FrameKind.DATA, 0, 1, b"x" * 16_000))
                sent += 16_000
            if sent % 256_000 == 0 or sent > BODY_BYTES_MAX:
                found = await client.frame()
                assert found is not None
                kind, block = found[0], found[3]
        assert block.startswith(status_field(413))
        flags, _ = await client.until(FrameKind.DATA, 1)
        while not flags & frames.END_STREAM:
            flags, _ = await client.until(FrameKind.DATA, 1)
        client.send(frames.frame(FrameKind.DATA, frames.END_STREAM, 1, b"x"), http(3, "GET", "/livez"))
        while (found := await client.frame()) is not None and found[2] != 3:
            assert found[0] != FrameKind.RST_STREAM
        assert found is not None
        client.writer.close()


@pytest.mark.needs("curl", "curl")
async def test_an_early_answer_reaches_curl() -> None:
    async with running() as port:
        command = [
            "curl",
            "-sS",
            "--max-time",
            "10",
            "--http2-prior-knowledge",
            "-w",
            "%{http_code}",
            "-d",
            "x" * 90_000,
        ]
        curl = await asyncio.create_subprocess_exec(*command, port.url("/nothing"), stdout=asyncio.subprocess.PIPE)
        assert (await curl.communicate())[0] == b"404: Not Found404"


async def test_bytes_beyond_the_length_said_are_not_taken_for_another_request() -> None:
    async with running() as port:
        client = await connect(port)
        client.send(http(1, "POST", "/size", (b"content-length", b"1"), ended=False))
        client.send(frames.frame(FrameKind.DATA, frames.END_STREAM, 1, b"xGET /size HTTP/1.1\r\n\r\n"))
        _, code = await client.until(FrameKind.RST_STREAM, 1)
        assert int.from_bytes(code, "big") == frames.ErrorCode.PROTOCOL_ERROR
        client.send(http(3, "GET", "/x HTTP/1.1\r\nevil: 1"))
        _, code = await client.until(FrameKind.RST_STREAM, 3)
        assert int.from_bytes(code, "big") == frames.ErrorCode.PROTOCOL_ERROR
        client.writer.close()


async def test_a_stream_over_http2_waits_for_its_reader_and_ends_with_him() -> None:
    """A watch lasts for hours. Data that its client does not read must not accumulate, and the handler must end with
    the client."""
    async with running() as port:
        client = await connect(port)
        client.send(http(1, "GET", "/flood"))
        await client.until(FrameKind.HEADERS, 1)
        received = 0
        while received < frames.WINDOW_DEFAULT:
            received += len((await client.until(FrameKind.DATA, 1))[1])
        await settle(100)
        assert port.flooded < 400_000
        client.send(frames.window_update(0, 100_000), frames.window_update(1, 100_000))
        await client.until(FrameKind.DATA, 1)
        assert not port.left.is_set()
        client.send(frames.reset(1, frames.ErrorCode.CANCEL))
        async with asyncio.timeout(10):
            await port.left.wait()
        client.writer.close()


async def test_a_body_that_nobody_reads_is_not_taken() -> None:
    async with running() as port:
        client = await connect(port)
        client.send(http(1, "POST", "/hold", ended=False))
        client.send(*(frames.frame(FrameKind.DATA, 0, 1, b"x" * 16_000) for _ in range(32)))
        client.send(frames.ping(b"answered", ack=False))
        while (found := await client.frame()) is not None and found[0] != FrameKind.PING:
            assert (found[0], found[2]) != (FrameKind.WINDOW_UPDATE, 1)
        port.release.set()
        await client.until(FrameKind.WINDOW_UPDATE, 1)
        client.send(frames.frame(FrameKind.DATA, frames.END_STREAM, 1, b"x"))
        assert (await answered(client, 1))[1] == b"512001"
        client.writer.close()


async def test_a_stop_lets_a_request_end() -> None:
    async with running() as port, aiohttp.ClientSession() as session:
        idle = await asyncio.open_connection("127.0.0.1", port.port)
        idle[1].write(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n")
        await idle[0].readline()
        asked = asyncio.ensure_future(session.post(port.url("/hold"), data=b"abc"))
        async with asyncio.timeout(10):
            await port.holding.wait()
            stopping = asyncio.ensure_future(port.server.stop(10))
            await _closed(idle[0])
            port.release.set()
            async with await asked as answer:
                assert await answer.text() == "3"
            await stopping
        idle[1].close()


async def test_the_silent_are_bounded_in_number_and_in_time() -> None:
    async with running(ServerOptions(connections_max=2)) as port:
        silent = [await asyncio.open_connection("127.0.0.1", port.port) for _ in range(2)]
        while len(port.server.openings) < 2:  # noqa: ASYNC110 - polls the server's progress
            await asyncio.sleep(0)
        refused, writer = await asyncio.open_connection("127.0.0.1", port.port)
        assert await _closed(refused)
        writer.close()
        now_s = port.server.clock.monotonic()
        for opening in list(port.server.openings):
            opening.check(now_s + 20.0, handshake_s=10.0, idle_s=1.0, answer_s=1.0)
        for each, writer in silent:
            assert await _closed(each)
            writer.close()
        while port.server.openings:  # noqa: ASYNC110 - polls the server's progress
            await asyncio.sleep(0)


async def test_a_request_head_that_never_ends_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.transport.ports.http._NEXT_REQUEST_S", 0.01)
    async with running() as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port.port)
        writer.write(b"GET /version HTTP/1.1\r\nhost:")
        assert await _closed(reader)
        writer.close()


async def _closed(reader: asyncio.StreamReader) -> bool:
    """Whether the other side closes the connection."""
    try:
        async with asyncio.timeout(10):
            await reader.read()
    except ConnectionError:
        pass
    return True


@pytest.fixture
def tls(tmp_path: Path) -> tuple[Reloader, ssl.SSLContext]:
    pki = TestPki(tmp_path)
    return Reloader(pki.files(member("r1"))), client_context(pki.admin())


async def test_with_tls_a_reader_shows_a_certificate_too(tls: tuple[Reloader, ssl.SSLContext]) -> None:
    reloader, context = tls
    async with running(tls=reloader) as port:
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=context)) as session,
            session.get(port.url("/metrics", "https")) as answer,
        ):
            assert answer.status == 200
        context.set_alpn_protocols(["h2"])
        client = Client(*await asyncio.open_connection("127.0.0.1", port.port, ssl=context))
        client.hello()
        client.send(call(1, b"hello"))
        assert await client.echoed(1) == b"hello"
        client.writer.close()
        await client.writer.wait_closed()


async def test_http2_over_tls_wants_alpn(tls: tuple[Reloader, ssl.SSLContext]) -> None:
    reloader, context = tls
    async with running(tls=reloader) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port.port, ssl=context)
        writer.write(frames.PREFACE + frames.settings({}))
        async with asyncio.timeout(10):
            assert b" 400 Bad Request" in await reader.readline()
        writer.close()


@pytest.mark.parametrize("ending", ["certificate", "CA"])
async def test_a_connection_ends_with_what_let_it_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """Regression: a client whose certificate expired, or whose authority was replaced, was served for ever on an open
    connection."""
    monkeypatch.setattr("controlplane.transport.h2.server._LEAVING_S", 0.0)
    pki = TestPki(tmp_path)
    clock = ManualClock(wall_ms=SystemClock().wall_ms())
    reloader = Reloader(pki.files(member("r1"), days=90), clock=clock)
    context = client_context(pki.admin(), protocols=["h2"])
    lasting = client_context(pki.files(user("alice"), days=90), protocols=["h2"])
    async with running(tls=reloader) as port:
        client, other = [
            Client(*await asyncio.open_connection("127.0.0.1", port.port, ssl=each)) for each in (context, lasting)
        ]
        reading = client_context(pki.admin())
        reader, writer = await asyncio.open_connection("127.0.0.1", port.port, ssl=reading)
        writer.write(b"GET /version HTTP/1.1\r\nhost: x\r\n\r\n")
        assert b" 200 " in await reader.readline()
        for each in (client, other):
            each.hello()
            each.send(call(1, b"hello"))
            assert await each.echoed(1) == b"hello"
        client.send(call(3, b"", request_block("/t.T/Hang")))
        port.server.check_certificates()
        client.send(call(5, b"hello"))
        assert await client.echoed(5) == b"hello"
        if ending == "certificate":
            clock.advance(31 * 86_400)
        else:
            TestPki(tmp_path).files(member("r1"), days=90)
            assert reloader.check()
        port.server.check_certificates()
        _, said = await client.until(FrameKind.GOAWAY)
        assert ending in said.decode(errors="replace")
        _, trailers = await client.until(FrameKind.HEADERS, 3)
        assert literal(b"grpc-status", b"14") in trailers
        assert await client.goaway() == frames.ErrorCode.NO_ERROR
        assert await _closed(reader)
        if ending == "certificate":
            other.send(call(3, b"still"))
            assert await other.echoed(3) == b"still"
        for open_still in (client.writer, other.writer, writer):
            open_still.close()


@pytest.mark.parametrize("encrypted", [True, False], ids=["with TLS", "without TLS"])
async def test_a_refused_handshake_is_counted(
    tls: tuple[Reloader, ssl.SSLContext], tmp_path: Path, encrypted: bool
) -> None:
    """Regression: refused handshakes on the client port were neither counted nor logged."""
    before = refused("client"), refused("http")
    stranger = client_context(TestPki(tmp_path, "other-ca").admin())
    stranger.check_hostname, stranger.verify_mode = False, ssl.CERT_NONE
    async with running(tls=tls[0] if encrypted else None) as port:
        for number in (port.port, port.http.port):
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", number, ssl=stranger)
                await _closed(reader)
                writer.close()
            except OSError:
                pass  # with TLS 1.3, the client learns of the refusal later
        await eventually(lambda: (refused("client"), refused("http")) == (before[0] + 1, before[1] + 1), timeout_s=10)


def refused(port: str) -> float:
    return REGISTRY.get_sample_value("quarterdeck_tls_handshakes_refused_total", {"port": port}) or 0.0


async def test_the_periodic_check_ends_all_connections_whose_certificates_have_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("_CHECK_PERIOD_S", 0.01), ("_CERTIFICATES_PERIOD_S", 0.01), ("_CERTIFICATES_AT_ONCE", 2)):
        monkeypatch.setattr(f"controlplane.transport.h2.server.{name}", value)
    pki = TestPki(tmp_path)
    clock = ManualClock(wall_ms=SystemClock().wall_ms())
    context = client_context(pki.admin(), protocols=["h2"])
    async with running(tls=Reloader(pki.files(member("r1"), days=90), clock=clock)) as port:
        clients = [Client(*await asyncio.open_connection("127.0.0.1", port.port, ssl=context)) for _ in range(5)]
        for client in clients:
            client.hello()
            client.send(call(1, b"hello"))
            assert await client.echoed(1) == b"hello"
        clock.advance(31 * 86_400)
        for client in clients:
            _, said = await client.until(FrameKind.GOAWAY)
            assert b"expired" in said
            client.writer.transport.abort()


def test_a_check_of_as_many_certificates_as_a_port_has_connections_parses_none_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: with 5,000 agents, a replica parsed all certificates every five seconds."""
    reloader, parsed = Reloader(TestPki(tmp_path).files(member("r1"))), []
    monkeypatch.setattr("controlplane.transport.tls._issued", lambda *_: True)
    monkeypatch.setattr(
        "controlplane.transport.tls._read_certificate",
        lambda der: parsed.append(der) or SimpleNamespace(not_after_s=float("inf")),
    )
    connections = [
        SimpleNamespace(context=None, getpeercert=lambda binary_form, der=b"%d" % number: der)
        for number in range(ServerOptions().connections_max)
    ]
    assert not any(map(reloader.refuses, 2 * connections))
    assert len(parsed) == len(connections)
