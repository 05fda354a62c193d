"""The users of an application, against real servers on the loopback interface."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import Mock

import pytest

from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.target import TargetUrl
from chaos.history import Header, Recorder, load
from chaos.judge.urls import KEPT, NEW, SLOW
from chaos.workload import urls
from chaos.workload.url_client import BODY_BYTES_MAX
from chaos.workload.url_pods import NewPodClient
from chaos.workload.urls import UrlClients, UrlUser
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.local.pki import Pki
from tests.waiting import eventually

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def request_url(url: TargetUrl, timeout_s: float) -> str | None:
    """Send one request. Return the reason for its failure, or None."""
    return await UrlUser(url, None, SystemClock(), timeout_s).failure() or None


@asynccontextmanager
async def serving(handle: Handler, tls: ssl.SSLContext | None = None) -> AsyncIterator[tuple[str, int]]:
    tasks = []

    async def run(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.current_task())
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                await handle(reader, writer)
                await writer.drain()
        finally:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()

    async with await asyncio.start_server(run, "127.0.0.1", 0, ssl=tls) as server:
        yield server.sockets[0].getsockname()
        await asyncio.sleep(0.01)
        await asyncio.gather(*filter(None, tasks))


def answering(answer: bytes, heads: list[bytes] | None = None) -> Handler:
    """Return a server that answers one request on each connection."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        if heads is not None:
            heads.append(head)
        writer.write(answer)

    return handle


def user_of(address: tuple[str, int], local: MachineCluster | None = None) -> UrlUser:
    return UrlUser(TargetUrl("http://shop.example/", address, inside=True), local, SystemClock(), 10)


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (OK, None),
        (b"HTTP/1.0 200 OK\r\n\r\nuntil the end", None),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", None),
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK, None),
        (b"HTTP/1.1 204 No Content\r\n\r\n", None),
        (b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n", None),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 999999999\r\n\r\n" + bytes(BODY_BYTES_MAX), None),
        (b"HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n", "status 503"),
        (b"", "the connection closed before an answer"),
        (OK[:-1], "the connection closed during the answer"),
        (
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n",
            "the connection closed during the answer",
        ),
        (b"-ERR unknown command\r\n\r\n", "the answer is incomplete or not valid HTTP"),
    ],
    ids=lambda value: repr(value)[:30],
)
async def test_only_a_complete_answer_with_a_good_status_is_good(answer: bytes, error: str | None) -> None:
    heads: list[bytes] = []
    async with serving(answering(answer, heads)) as address:
        assert await request_url(TargetUrl("http://shop.example:81/a b?c=d#e", address), 10) == error
    assert [head.split(b"\r\n")[:2] for head in heads] == [[b"GET /a%20b?c=d HTTP/1.1", b"Host: shop.example:81"]]


async def test_https_sends_the_host_name_and_accepts_the_certificate_of_a_cluster(tmp_path: Path) -> None:
    files, names = Pki.create(tmp_path / "pki").admin, []
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert, files.key)
    tls.sni_callback = lambda _socket, name, _context: names.append(name)
    async with serving(answering(OK), tls) as address:
        assert await request_url(TargetUrl("https://shop.example/", address), 10) is None
    assert names == ["shop.example"]


