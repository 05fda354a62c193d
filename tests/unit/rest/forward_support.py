"""Helpers that ``test_forward`` shares with other test files."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import aiohttp

from tests.unit.rest.server_support import Site
from tests.unit.rest.spdy_support import ZLIB, stored, syn_stream

PATH = "/api/v1/namespaces/default/pods/web/portforward"
TUNNEL = "SPDY/3.1+portforward.k8s.io"


class Kubectl:
    """The client's side of the frames: streams by number, and the data received on each."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]], receive: Callable[[], Awaitable[bytes]]) -> None:
        self.send = send
        self._receive = receive
        self._buffer = b""
        self._opened = 0
        self.replied: list[int] = []
        self.refused: list[int] = []
        self.said: dict[int, bytes] = {}
        self.ended: set[int] = set()
        self.pings = 0

    async def open(self, kind: str, port: int, request_id: int, *, fin: bool = False, stream: int = 0) -> int:
        pairs = [("streamtype", kind), ("port", str(port)), ("requestid", str(request_id))]
        texts = [text.encode() for pair in pairs for text in pair]
        block = stored(struct.pack(">I", 3) + b"".join(struct.pack(">I", len(text)) + text for text in texts))
        stream = stream or 2 * self._opened + 1
        await self.send(syn_stream(stream, block if self._opened else ZLIB + block, flags=int(fin)))
        self._opened += 1
        return stream

    async def connect(self, port: int, request_id: int) -> tuple[int, int]:
        return await self.open("error", port, request_id, fin=True), await self.open("data", port, request_id)

    async def say(self, stream: int, data: bytes, *, fin: bool = False) -> None:
        await self.send(struct.pack(">II", stream, fin << 24 | len(data)) + data)

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(60):
            while not condition():
                received = await self._receive()
                assert received, "the server has closed"
                self._buffer += received
                self._read()

    def _read(self) -> None:
        while len(self._buffer) >= 8:
            head, rest = struct.unpack_from(">II", self._buffer)
            size = rest & 0xFFFFFF
            if len(self._buffer) < 8 + size:
                return
            body, self._buffer = self._buffer[8 : 8 + size], self._buffer[8 + size :]
            if head == 0x80030002:
                self.replied.append(struct.unpack_from(">I", body)[0])
            elif head == 0x80030003:
                self.refused.append(struct.unpack_from(">I", body)[0])
            elif head == 0x80030006:
                self.pings += 1
            else:
                assert head in self.replied
                self.said[head] = self.said.get(head, b"") + body
                if rest >> 24:
                    self.ended.add(head)


@asynccontextmanager
async def connected(site: Site) -> AsyncIterator[Kubectl]:
    """Connect by WebSocket."""
    async with site.http.ws_connect(site.url(PATH), protocols=[TUNNEL], max_msg_size=0) as socket:
        assert socket.protocol == TUNNEL

        async def receive() -> bytes:
            message = await socket.receive()
            return message.data if message.type is aiohttp.WSMsgType.BINARY else b""

        yield Kubectl(socket.send_bytes, receive)
