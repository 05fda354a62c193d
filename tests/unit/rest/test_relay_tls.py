"""The relay passes on the whole answer of an HTTPS server, even if its client is slow."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path

import uvloop
from multidict import CIMultiDict

from controlplane.api.destinations import Destination
from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import node
from controlplane.base.security.pki import Authority
from controlplane.rest.relay import HttpRelay, Outgoing
from controlplane.rest.upgrade import READ_BYTES

#: One byte more than the relay buffers, so it stops reading after this part.
FIRST = b"a" * (2 * READ_BYTES + 1)


def test_the_end_of_an_answer_is_kept_if_the_server_closes_while_the_relay_does_not_read(tmp_path: Path) -> None:
    """uvloop dropped the undecrypted data at the end of a connection, so ``kubectl cp`` lost the end of a file."""
    now_ms, files = SystemClock().wall_ms(), (tmp_path / "crt", tmp_path / "key")
    Authority.create("ca", now_ms=now_ms).issue(node("a"), names=["a"], now_ms=now_ms).save(*files)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files)
    assert uvloop.run(download(context)) == FIRST + b"end"


async def download(context: ssl.SSLContext) -> bytes:
    accepted = asyncio.Queue[asyncio.StreamWriter]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        accepted.put_nowait(writer)

    relay = HttpRelay()
    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        destination = Destination("https", *server.sockets[0].getsockname())
        async with relay.send(Outgoing(destination, "GET", "/", CIMultiDict())) as answer:
            writer = await accepted.get()
            writer.write(FIRST)
            while answer.content.total_bytes < len(FIRST):  # noqa: ASYNC110 - aiohttp has no event for this
                await asyncio.sleep(0)
            writer.write(b"end")
            await writer.drain()
            writer.transport.abort()
            for _ in range(100):  # let the relay's side see the end of the connection
                await asyncio.sleep(0)
            body = await answer.content.read()
    await relay.close()
    return body
