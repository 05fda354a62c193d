"""Transports the input and output of a command in a container, through the container runtime's own HTTP server.

The CRI returns a URL, and the connection is upgraded to SPDY. It has separate streams for the input, the output, the
errors, the terminal size and the result. SPDY is used instead of WebSocket, because it allows closing the input while
the output continues. ``exec -i POD -- cat`` needs this.

A container runtime does not end a command when its client disconnects. A command that neither reads nor writes keeps
running, as in Kubernetes.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from typing import Final
from urllib.parse import urlsplit

from controlplane.rest.spdy import FrameReader, FrameWriter, PingFrame, SpdyError, SpdyFrame, StreamData, SynReply
from node.runtime.base import STDERR, STDOUT, ContainerRuntimeError

__all__ = ["StreamedCommand"]

_CONNECT_S: Final = 10.0
_READ_BYTES: Final = 64 * 1024
#: The maximum length of the command's result, which is a Kubernetes status in JSON.
_RESULT_BYTES_MAX: Final = 64 * 1024

_INPUT_CUT: Final = (
    "the command ended with 0, but did not get all of its input. containerd closes the input of a command that has "
    "closed its output, so keep a shell running: sh -c 'cat >FILE && echo'"
)

_RESULT, _STDIN, _STDOUT, _STDERR, _SIZE = 1, 3, 5, 7, 9


class _ReaderUntilReset(asyncio.StreamReader):
    """Treats a reset as the end, so that the buffered data is still read. A missing result shows a real break."""

    was_reset = False

    def set_exception(self, exc: Exception) -> None:
        self.was_reset = True
        self.feed_eof()


class _Writer(asyncio.StreamWriter):
    """Also closes the transport that reads the same connection."""

    incoming: asyncio.BaseTransport

    def close(self) -> None:
        self.incoming.close()
        super().close()


async def _connect(host: str, port: int) -> tuple[_ReaderUntilReset, _Writer]:
    """Open a connection whose last data can be read after a write has failed.

    If a command ends before its input does, the runtime sends the result and resets the connection. A transport
    stops reading at its first failed write, so each direction gets its own.
    """
    loop, reader, unused = asyncio.get_running_loop(), _ReaderUntilReset(), asyncio.StreamReader()
    outgoing, protocol = await loop.create_connection(lambda: asyncio.StreamReaderProtocol(unused), host, port)
    outgoing.pause_reading()
    writer = _Writer(outgoing, protocol, unused, loop)
    same = outgoing.get_extra_info("socket").dup()
    writer.incoming, _ = await loop.create_connection(lambda: asyncio.StreamReaderProtocol(reader), sock=same)
    return reader, writer


class StreamedCommand:
    """A command in a container of a container runtime."""

    def __init__(self, reader: _ReaderUntilReset, writer: asyncio.StreamWriter, *, stdin: bool, tty: bool) -> None:
        self.ended = asyncio.Event()
        self.exit_code = 0
        self._reader = reader
        self._writer = writer
        self._frames = FrameWriter()
        self._tty = tty
        self._has_input = self._lost_input = False
        self._frame_reader = FrameReader()
        self._waiting: list[SpdyFrame] = []
        names = {_RESULT: "error", _STDOUT: "stdout"}
        names |= {_STDIN: "stdin"} if stdin else {}
        names |= {_SIZE: "resize"} if tty else {_STDERR: "stderr"}
        self._streams = sorted(names)
        for stream in self._streams:
            writer.write(self._frames.open(stream, {"streamtype": names[stream]}))

    @classmethod
    async def open(cls, url: str, *, stdin: bool, tty: bool) -> StreamedCommand:
        """Connect to the URL of the command's streams.

        Raises:
            ContainerRuntimeError: the connection has failed.
        """
        place = urlsplit(url)
        if place.scheme != "http" or not place.hostname:
            raise ContainerRuntimeError(
                "ExecError", f"the runtime serves its streams at {url}: this agent needs them over plain HTTP"
            )
        try:
            async with asyncio.timeout(_CONNECT_S):
                reader, writer = await _connect(place.hostname, place.port or 80)
                writer.write(
                    f"POST {place.path}{'?' if place.query else ''}{place.query} HTTP/1.1\r\nHost: {place.netloc}\r\n"
                    "Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: v4.channel.k8s.io\r\n"
                    "Content-Length: 0\r\n\r\n".encode()
                )
                head = await reader.readuntil(b"\r\n\r\n")
        except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            raise ContainerRuntimeError("ExecError", f"the runtime's streams at {url}: {error!r}") from error
        first = head.partition(b"\r\n")[0].decode(errors="replace")
        if first.split()[1:2] != ["101"]:
            writer.close()
            raise ContainerRuntimeError("ExecError", f"the runtime's streams at {url}: {first}")
        command = cls(reader, writer, stdin=stdin, tty=tty)
        try:
            async with asyncio.timeout(_CONNECT_S):
                await command._accepted()
        except (ContainerRuntimeError, TimeoutError) as error:
            writer.close()
            raise ContainerRuntimeError("ExecError", f"the runtime's streams at {url}: {error!r}") from error
        return command

    async def _accepted(self) -> None:
        """Return when the runtime has accepted all streams. If a client disconnects before that, containerd 1.6 can no
        longer stop the container."""
        missing = set(self._streams)
        while missing:
            frames = await self._read()
            if not frames:
                raise ContainerRuntimeError("ExecError", "it closed the connection")
            missing -= {frame.stream for frame in frames if isinstance(frame, SynReply)}
            self._waiting += frames

    async def _read(self) -> Sequence[SpdyFrame]:
        """Return the next frames. Empty if the connection has ended. Raises ContainerRuntimeError."""
        try:
            while received := await self._reader.read(_READ_BYTES):
                if frames := self._frame_reader.feed(received):
                    return frames
        except SpdyError as error:
            raise ContainerRuntimeError("ExecError", f"the runtime sent a broken frame: {error}") from error
        return ()

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        """Yield the output until the command has ended. Raises ContainerRuntimeError if it could not run."""
        frames, self._waiting = self._waiting, []
        result, was_silent = b"", True
        while True:
            for frame in frames:
                match frame:
                    case StreamData(stream=stream, data=data) if stream == _RESULT:
                        result = (result + data)[:_RESULT_BYTES_MAX]
                    case StreamData(stream=stream, data=data) if data:
                        was_silent &= stream == _STDERR
                        yield STDERR if stream == _STDERR else STDOUT, data
                    case PingFrame():
                        self._writer.write(self._frames.ping(frame))
            frames = list(await self._read())
            if not frames:
                break
        self.exit_code = _exit_code(result)
        if self.exit_code == 0 and was_silent and self._has_input and (self._lost_input or self._reader.was_reset):
            raise ContainerRuntimeError("ExecError", _INPUT_CUT)
        self.ended.set()

    async def write(self, data: bytes) -> None:
        self._has_input = True
        if not await self._send(self._frames.data(_STDIN, data)):
            self._lost_input = True

    async def end_input(self) -> None:
        await self._send(self._frames.data(_STDIN, b"", fin=True))

    def resize(self, width: int, height: int) -> None:
        if self._tty:
            size = json.dumps({"Width": width, "Height": height}).encode()
            self._writer.write(self._frames.data(_SIZE, size))

    def hang_up(self) -> None:
        """Close the command's input and output. After that, the end of the command is not reported."""
        self._writer.close()
        self.ended.set()

    async def end(self) -> None:
        self._writer.close()
        self.ended.set()

    async def _send(self, frame: bytes) -> bool:
        """Return False if the command has ended, so that the frame was discarded."""
        try:
            self._writer.write(frame)
            await self._writer.drain()
        except OSError:
            return False
        return True


def _exit_code(result: bytes) -> int:
    """Return the exit code from the result of a command. Raises ContainerRuntimeError if the command could not run."""
    try:
        status = json.loads(result)
        if status["status"] == "Success":
            return 0
        if status.get("reason") == "NonZeroExitCode":
            return int(next(one["message"] for one in status["details"]["causes"] if one["reason"] == "ExitCode"))
        message = str(status["message"])
    except ValueError, KeyError, TypeError, AttributeError, StopIteration:
        message = "the runtime did not report the exit status of the command"
    raise ContainerRuntimeError("ExecError", message)
