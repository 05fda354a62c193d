"""``kubectl exec``, ``attach`` and ``cp``. One connection carries several channels between a client and a command.

The connection is a WebSocket or, for kubectl before 1.31, uses SPDY. Each WebSocket message begins with its channel
number, and SPDY has a stream for each channel. The call ``Exec`` of the service runs the command. The channels open
when the service has found the container. Earlier failures are HTTP errors. Later failures are reported on a separate
channel, as in Kubernetes.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from aiohttp import WSMsgType, web

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest import status
from controlplane.rest.request_parsing import flag, websocket_protocols
from controlplane.rest.spdy import (
    FrameReader,
    FrameWriter,
    GoAway,
    PingFrame,
    RstStream,
    SpdyError,
    SpdyFrame,
    StreamData,
    SynStream,
)
from controlplane.rest.upgrade import SPDY, Upgraded, offered_protocols

__all__ = ["ExecClients"]

_log = logging.getLogger("quarterdeck.rest")

#: Only the first protocol lets a client close a single channel, which is how it reports the end of stdin.
_PROTOCOLS: Final = ("v5.channel.k8s.io", "v4.channel.k8s.io")
#: The original protocol, only for WebSockets. Its result is the text of a failure, not a Status.
_ORIGINAL: Final = "channel.k8s.io"
_SOCKET_PROTOCOLS: Final = (*_PROTOCOLS, _ORIGINAL)
#: The names of the SPDY streams, in the order of the channel numbers.
_STREAMS: Final = ("stdin", "stdout", "stderr", "error", "resize")
_STDIN, _STDOUT, _STDERR, _RESULT, _SIZE = range(5)
#: A client sends the number of a channel on this channel to close it.
_ENDS: Final = 255

#: Maximum number of concurrent clients, maximum size of a message, and size of the chunks in which input is passed on.
_CLIENTS_MAX: Final = 1_000
_MESSAGE_BYTES_MAX: Final = 16 << 20
_PIECE_BYTES: Final = 64 * 1024
#: How long the client has to close first. A slower client still gets all data; see ``PacedTransport.is_upgraded``.
_CLOSE_S: Final = 2.0
#: kubectl gives up a WebSocket after a minute without a pong. The answers to its own pings wait behind all buffered
#: output, so a slow reader gets a pong after this many bytes.
_PONG_BYTES: Final = 64 * 1024
#: Interval between pings to a client whose input waits. Nothing is read from such a client, so only a failed ping
#: reveals that it has disconnected.
_PING_S: Final = 5.0
#: Time limit for a SPDY client to open its streams.
_STREAMS_S: Final = 30.0
#: Pings of a server have even numbers.
_OUR_PING: Final = PingFrame(2)
_NO_EXIT_CODE: Final = status.failure(
    ApiError(Code.UNAVAILABLE, "the node ended the stream without an exit code, so the output may be incomplete")
)

#: Calls ``Exec`` with these inputs, prepares the response once the service has accepted the call, and passes outputs to
#: the writer. Returns the Kubernetes Status of a failure, or an empty value if the call succeeded.
Call = Callable[
    [AsyncIterator[api_pb2.ExecInput], web.StreamResponse, Callable[[api_pb2.ExecOutput], Awaitable[None]]],
    Awaitable[dict[str, Any]],
]


class ExecClients:
    """All exec and attach clients of one replica."""

    def __init__(self) -> None:
        self._clients = 0

    async def serve(
        self, request: web.Request, namespace: str, pod: str, call: Call, *, attach: bool
    ) -> web.StreamResponse:
        """Run the command in the query, or attach to the container. Returns when the command ends or the client
        disconnects.

        Raises:
            ApiError: the query is invalid, or there are too many clients.
        """
        start = _start(request, namespace, pod, attach=attach)
        if self._clients >= _CLIENTS_MAX:
            text = f"{_CLIENTS_MAX} clients already run commands through this control-plane replica; use another"
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests")
        self._clients += 1
        try:
            return await _Client(request, start).serve(call)
        finally:
            self._clients -= 1


def _start(request: web.Request, namespace: str, pod: str, *, attach: bool) -> api_pb2.ExecStart:
    command = [] if attach else request.query.getall("command", [])
    if not command and not attach:
        raise bad_request("you must specify at least one command for the container")
    if not any(flag(request, name) for name in ("stdin", "stdout", "stderr")):
        raise bad_request("you must specify at least 1 of stdin, stdout, stderr")
    return api_pb2.ExecStart(
        namespace=namespace,
        pod=pod,
        container=request.query.get("container", ""),
        command=command,
        stdin=flag(request, "stdin"),
        tty=flag(request, "tty"),
    )


class _Socket(web.WebSocketResponse):
    """Channels on a WebSocket."""

    def __init__(self) -> None:
        super().__init__(protocols=_SOCKET_PROTOCOLS, compress=False, max_msg_size=_MESSAGE_BYTES_MAX, timeout=_CLOSE_S)
        self._bytes_since_pong = 0

    async def prepare(self, request: web.BaseRequest) -> Any:
        if self.prepared:  # aiohttp calls this again at the end
            return await super().prepare(request)
        offered = set(websocket_protocols(request)) & set(_SOCKET_PROTOCOLS)
        if request.method != "GET" or not offered or not self.can_prepare(request).ok:
            raise bad_request(
                f"send GET with an upgrade to a WebSocket of the protocol {' or '.join(_SOCKET_PROTOCOLS)}, "
                f"or POST with an upgrade to {SPDY} and the protocol {_PROTOCOLS[-1]}"
            )
        return await super().prepare(request)

    async def take(self) -> tuple[int, bytes] | None:
        """The next channel number and its data, or None if the client has disconnected."""
        message = await self.receive()
        match message.type:
            case WSMsgType.BINARY:
                data = message.data
            case WSMsgType.TEXT:  # the Python client sends text
                data = message.data.encode()
            case _:
                return None
        return (data[0], data[1:]) if data else (_STDIN, b"")

    async def put(self, channel: int, data: bytes) -> None:
        """Send data on a channel."""
        await self.send_bytes(bytes((channel,)) + data)
        self._bytes_since_pong += len(data)
        if self._bytes_since_pong >= _PONG_BYTES:
            self._bytes_since_pong = 0
            await self.pong()

    async def probe(self) -> None:
        """Find out whether the client has disconnected, and answer its pings, which wait behind its input."""
        await self.ping()
        await self.pong()

    async def finish(self, result: bytes) -> None:
        """Send the result and close the WebSocket."""
        if self.ws_protocol == _ORIGINAL:
            result = json.loads(result).get("message", "").encode()
        if result:
            await self.put(_RESULT, result)
        await self.close()


class _Streams(Upgraded):
    """Channels on SPDY streams. ``channels`` has the channels that the client opens."""

    def __init__(self, channels: frozenset[int]) -> None:
        super().__init__(_PROTOCOLS[-1])
        self._missing = set(channels)
        self._streams: dict[int, int] = {}
        self._frame_reader, self._frame_writer = FrameReader(), FrameWriter()
        self._frames: deque[SpdyFrame] = deque()

    async def prepare(self, request: web.BaseRequest) -> Any:
        if self.prepared:
            return await super().prepare(request)
        writer = await super().prepare(request)
        with suppress(TimeoutError):
            async with asyncio.timeout(_STREAMS_S):
                while self._missing and (frame := await self._next()) is not None:
                    if isinstance(frame, SynStream):
                        await self._open(frame)
        if self._missing:
            raise asyncio.CancelledError  # the client has disconnected, or will never open its streams
        # If the connection breaks, kubectl takes an empty result for a success. White space alone is invalid JSON.
        await self.put(_RESULT, b" ")
        return writer

    async def _open(self, opened: SynStream) -> None:
        name = opened.headers.get("streamtype", "")
        channel = _STREAMS.index(name) if name in _STREAMS else _ENDS
        if channel not in self._missing:
            await self.write(self._frame_writer.refuse(opened.stream))
            return
        self._missing.remove(channel)
        self._streams[channel] = opened.stream
        await self.write(self._frame_writer.reply(opened.stream))

    async def _next(self) -> SpdyFrame | None:
        while not self._frames:
            received = await self.receive()
            if not received:
                return None
            try:
                self._frames += self._frame_reader.feed(received)
            except SpdyError as error:
                _log.info("event=exec_broken_off reason=%r", str(error))
                return None
        return self._frames.popleft()

    async def take(self) -> tuple[int, bytes] | None:
        """The next channel number and its data, or None if the client has disconnected."""
        while (frame := await self._next()) is not None:
            match frame:
                case StreamData() if frame.stream == self._streams.get(_STDIN):
                    if frame.data and frame.fin:
                        self._frames.appendleft(StreamData(frame.stream, b"", True))
                    return (_STDIN, frame.data) if frame.data or not frame.fin else (_ENDS, bytes((_STDIN,)))
                case StreamData() if frame.stream == self._streams.get(_SIZE):
                    return _SIZE, frame.data
                case RstStream() if frame.stream == self._streams.get(_STDIN):
                    return _ENDS, bytes((_STDIN,))
                case SynStream():
                    await self._open(frame)
                case PingFrame() if frame != _OUR_PING:
                    await self.write(self._frame_writer.ping(frame))
                case GoAway():
                    return None
        return None

    async def put(self, channel: int, data: bytes) -> None:
        """Send data on a channel."""
        if data:
            await self.write(self._frame_writer.data(self._streams[channel], data))

    async def probe(self) -> None:
        """Send a ping, which reveals whether the client has disconnected."""
        await self.write(self._frame_writer.ping(_OUR_PING))

    async def finish(self, result: bytes) -> None:
        """Send the result and close all streams to the client. The client closes the connection after reading the
        result."""
        last = {_RESULT: result, _STDOUT: b"", _STDERR: b""}
        ends = [
            self._frame_writer.data(self._streams[channel], data, fin=True)
            for channel, data in last.items()
            if channel in self._streams
        ]
        await self.write(b"".join(ends))
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_S):
                while await self.receive():
                    pass


def _channels(request: web.Request, start: api_pb2.ExecStart) -> _Socket | _Streams:
    if request.method != "POST" or _PROTOCOLS[-1] not in offered_protocols(request):
        return _Socket()
    wanted = {_RESULT} | {number for number in (_STDIN, _STDOUT, _STDERR) if flag(request, _STREAMS[number])}
    if start.tty:  # a terminal has a single output stream, and a size
        wanted = wanted - {_STDERR} | {_SIZE}
    return _Streams(frozenset(wanted))


class _Client:
    """The channels of one client, and the service call for them."""

    def __init__(self, request: web.Request, start: api_pb2.ExecStart) -> None:
        self._start = start
        self._channels = _channels(request, start)
        self._wanted = {one: flag(request, _STREAMS[one]) for one in (_STDOUT, _STDERR)}
        self._result: dict[str, Any] | None = None
        self._calling: asyncio.Task[dict[str, Any]] | None = None
        self._reading = False

    async def serve(self, call: Call) -> web.StreamResponse:
        channels = self._channels
        self._calling = calling = asyncio.ensure_future(call(self._inputs(), channels, self._write))
        try:
            while not (await asyncio.wait({calling}, timeout=_PING_S))[0]:
                if channels.prepared and not self._reading:
                    # The task that reads from the client notices this too, and cancels the call.
                    with suppress(ConnectionError):
                        await channels.probe()
        finally:
            if calling.cancel():
                await asyncio.wait({calling})
        if calling.cancelled():  # the client has disconnected
            return channels
        # If the command has ended, a call that breaks off changes nothing.
        failure = self._result or calling.result()
        if not channels.prepared:
            return status.respond(failure)
        with suppress(ConnectionError):
            await channels.finish(json.dumps(failure or _NO_EXIT_CODE).encode())
        return channels

    async def _inputs(self) -> AsyncIterator[api_pb2.ExecInput]:
        yield api_pb2.ExecInput(start=self._start)
        while (taken := await self._take()) is not None:
            channel, data = taken
            if channel == _STDIN:
                for begin in range(0, len(data), _PIECE_BYTES):
                    yield api_pb2.ExecInput(stdin=data[begin : begin + _PIECE_BYTES])
            elif channel == _SIZE and (size := _size(data)):
                yield api_pb2.ExecInput(size=size)
            elif channel == _ENDS and data == bytes((_STDIN,)):
                yield api_pb2.ExecInput(eof=True)
        assert self._calling is not None
        self._calling.cancel()

    async def _take(self) -> tuple[int, bytes] | None:
        self._reading = True
        try:
            return await self._channels.take()
        finally:
            self._reading = False

    async def _write(self, output: api_pb2.ExecOutput) -> None:
        try:
            match output.WhichOneof("output"):
                case "started":
                    await self._send(_STDOUT, b"")  # Kubernetes does the same
                case "stdout":
                    await self._send(_STDOUT, output.stdout)
                case "stderr":
                    await self._send(_STDERR, output.stderr)
                # A client that is attached did not start the container, so its exit code is no failure of the request.
                case "exit_code":
                    self._result = _ended(output.exit_code if self._start.command else 0)
        except ConnectionError:
            raise asyncio.CancelledError from None  # the client has disconnected, which ended the call

    async def _send(self, channel: int, data: bytes) -> None:
        if self._wanted[channel]:
            await self._channels.put(channel, data)


def _size(text: bytes) -> api_pb2.TerminalSize | None:
    """Parse a terminal size such as ``{"Width":80,"Height":24}``. Returns None if the text is invalid."""
    try:
        sent = json.loads(text)
        return api_pb2.TerminalSize(width=sent["Width"], height=sent["Height"])
    except ValueError, TypeError, KeyError:
        return None


def _ended(exit_code: int) -> dict[str, Any]:
    """The Status for a command that has ended."""
    if not exit_code:
        return {"metadata": {}, "status": "Success"}
    return {
        "metadata": {},
        "status": "Failure",
        "message": f"command terminated with non-zero exit code: exit status {exit_code}",
        "reason": "NonZeroExitCode",
        "details": {"causes": [{"reason": "ExitCode", "message": str(exit_code)}]},
    }