async def test_a_tcp_url_only_needs_a_connection() -> None:
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        url = TargetUrl(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        assert await request_url(url, 10) == "Connection refused"
        server.listen()
        assert await request_url(url, 10) is None
        assert await request_url(TargetUrl("http://db/", server.getsockname()), 0.05) == "no answer within 0.05 s"


@pytest.mark.parametrize(("greeting", "error"), [(b"", "the connection was closed at once"), (b"220 ready\r\n", None)])
async def test_a_tcp_url_fails_if_a_proxy_accepts_and_closes_the_connection(
    greeting: bytes, error: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handle(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting)

    monkeypatch.setattr(urls, "_ACCEPTED_S", 5)
    async with serving(handle) as address:
        assert await request_url(TargetUrl("tcp://db:5432", address), 10) == error


@pytest.mark.parametrize(
    "url", ["http://me:secret@shop/", "me:secret@shop", "shop/?secret", "tcp://db", "http://a:x/", "http://a..b/"]
)
def test_invalid_urls_are_refused_without_their_secrets(url: str) -> None:
    with pytest.raises(ConfigError) as raised:
        UrlUser(TargetUrl(url), None, SystemClock(), 1)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(("sent", "error"), [(b"", ""), (OK[:-1], "the connection closed during the answer")])
async def test_a_kept_connection_is_retried_only_before_the_first_byte_of_the_answer(sent: bytes, error: str) -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await answering(OK)(reader, writer)
        await answering(sent)(reader, writer)

    async with serving(handle) as address:
        user = user_of(address)
        results = [await user.request(KEPT), await user.request(KEPT)]
        user.close()
    assert results == [("", ""), ("", error)]


async def test_a_slow_request_fails_if_the_server_ends_meanwhile() -> None:
    async def handle(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        await reader.readline()

    async with serving(handle) as address:
        assert await user_of(address).request(SLOW) == ("", "the connection closed before an answer")


async def test_requests_from_inside_use_only_present_machines_with_a_client_pod() -> None:
    def socket_in_pod(name: str) -> socket.socket:
        if name == "m2":
            raise ProcessLookupError
        return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)

    local = Mock(MachineCluster, names=["m1", "m2", "m3"], away={"m1"}, socket_in_pod=socket_in_pod)
    async with serving(answering(OK)) as address:
        user = user_of(address, local)
        assert [await user.request() for _ in range(2)] == [("m3", "")] * 2
        local.away.add("m3")
        assert await user.request() is None


async def test_the_history_tells_urls_apart_without_their_queries(tmp_path: Path) -> None:
    """Regression: the history had each query, with its token."""
    clock, stopping = SystemClock(), asyncio.Event()
    with socket.socket() as closed, Recorder(tmp_path / "h", Header("r", "/", "", []), clock) as recorder:
        closed.bind(("127.0.0.1", 0))
        asked = [TargetUrl(f"http://shop/?token=secret{n}", closed.getsockname()) for n in (1, 2)]
        clients = UrlClients(asked, None, recorder, clock, 10)
        running = asyncio.gather(*await clients.start(stopping))
        await eventually(lambda: len({op.key for op in load(recorder.path).ops}) >= 2, timeout_s=30, period_s=0.05)
        stopping.set()
        await running
    assert "secret" not in recorder.path.read_text()
    assert {op.key for op in load(recorder.path).ops} == set(clients.names.values())


class Page(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(OK if self.protocol_version == "HTTP/1.1" else OK.replace(b"1.1", b"1.0"))

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()


@contextmanager
def python_server(kind: type[HTTPServer], version: str) -> Iterator[tuple[str, int]]:
    with kind(("127.0.0.1", 0), type("Page", (Page,), {"protocol_version": version})) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield "127.0.0.1", server.server_port
        finally:
            server.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "version", "parts"),
    [
        (ThreadingHTTPServer, "HTTP/1.1", {NEW, KEPT, SLOW}),
        (HTTPServer, "HTTP/1.0", {NEW, KEPT}),
        (HTTPServer, "HTTP/1.1", {NEW}),
    ],
)
async def test_clients_that_would_block_a_single_threaded_server_are_left_out(
    kind: type[HTTPServer], version: str, parts: set[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(urls, "_SLOW_S", (1.5,))
    clock, stopping = SystemClock(), asyncio.Event()
    with python_server(kind, version) as address, Recorder(tmp_path / "h", Header("r", "/", "", []), clock) as recorder:
        clients = UrlClients([TargetUrl("http://shop/", address)], None, recorder, clock, 2)
        running = asyncio.gather(*await clients.start(stopping))
        for _ in range(100):
            if {op.part for op in load(recorder.path).ops} >= parts:
                break
            await asyncio.sleep(0.1)
        stopping.set()
        await running
        clients.close()
        await asyncio.sleep(0)
    history = load(recorder.path)
    assert {(op.part, op.error) for op in history.ops} == {(part, "") for part in parts}
    assert {mark.detail["part"] for mark in history.marks} == {NEW, KEPT, SLOW} - parts


async def test_a_server_with_a_short_time_limit_for_headers_gets_no_slow_requests(monkeypatch) -> None:
    """Regression: its slow requests failed without any fault, and so did every drain."""
    monkeypatch.setattr(urls, "_SLOW_S", (30.0,))

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async with asyncio.timeout(0.2):
            await answering(OK)(reader, writer)

    async with serving(handle) as address:
        assert not await user_of(address).tolerates(SLOW)


@pytest.mark.slow
async def test_the_slow_client_hurries_if_the_server_drops_some_of_its_requests(monkeypatch) -> None:
    """Regression: one lucky request admitted a client that raced the server's time limit."""
    monkeypatch.setattr(urls, "_OVERDUE_S", 60.0)
    accepted = []

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        accepted.append(writer)
        if len(accepted) != 5:
            await answering(OK)(reader, writer)

    async with serving(handle) as address:
        user = user_of(address)
        assert (await user.tolerates(SLOW), user.slow_s) == (True, 1.5)


async def test_a_slow_request_that_the_client_ends_too_late_does_not_count(monkeypatch) -> None:
    monkeypatch.setattr(urls, "_SLOW_S", (0.01,))
    monkeypatch.setattr(urls, "_OVERDUE_S", -1.0)
    async with serving(answering(OK)) as address:
        assert await user_of(address).request(SLOW) is None


@pytest.mark.slow
async def test_a_new_ready_pod_fails_requests_only_until_it_has_answered(tmp_path: Path) -> None:
    """Regression: the proxy tried another pod, so a slow start without a readiness probe passed."""
    clock, url, backends = SystemClock(), TargetUrl("http://shop/"), set()
    with Recorder(tmp_path / "h", Header("r", "/", "", []), clock) as recorder:
        client = NewPodClient(url, UrlClients([url], None, recorder, clock, 10), backends.copy, recorder, clock)
        async with serving(answering(OK)) as address:
            backends.add(("answers and is killed", address))
            await client.request()
        backends.add(("does not listen", address))
        await client.request()
    assert [(op.key, op.error) for op in load(recorder.path).ops] == [(url.url, "Connection refused")]
