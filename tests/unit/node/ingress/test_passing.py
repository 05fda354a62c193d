"""The bytes that a backend and its client get from each other."""

from __future__ import annotations

import asyncio
import re

import pytest

from node.ingress import exchange
from node.ingress.connections import reset_on_close
from tests.unit.node.ingress.served import Pod, Site, read_head
from tests.unit.node.ingress.support import IP

Pods = tuple[Pod, Pod]
REST = b" HTTP/1.1\r\nHost: pods\r\nConnection: close\r\n"
OK = b"HTTP/1.1 200 OK\r\nDate: today\r\n"
CLOSE = b"Connection: close\r\n\r\n"
ODD_HEADERS = b"a: caf\xe9\r\nB: 9.41\xe2\x80\xafAM\xc2\x85\r\nB: again\r\nEmpty: \r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n"


@pytest.mark.parametrize(
    ("method", "answer", "passed"),
    [
        (b"GET", OK + ODD_HEADERS + b"Content-Length: 2\r\n\r\nok", None),
        (b"GET", b"HTTP/1.1 299 Tr\xe8s bien\r\nDate: today\r\nContent-Length: 0\r\n\r\n", None),
        (b"HEAD", OK + b"Content-Length: 5\r\n\r\n", None),
        (b"GET", b"HTTP/1.1 304 Not Modified\r\nDate: today\r\n\r\n", None),
        (b"GET", b"HTTP/1.1 204 No Content\r\nDate: today\r\n\r\n", None),
        (b"GET", OK + CHUNKED + b"Trailer: Sum\r\n\r\n2\r\nok\r\n0\r\nSum: 1\r\n\r\n", None),
        (b"GET", b"HTTP/1.0 200 OK\nDate: today\nA: 1\n 2\n\nok",
         OK + b"A: 1 2\r\n" + CHUNKED + CLOSE + b"2\r\nok\r\n0\r\n\r\n"),
        (b"GET", OK + b"Content-Length: 9\r\n" + CHUNKED + b"\r\n0\r\n\r\n", OK + CHUNKED + CLOSE + b"0\r\n\r\n"),
        (b"GET", OK + CHUNKED * 2 + b"\r\n2 \r\nok\r\n0\r\n\r\n", OK + CHUNKED + CLOSE + b"2\r\nok\r\n0\r\n\r\n"),
        (b"GET", OK + b"Transfer-Encoding: chunked\t\r\n\r\n2\r\nok\r\n0\r\n\r\n",
         OK + CHUNKED + CLOSE + b"2\r\nok\r\n0\r\n\r\n"),
    ],
)  # fmt: skip
async def test_an_answer_passes_without_added_or_changed_headers(
    site: Site, pods: Pods, method: bytes, answer: bytes, passed: bytes | None
) -> None:
    hint = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
    got, _ = await asyncio.gather(site.raw(method + b" /" + REST + b"\r\n"), pods[0].answer(hint + answer))
    assert got == hint + (passed or answer.replace(b"\r\n\r\n", b"\r\n" + CLOSE, 1))


@pytest.mark.parametrize(
    "answer",
    [
        b"SSH-2.0\r\n\r\n",
        OK + b"A: \x01\r\n\r\n",
        OK + b"A: 1\rB: 2\r\n\r\n",
        OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nok",
        OK + b"Content-Length: -1\r\n\r\n",
        OK + b"Transfer-Encoding: gzip\r\n\r\n",
        OK + b"Transfer-Encoding: chunked, chunked\r\n\r\n0\r\n\r\n",
        OK + b"A: %b\r\n" % (b"a" * 30_000) * 5 + b"\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\n" * 101 + OK + b"\r\n",
        b"HTTP/1.1 101 Go\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n",
        b"HTTP/1.1 200 \x01\r\n\r\n",
        b"HTTP/2.0 200 OK\r\n\r\n",
        b"RTSP/1.0 200 OK\r\n\r\n",
        b"HTTP/1.1 099 OK\r\n\r\n",
        OK + b"Content-Length: 2, 2\r\n\r\nok",
        OK + b"Content-Length: 2\r\n" * 2 + b"\r\nok",
        OK + b"Content-Length : 2\r\n\r\nok",
        OK + b"A b: c\r\n\r\n",
        b"HTTP/1.1  200 OK\r\n\r\n",
    ],
    ids=range(19),
)
async def test_an_invalid_answer_becomes_502(site: Site, pods: Pods, answer: bytes) -> None:
    got, _ = await asyncio.gather(site.raw(b"GET /" + REST + b"\r\n"), pods[0].answer(answer))
    assert got[9:12] == b"502"


