"""``kubectl exec`` before version 1.31, which uses SPDY streams, with a fake agent."""

from __future__ import annotations

import asyncio
import json
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import pytest

from tests.unit.rest.exec_support import Site, site
from tests.unit.rest.spdy_support import ZLIB, stored, syn_stream

__all__ = ["site"]

OFFERED = "v4.channel.k8s.io, v3.channel.k8s.io, v2.channel.k8s.io, channel.k8s.io"


class Kubectl:
    """The client's side: its streams by name, and the data received on each until it ended."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._names: dict[int, str] = {}
        self.refused: list[str] = []
        self.said: dict[str, bytes] = {}
        self._ended: set[str] = set()

    def open(self, *names: str) -> None:
        for name in names:
            texts = (b"streamtype", name.encode())
            block = stored(struct.pack(">I", 1) + b"".join(struct.pack(">I", len(text)) + text for text in texts))
            stream = 2 * len(self._names) + 1
            self._writer.write(syn_stream(stream, block if self._names else ZLIB + block))
            self._names[stream] = name

    def say(self, name: str, data: bytes, *, fin: bool = False) -> None:
        stream = next(number for number, one in self._names.items() if one == name)
        self._writer.write(struct.pack(">II", stream, fin << 24 | len(data)) + data)

    def write(self, data: bytes) -> None:
        self._writer.write(data)

    async def until_ended(self, *names: str) -> None:
        async with asyncio.timeout(60):
            while not self._ended >= set(names):
                await self._read()

    async def hear(self, name: str, said: bytes) -> None:
        async with asyncio.timeout(60):
            while self.said.get(name) != said:
                await self._read()

    async def _read(self) -> None:
        head, rest = struct.unpack(">II", await self._reader.readexactly(8))
        body = await self._reader.readexactly(rest & 0xFFFFFF)
        if head >> 31 == 0:
            name = self._names[head]
            self.said[name] = self.said.get(name, b"") + body
            self._ended |= {name} if rest >> 24 else set()
        elif head == 0x80030003:
            self.refused.append(self._names[struct.unpack_from(">I", body)[0]])

    @property
    def result(self) -> dict[str, object]:
        return json.loads(self.said["error"])


@asynccontextmanager
async def connected(site: Site, path: str) -> AsyncIterator[Kubectl]:
    url = urlsplit(site.url(path))
    reader, writer = await asyncio.open_connection(url.hostname, url.port)
    writer.write(
        f"POST {url.path}?{url.query} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: Upgrade\r\n"
        f"Upgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: {OFFERED}\r\n\r\n".encode()
    )
    try:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
        assert head.startswith("http/1.1 101 ")
        assert "\r\nx-stream-protocol-version: v4.channel.k8s.io\r\n" in head
        yield Kubectl(reader, writer)
    finally:
        writer.close()
        await writer.wait_closed()


async def test_a_command_says_what_it_prints_and_how_it_ended(site: Site) -> None:
    async with connected(site, "p/exec?command=exit&command=3&stdout=true&stderr=true") as kubectl:
        kubectl.open("error", "stdout", "stderr")
        await kubectl.until_ended("error", "stdout", "stderr")
        assert (kubectl.said["stdout"], kubectl.said["stderr"]) == (b"out", b"err")
        assert kubectl.result["details"] == {"causes": [{"reason": "ExitCode", "message": "3"}]}


async def test_input_arrives_whole_and_ends_with_its_stream(site: Site) -> None:
    sent = bytes(range(256)) * 4096
    async with connected(site, "p/exec?command=cat&stdin=true&stdout=true&tty=true") as kubectl:
        kubectl.open("error", "stdin", "stdout", "resize")
        kubectl.say("resize", b'{"Width":80,"Height":24}\n')
        kubectl.say("stdin", sent)
        kubectl.say("stdin", b"last", fin=True)
        await kubectl.until_ended("error", "stdout")
        assert kubectl.said["stdout"] == sent + b"last"
        assert kubectl.result == {"metadata": {}, "status": "Success"}
    start, size, *pieces = site.agents.inputs
    assert (start.start.stdin, start.start.tty, size.size.width, size.size.height) == (True, True, 80, 24)
    assert (max(len(piece.stdin) for piece in pieces), pieces[-1].eof) == (64 * 1024, True)


async def test_the_command_ends_when_the_client_goes(site: Site) -> None:
    async with connected(site, "p/exec?command=tail&stdout=true") as kubectl:
        kubectl.open("error", "stdout")
        await kubectl.hear("stdout", b"line")
    async with asyncio.timeout(60):
        await site.agents.gone.wait()


async def test_streams_that_nobody_asked_for_are_refused(site: Site) -> None:
    async with connected(site, "p/exec?command=exit&command=0&stdout=true") as kubectl:
        kubectl.open("stdin", "error", "video", "stdout")
        await kubectl.until_ended("error", "stdout")
        assert kubectl.refused == ["stdin", "video"]


async def test_a_client_that_speaks_no_spdy_is_let_go(site: Site) -> None:
    async with connected(site, "p/exec?command=sleep&stdout=true") as kubectl:
        kubectl.open("error")
        kubectl.write(b"\x80\x02" + bytes(20))
        with pytest.raises(asyncio.IncompleteReadError):
            await kubectl.until_ended("error")
