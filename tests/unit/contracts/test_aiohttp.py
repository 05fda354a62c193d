"""The internals of aiohttp that we depend on. If a new release changes one, these tests fail first."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError, StreamWriter
from aiohttp.http_exceptions import BadHttpMessage
from aiohttp.http_parser import HttpRequestParserPy, RawRequestMessage
from aiohttp.streams import EofStream
from aiohttp.web_protocol import MAX_MSG_QUEUE_SIZE

from controlplane.transport.ports.http_forwarding import RawParser

GET = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\n"
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def peer_of(protocol: Callable[[], asyncio.Protocol]) -> AsyncIterator[Streams]:
    """Connect a protocol to a socket, and yield the streams of the other end."""
    ours, theirs = socket.socketpair()
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(protocol, theirs)
    reader, writer = await asyncio.open_connection(sock=ours)
    try:
        yield reader, writer
    finally:
        transport.close()
        writer.close()
        await writer.wait_closed()


async def answer_to(server: Callable[[], asyncio.Protocol], request: bytes) -> bytes:
    async with peer_of(server) as (reader, writer):
        writer.write(request)
        return await reader.read()


@asynccontextmanager
async def raw_server(serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]) -> Any:
    """Yield the URL of a server that calls ``serve`` after the head of a request, and then closes the connection."""

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await reader.readuntil(b"\r\n\r\n")
            await serve(reader, writer)
        finally:
            writer.close()

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"


async def echo(request: web.BaseRequest) -> web.Response:
    return web.Response(text=f"{request.method} {request.raw_path}")


class Parser(HttpRequestParserPy):
    def parse_message(self, lines: list[bytes]) -> RawRequestMessage:
        message = super().parse_message(lines)
        assert (message.version, message.headers["Host"], bool(message.chunked)) == ((1, 1), "a", False)
        if message.path == "/refused":
            raise BadHttpMessage("refused")
        return message._replace(path="/replaced")


def handler_with_our_parser() -> web.RequestHandler:
    handler = web.Server(echo, access_log=None)()
    assert hasattr(handler, "_parser")
    handler._parser = Parser(
        handler, asyncio.get_running_loop(), 2**16, max_line_size=100, max_field_size=100, max_headers=5,
        payload_exception=web.RequestPayloadError, auto_decompress=False, max_msg_queue_size=MAX_MSG_QUEUE_SIZE,
    )  # fmt: skip
    return handler


async def test_a_handler_uses_the_parser_that_we_assign_and_it_accepts_unknown_methods() -> None:
    answer = await answer_to(handler_with_our_parser, GET.replace(b"GET", b"BREW"))
    assert answer.endswith(b"\r\n\r\nBREW /replaced")


@pytest.mark.provokes("Error handling request")
@pytest.mark.parametrize(
    "head",
    [b"GET /refused HTTP/1.1", b"GET /" + b"a" * 200 + b" HTTP/1.1", b"GET / HTTP/1.1" + b"\r\nA: b" * 9],
    ids=["refused", "long line", "many headers"],
)
async def test_an_error_or_a_limit_of_the_parser_is_answered_with_400(head: bytes) -> None:
    assert (await answer_to(handler_with_our_parser, head + b"\r\nHost: a\r\n\r\n")).split()[1] == b"400"


async def test_a_server_tracks_each_connection_and_closes_idle_ones_before_a_shutdown() -> None:
    made, lost = asyncio.Event(), asyncio.Event()

    class Server(web.Server):
        def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
            super().connection_made(handler, transport)
            made.set()

        def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
            super().connection_lost(handler, exc)
            lost.set()

    server = Server(echo)
    async with peer_of(server) as (reader, writer):
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await reader.readuntil(b"GET /")
        assert (made.is_set(), lost.is_set()) == (True, False)
        server.pre_shutdown()
        await server.shutdown()
        assert await reader.read() == b""
        await lost.wait()


async def test_a_response_can_leave_all_bytes_and_the_keep_alive_to_its_handler() -> None:
    class Sent(web.StreamResponse):
        keep_alive = False

        async def prepare(self, request: web.BaseRequest) -> None:
            pass

        async def write_eof(self, data: bytes = b"") -> None:
            pass

    async def answer(request: web.BaseRequest) -> Sent:
        await request.writer.write(b"any bytes")
        await request.writer.drain()
        return Sent()

    assert await answer_to(web.Server(answer, access_log=None), b"GET / HTTP/1.1\r\nHost: a\r\n\r\n") == b"any bytes"


async def test_the_request_factory_can_replace_the_writer_of_a_response() -> None:
    class Writer(StreamWriter):
        def enable_chunking(self) -> None:
            pass

        async def write_headers(self, status_line: str, headers: Any) -> None:
            self.transport.write(f"{status_line.split(' ', 2)[1]} {headers['A']}|".encode())

        async def write_eof(self, chunk: bytes = b"") -> None:
            await super().write_eof(chunk)
            self.transport.write(b"|end")

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers={"A": "b"})
        await response.prepare(request)
        await response.write(b"body")
        return response

    server = web.Server(answer)
    make = server.request_factory
    server.request_factory = lambda message, payload, protocol, writer, task: make(
        message, payload, protocol, Writer(protocol, asyncio.get_running_loop()), task
    )
    assert await answer_to(server, GET) == b"200 b|body|end"


async def test_a_servers_new_parser_gets_all_bytes_after_the_request_for_an_upgrade() -> None:
    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        parser, response = RawParser(request.transport), web.StreamResponse(status=101)
        request.protocol.set_parser(parser)
        response.force_close()
        await response.prepare(request)
        await response.write(await parser.receive())
        return response

    async with peer_of(web.Server(answer)) as (reader, writer):
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\n" + UPGRADE)
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"\x80")
        assert await reader.read() == b"\x80"


async def test_a_clients_new_parser_gets_all_bytes_after_an_upgrade() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE.replace(b"SPDY/3.1", b"websocket") + b"a")
        writer.write(await reader.readexactly(1))

    async with raw_server(serve) as url, aiohttp.ClientSession() as session, session.get(url) as answer:
        protocol = answer.connection.protocol
        parser = RawParser(protocol.transport)
        protocol.set_parser(parser, None)
        assert await parser.receive() == b"a"
        await StreamWriter(protocol, asyncio.get_running_loop()).write(b"b")
        assert [await parser.receive(), await parser.receive()] == [b"b", b""]


async def test_a_middleware_reaches_the_socket_of_a_waiting_request_and_the_protocol_reports_its_end() -> None:
    requests, transports = [], []

    async def watch(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        requests.append(request)
        return await send(request)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        transports.append(requests[0].response.connection.transport)
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n")
        await reader.read()

    async with raw_server(serve) as url, aiohttp.ClientSession(middlewares=[watch]) as session:
        answer = await session.get(url)
        closed = answer.connection.protocol.closed
        transports[0].abort()
        await closed
        answer.close()


@pytest.mark.parametrize("retry", [True, False])
async def test_retry_connection_decides_whether_a_session_repeats_a_request(retry: bool) -> None:
    dropped = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not dropped:
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            await reader.readuntil(b"\r\n\r\n")
        dropped.append(True)

    async with raw_server(serve) as url, aiohttp.ClientSession() as session:
        assert session._retry_connection is True
        session._retry_connection = retry
        (await session.get(url)).release()
        with pytest.raises(aiohttp.ClientConnectionError):
            await session.get(url)
    assert len(dropped) == (2 if retry else 1)


@asynccontextmanager
async def handler_that_receives(data: bytes) -> AsyncIterator[tuple[ResponseHandler, asyncio.StreamWriter]]:
    handler = ResponseHandler(asyncio.get_running_loop())
    async with peer_of(lambda: handler) as (_, writer):
        handler.set_response_params(read_until_eof=True, auto_decompress=False, max_line_size=99, max_field_size=99)
        writer.write(data)
        yield handler, writer


@pytest.mark.parametrize(("connection", "should_close"), [(b"keep-alive", False), (b"close", True)])
async def test_a_response_handler_parses_answers_without_a_session(connection: bytes, should_close: bool) -> None:
    data = b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\nConnection: %b\r\nContent-Length: 1\r\n\r\na"
    async with handler_that_receives(data % connection) as (handler, _):
        (interim, _), (final, body) = await handler.read(), await handler.read()
        assert (interim.code, final.code, await body.readany(), await body.readany()) == (103, 200, b"a", b"")
        assert handler.should_close is should_close


@pytest.mark.parametrize(
    ("data", "error"), [(b"not HTTP\r\n\r\n", HttpProcessingError), (b"", (aiohttp.ClientError, EofStream))]
)
async def test_a_response_handler_raises_for_an_invalid_or_missing_answer(data: bytes, error: Any) -> None:
    async with handler_that_receives(data) as (handler, writer):
        writer.write_eof()
        with pytest.raises(error):
            await handler.read()