@pytest.mark.parametrize(
    ("line", "passed"),
    [
        (b"BAN /caf\xc3\xa9?q=\xe9;%zz", None),
        (b"GET /?" + b"a" * 20_000, None),
        (b"GET /?", None),
        (b"GET http://pods?a", b"GET /?a"),
    ],
    ids=["bytes", "long", "empty query", "absolute"],
)
async def test_a_request_passes_byte_for_byte(site: Site, pods: Pods, line: bytes, passed: bytes | None) -> None:
    _, head = await asyncio.gather(site.raw(line + REST + ODD_HEADERS + b"\r\n"), pods[0].answer())
    own = re.sub(rb"(X-|Connection).*\n", b"", head)
    assert own == (passed or line) + b" HTTP/1.1\r\nHost: pods\r\n" + ODD_HEADERS + b"\r\n"


async def test_an_absolute_target_cannot_claim_https(site: Site, pods: Pods) -> None:
    _, head = await asyncio.gather(site.raw(b"GET https://pods/" + REST + b"\r\n"), pods[0].answer())
    assert b"X-Forwarded-Proto: http\r\n" in head


@pytest.mark.parametrize(
    "rest",
    [
        b"1.1\r\nContent-Length: 5\r\n" + CHUNKED,
        b"1.1\r\nContent-Length: 5\r\nContent-Length: 0\r\n",
        b"1.1\r\nContent-Length: +5\r\n",
        b"1.1\r\nContent-Length: " + b"9" * 5_000 + b"\r\n",
        b"1.1\r\nTransfer-Encoding: gzip, chunked\r\n",
        b"1.1\r\nTransfer-Encoding: chunked, chunked\r\n",
        b"1.1\r\n" + CHUNKED * 2,
        b"1.0\r\n" + CHUNKED,
        b"2.0\r\n" + CHUNKED,
    ],
    ids=range(9),
)
async def test_a_request_whose_end_is_unclear_gets_400(site: Site, rest: bytes) -> None:
    got = await site.raw(b"POST / HTTP/" + rest + b"Host: shop.example\r\n" + CLOSE + b"0\r\n\r\n")
    assert got[9:12] == b"400"


