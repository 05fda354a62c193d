"""Commands with input over the runtime's own streams, against a server that implements the streaming protocol."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from controlplane.rest.spdy import FrameReader, FrameWriter, StreamData, SynStream
from node.runtime.base import STDERR, STDOUT, ContainerRuntimeError
from node.runtime.cri.streams import StreamedCommand


class Peer:
    """The runtime's side of one connection, with its streams by name."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._frames, self._frame_reader = FrameWriter(), FrameReader()
        self._waiting: list[Any] = []
        self.streams: dict[str, int] = {}

    async def next(self) -> Any:
        while not self._waiting:
            data = await self._reader.read(4096)
            if not data:
                return None
            self._waiting += self._frame_reader.feed(data)
        return self._waiting.pop(0)

    async def accept(self, count: int) -> None:
        for _ in range(count):
            opened = await self.next()
            assert isinstance(opened, SynStream)
            self.streams[opened.headers["streamtype"]] = opened.stream
            self._writer.write(self._frames.reply(opened.stream))

    def say(self, stream: str, data: bytes) -> None:
        self._writer.write(self._frames.data(self.streams[stream], data))


Serve = Callable[[Peer], Awaitable[None]]


@pytest.fixture
async def at() -> AsyncIterator[Callable[..., Awaitable[str]]]:
    """Start a server that upgrades one request, or refuses it. Return its URL."""
    servers: list[asyncio.Server] = []

    async def start(serve: Serve, answer: str = "101 Switching Protocols") -> str:
        async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            head = await reader.readuntil(b"\r\n\r\n")
            assert head.startswith(b"POST /exec/token HTTP/1.1\r\n")
            writer.write(f"HTTP/1.1 {answer}\r\nConnection: Upgrade\r\n\r\n".encode())
            await serve(Peer(reader, writer))
            writer.close()

        server = await asyncio.start_server(connected, "127.0.0.1", 0)
        servers.append(server)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/exec/token"

    yield start
    for server in servers:
        server.close()
        await server.wait_closed()


def ended(code: int) -> bytes:
    if code == 0:
        return json.dumps({"status": "Success"}).encode()
    causes = [{"reason": "ExitCode", "message": str(code)}]
    return json.dumps({"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": causes}}).encode()


async def test_input_comes_back_after_its_end(at: Callable[..., Awaitable[str]]) -> None:
    async def cat(peer: Peer) -> None:
        await peer.accept(4)
        while isinstance(frame := await peer.next(), StreamData):
            peer.say("stdout", frame.data)
            if frame.fin:
                break
        peer.say("stderr", b"done")
        peer.say("error", ended(3))

    command = await StreamedCommand.open(await at(cat), stdin=True, tty=False)
    await command.write(b"hello")
    await command.end_input()
    said = [item async for item in command.output()]
    assert said == [(STDOUT, b"hello"), (STDERR, b"done")]
    assert (command.exit_code, command.ended.is_set()) == (3, True)
    await command.end()


async def test_a_command_that_ends_without_reading_its_input_keeps_its_output_and_exit_code(at):
    async def head(peer):
        await peer.accept(4)
        await peer.next()
        peer.say("stdout", b"first line")
        peer.say("error", ended(3))

    command = await StreamedCommand.open(await at(head), stdin=True, tty=False)
    for _ in range(300):  # the runtime closes with unread input, so the kernel resets the connection
        await command.write(bytes(60_000))
    assert [item async for item in command.output()] == [(STDOUT, b"first line")]
    assert command.exit_code == 3
    await command.end()


async def test_a_silent_command_whose_input_the_runtime_cut_does_not_count_as_a_success(at):
    async def cat_into_a_file(peer):
        await peer.accept(4)
        await peer.next()
        peer.say("error", ended(0))

    command = await StreamedCommand.open(await at(cat_into_a_file), stdin=True, tty=False)
    for _ in range(300):
        await command.write(bytes(60_000))
    with pytest.raises(ContainerRuntimeError, match="did not get all of its input"):
        _ = [item async for item in command.output()]
    await command.end()


async def test_a_terminal_has_a_size_and_no_stream_for_errors(at: Callable[..., Awaitable[str]]) -> None:
    async def shell(peer: Peer) -> None:
        await peer.accept(3)
        assert set(peer.streams) == {"error", "stdout", "resize"}
        size = await peer.next()
        peer.say("stdout", size.data)
        peer.say("error", ended(0))

    command = await StreamedCommand.open(await at(shell), stdin=False, tty=True)
    command.resize(80, 24)
    assert [item async for item in command.output()] == [(STDOUT, b'{"Width": 80, "Height": 24}')]
    assert command.exit_code == 0
    await command.end()


async def test_a_command_that_cannot_be_run_says_why(at: Callable[..., Awaitable[str]]) -> None:
    async def refuse(peer: Peer) -> None:
        await peer.accept(3)
        peer.say("error", json.dumps({"status": "Failure", "message": 'exec: "nope": not found in $PATH'}).encode())

    command = await StreamedCommand.open(await at(refuse), stdin=False, tty=False)
    with pytest.raises(ContainerRuntimeError, match="not found in"):
        _ = [item async for item in command.output()]
    await command.end()


async def test_it_is_there_only_when_the_runtime_has_taken_its_streams(at: Callable[..., Awaitable[str]]) -> None:
    async def go_away(peer: Peer) -> None:
        await peer.accept(1)

    with pytest.raises(ContainerRuntimeError, match="closed the connection"):
        await StreamedCommand.open(await at(go_away), stdin=False, tty=False)


async def test_a_refused_upgrade_says_so(at: Callable[..., Awaitable[str]]) -> None:
    async def nothing(peer: Peer) -> None: ...

    with pytest.raises(ContainerRuntimeError, match="404 Not Found"):
        await StreamedCommand.open(await at(nothing, "404 Not Found"), stdin=False, tty=False)
    with pytest.raises(ContainerRuntimeError, match="plain HTTP"):
        await StreamedCommand.open("https://127.0.0.1:1/exec/token", stdin=False, tty=False)
