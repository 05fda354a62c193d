"""Commands and forwarded connections over a kubelet's SPDY streams, as the messages that our agents send.

A kubelet passes the connection on to its container runtime. Every runtime supports SPDY, and its streams can be closed
in one direction, which ``kubectl cp`` needs.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from controlplane.api.destinations import unavailable
from controlplane.base.errors import Code
from controlplane.base.formats.json_limits import parse_json
from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecInput, ExecOutput, ExecStart, ForwardInput, ForwardOutput
from controlplane.rest.spdy import FrameReader, FrameWriter, PingFrame, RstStream, SpdyError, StreamData, SynReply

__all__ = ["SpdyConnection", "run_command", "run_forward"]

_ACCEPT_S: Final = 30.0
#: Maximum length of the text on the error stream, and of all data that arrive before the streams are accepted.
_ERROR_BYTES_MAX: Final = 64 * 1024
_EARLY_BYTES_MAX: Final = 4 << 20
_ERROR, _STDIN, _STDOUT, _STDERR, _RESIZE = 1, 3, 5, 7, 9
_DATA: Final = 3


class SpdyConnection:
    """The client's side of an upgraded connection. ``receive`` returns no bytes at the end of the connection."""

    def __init__(self, receive: Callable[[], Awaitable[bytes]], send: Callable[[bytes], Awaitable[None]]) -> None:
        self._receive = receive
        self._send = send
        self._reader = FrameReader()
        self._writer = FrameWriter()
        self._unaccepted: set[int] = set()
        self._arrived = deque[StreamData]()

    async def open(self, streams: Mapping[int, Mapping[str, str]]) -> None:
        """Open streams with these headers, and wait until all are accepted. Raises ApiError."""
        self._unaccepted = set(streams)
        await self._write(b"".join(self._writer.open(stream, streams[stream]) for stream in sorted(streams)))
        try:
            async with asyncio.timeout(_ACCEPT_S):
                while self._unaccepted:
                    if not await self._read() or sum(len(one.data) + 64 for one in self._arrived) > _EARLY_BYTES_MAX:
                        raise unavailable("the kubelet did not accept the streams")
        except TimeoutError as error:
            raise unavailable(f"the kubelet did not accept the streams within {_ACCEPT_S:g} s") from error

    async def write(self, stream: int, data: bytes, *, fin: bool = False) -> None:
        """Send data. They are dropped if the connection has ended, which the reader notices."""
        await self._write(self._writer.data(stream, data, fin=fin))

    async def read(self) -> StreamData | None:
        """Return the next data of any stream, or None at the end of the connection. Raises ApiError."""
        while not self._arrived:
            if not await self._read():
                return None
        return self._arrived.popleft()

    async def _write(self, frames: bytes) -> None:
        with suppress(OSError):
            await self._send(frames)

    async def _read(self) -> bool:
        try:
            received = await self._receive()
            frames = self._reader.feed(received)
        except (OSError, SpdyError) as error:
            raise unavailable(f"the connection to the kubelet broke: {error}") from error
        for frame in frames:
            match frame:
                case SynReply():
                    self._unaccepted.discard(frame.stream)
                case StreamData():
                    self._arrived.append(frame)
                case RstStream():
                    self._arrived.append(StreamData(frame.stream, b"", fin=True))
                case PingFrame():
                    await self._write(self._writer.ping(frame))
        return bool(received)


async def run_command(
    connection: SpdyConnection, start: ExecStart, inputs: AsyncIterator[ExecInput]
) -> AsyncGenerator[ExecOutput]:
    """Pass the inputs to a command, and yield its output and its exit code. Raises ApiError."""
    types = {_ERROR: "error", _STDOUT: "stdout"}
    types |= {_STDIN: "stdin"} if start.stdin else {}
    types |= {_RESIZE: "resize"} if start.tty else {_STDERR: "stderr"}
    await connection.open({stream: {"streamtype": name} for stream, name in types.items()})

    async def send() -> None:
        async for one in inputs:
            if one.HasField("size"):
                if start.tty:
                    size = {"Width": one.size.width, "Height": one.size.height}
                    await connection.write(_RESIZE, json.dumps(size).encode())
            elif start.stdin:
                await connection.write(_STDIN, one.stdin, fin=one.eof)

    yield ExecOutput(started=True)
    result = b""
    async with _running(send()):
        while (frame := await connection.read()) is not None:
            if frame.stream == _ERROR:
                result = (result + frame.data)[:_ERROR_BYTES_MAX]
            elif frame.data:
                yield ExecOutput(stderr=frame.data) if frame.stream == _STDERR else ExecOutput(stdout=frame.data)
    yield _exit_of(result)


def _exit_of(result: bytes) -> ExecOutput:
    """Read the Status on the error stream. Raises ApiError if the command could not run."""
    try:
        status = parse_json(result)
        if status["status"] == "Success":
            return ExecOutput(exit_code=0)
        if status.get("reason") == "NonZeroExitCode":
            causes = {one["reason"]: one["message"] for one in status["details"]["causes"]}
            return ExecOutput(exit_code=int(causes["ExitCode"]))
        raise ApiError(Code.FAILED_PRECONDITION, str(status["message"])[:1000])
    except (ValueError, LookupError, TypeError) as error:
        raise unavailable("the kubelet closed the connection without the result of the command") from error


async def run_forward(
    connection: SpdyConnection, port: int, inputs: AsyncIterator[ForwardInput]
) -> AsyncGenerator[ForwardOutput]:
    """Carry one connection to a port of a pod, until the pod closes it. Raises ApiError."""
    common = {"port": str(port), "requestid": "0"}
    await connection.open({_ERROR: {"streamtype": "error", **common}, _DATA: {"streamtype": "data", **common}})

    async def send() -> None:
        async for one in inputs:
            await connection.write(_DATA, one.data, fin=one.eof)

    yield ForwardOutput(connected=True)
    problem, unfinished = b"", {_ERROR, _DATA}
    async with _running(send()):
        while unfinished and (frame := await connection.read()) is not None:
            if frame.stream == _ERROR:
                problem = (problem + frame.data)[:_ERROR_BYTES_MAX]
            elif frame.data:
                yield ForwardOutput(data=frame.data)
            if frame.fin:
                unfinished.discard(frame.stream)
        if problem:
            raise ApiError(Code.FAILED_PRECONDITION, problem[:1000].decode(errors="replace"))
        yield ForwardOutput(connected=False)


@asynccontextmanager
async def _running(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run ``work`` beside the block, and cancel it at the end of the block."""
    task = asyncio.get_running_loop().create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})
    if not task.cancelled():
        task.result()