@pytest.mark.parametrize(
    ("line", "answer", "is_reused"),
    [
        (b"GET /" + REST, OK + b"Content-Length: 2\r\n\r\nok", True),
        (b"GET /" + REST, OK + CHUNKED + b"\r\n0\r\n\r\n", True),
        (b"GET /" + REST, b"HTTP/1.1 304 Not Modified\r\n\r\n", True),
        (b"GET /" + REST, OK + b"Content-Length: 2\r\n\r\nok, and more", False),
        (b"GET /" + REST, OK + CHUNKED + b"\r\n0\r\n\r\n" + OK + b"Content-Length: 0\r\n\r\n", False),
        (b"GET /" + REST, OK + b"Content-Length: 9\r\n" + CHUNKED + b"\r\n0\r\n\r\n", False),
        (b"GET /" + REST, b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n", False),
        (b"GET /" + REST, b"HTTP/1.1 304 Not Modified\r\n" + CHUNKED + b"\r\n", False),
        (b"HEAD /" + REST, OK + b"Content-Length: 2\r\n\r\n", False),
        (b"GET /" + REST + b"Connection: Upgrade\r\nUpgrade: websocket\r\n", OK + b"Content-Length: 0\r\n\r\n", False),
    ],
    ids=range(10),
)
async def test_a_connection_is_reused_only_if_no_more_bytes_can_follow_its_answer(
    site: Site, pods: Pods, line: bytes, answer: bytes, is_reused: bool
) -> None:
    """Regression: a body that a backend sent late, in answer to HEAD, became the answer to another client."""
    first = asyncio.create_task(site.raw(line + b"\r\n"))
    connection, _ = await pods[0].accept()
    connection.send(answer)
    await first
    second = asyncio.create_task(site.raw(b"GET /" + REST + b"\r\n"))
    assert bool(await read_head(connection)) == is_reused
    connection.close()
    await asyncio.gather(second, pods[0].answer())


async def test_a_client_that_leaves_in_the_middle_of_an_answer_ends_the_backends_connection(
    site: Site, pods: Pods
) -> None:
    reader, writer = await asyncio.open_connection(IP, site.server.listening["http"])
    writer.write(b"GET /" + REST + b"\r\n")
    connection, _ = await pods[0].accept()
    connection.send(OK + b"Content-Length: 9\r\n\r\npart")
    await reader.readuntil(b"part")
    writer.close()
    assert await read_head(connection) == b""


async def test_any_protocol_can_follow_an_upgrade(site: Site, pods: Pods) -> None:
    upgrade = b"Connection: Upgrade\r\nUpgrade: tailscale-control-protocol\r\n\r\n"
    reader, writer = await asyncio.open_connection(IP, site.server.listening["http"])
    writer.write(b"POST / HTTP/1.1\r\nHost: pods\r\n" + upgrade)
    connection, head = await pods[0].accept()
    assert upgrade[:-2] in head
    connection.send(b"HTTP/1.1 101 Go\r\n" + upgrade + b"\x00hello")
    assert upgrade in await reader.readuntil(b"\x00hello")
    writer.write(b"\xff\r\n\r\n")
    assert await read_head(connection) == b"\xff\r\n\r\n"
    writer.close()


async def test_the_refusal_of_an_upload_reaches_the_client_although_the_backend_resets(site: Site, pods: Pods) -> None:
    """Regression: the failed write closed the socket before the answer was read, and the client got 502."""
    status = asyncio.create_task(site.status(method="POST", host="pods", data=b"x" * 1_000_000))
    connection, _ = await pods[0].accept()
    connection.send(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
    reset_on_close(connection)
    connection.close()
    assert await status == 413


async def test_a_backend_can_refuse_an_upload_before_it_begins(
    site: Site, pods: Pods, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange, "CONTINUE_S", 100.0)
    reader, writer = await asyncio.open_connection(IP, site.server.listening["http"])
    writer.write(b"PUT / HTTP/1.1\r\nHost: pods\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n")
    assert b"Expect: 100-continue" in await pods[0].answer(b"HTTP/1.1 413 Too Large\r\n\r\n")
    head = await reader.readuntil(b"\r\n\r\n")
    assert (head[9:12], head.endswith(CLOSE)) == (b"413", True)
    writer.close()


async def test_a_client_may_continue_if_its_backend_says_nothing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "CONTINUE_S", 0.0)
    assert await site.status(method="PUT", data=b"body", expect100=True) == 200


async def test_an_invalid_chunk_of_a_client_ends_both_connections(site: Site, pods: Pods) -> None:
    _, writer = await asyncio.open_connection(IP, site.server.listening["http"])
    writer.write(b"POST /" + REST + CHUNKED + b"\r\n")
    connection, _ = await pods[0].accept()
    writer.write(b"no size\r\n")
    assert await read_head(connection) == b""
    writer.close()
