"""``kubectl port-forward``. One HTTP connection carries all connections of a client to the ports of a pod.

The HTTP connection carries SPDY frames. They are in binary WebSocket messages or, for kubectl before 1.31, directly on
the connection after an upgrade. For each connection to the pod, the client opens two streams with the same request id:
one for data, and one for the error message. Each pair of streams becomes a call of ``Forward`` of the service.

Python clients use a simpler WebSocket protocol. It has one connection to each port in the URL, and channels instead of
streams. The first byte of each message is the channel number.

If a pod does not read, its own connection is delayed first. If too much data waits for pods, the whole connection of
the client is delayed, as in Kubernetes, because kubectl ignores the flow control of SPDY.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from aiohttp import WSMsgType, web

from controlplane.base.clock import run_until_first
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.request_parsing import websocket_protocols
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
from controlplane.rest.upgrade import READ_BYTES, SPDY, Upgraded, offered_protocols

__all__ = ["Connect", "PortForwards"]

_log = logging.getLogger("quarterdeck.rest")

_PROTOCOL: Final = "portforward.k8s.io"
_TUNNELLED: Final = f"SPDY/3.1+{_PROTOCOL}"
_CHANNELS: Final = "v4.channel.k8s.io"

#: Maximum number of clients, of connections for each client, and of bytes for each connection that wait for pods.
_CLIENTS_MAX: Final = 500
_CONNECTIONS_MAX: Final = 500
_WAITING_BYTES_MAX: Final = 2 << 20
#: Further connections of a client wait this long for the end of another, and then get an error message. They wait
#: because kubectl ends all its connections after such a message. As many may wait as may be open.
_PLACE_S: Final = 10.0
#: Maximum number of ports in a URL.
_PORTS_MAX: Final = 32
#: Maximum size of a WebSocket message. Python clients send a megabyte and the channel number.
_MESSAGE_BYTES_MAX: Final = 2 << 20
#: Interval between pings to a client whose data waits. Nothing is read from such a client, so only a failed ping
#: reveals that it has disconnected.
_PING_S: Final = 5.0
#: Pings of a server have even numbers.
_OUR_PING: Final = PingFrame(2)

_Inputs = AsyncIterator[api_pb2.ForwardInput]
_Send = Callable[[bytes], Awaitable[None]]
#: Returns the next bytes from the client, or an empty value if it has disconnected.
_Receive = Callable[[], Awaitable[bytes]]
#: Calls ``Forward`` with these inputs and passes each output to the function. Returns the reason of a failure, or an
#: empty string.
Connect = Callable[[_Inputs, Callable[[api_pb2.ForwardOutput], Awaitable[None]]], Awaitable[str]]


class PortForwards:
    """All port-forward clients of one replica."""

    def __init__(self) -> None:
        self._clients = 0

    async def serve(self, request: web.Request, namespace: str, pod: str, connect: Connect) -> web.StreamResponse:
        """Forward the connections of one client until it disconnects.

        Raises:
            ApiError: the client supports none of the protocols, or there are too many clients.
        """
        if self._clients >= _CLIENTS_MAX:
            text = f"{_CLIENTS_MAX} clients already forward ports through this control-plane replica; use another"
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests")
        self._clients += 1
        try:
            if request.method != "GET":
                receive, send, response = await _upgraded(request)
                await _Client(namespace, pod, connect, send).serve(receive)
                return response
            offered = websocket_protocols(request)
            if _TUNNELLED in offered:
                receive, send, response = await _websocket(request, _TUNNELLED)
                await _Client(namespace, pod, connect, send).serve(receive)
            elif _CHANNELS in offered or not offered:
                ports = _ports(request)
                receive, send, channels = await _websocket(request, _CHANNELS)
                backlog = _Backlog(channels.ping)
                await _serve_channels(receive, send, backlog, namespace, pod, ports, connect)
                return channels
            else:
                raise bad_request(f"port-forward needs a WebSocket of the protocol {_TUNNELLED} or {_CHANNELS}")
            return response
        finally:
            self._clients -= 1


# -- transport ---------------------------------------------------------------------------------------------------------


async def _websocket(request: web.Request, protocol: str) -> tuple[_Receive, _Send, web.WebSocketResponse]:
    if request.headers.get("Upgrade", "").lower() != "websocket":
        raise bad_request("port-forward needs a WebSocket")
    response = web.WebSocketResponse(protocols=[protocol], compress=False, max_msg_size=_MESSAGE_BYTES_MAX)
    await response.prepare(request)

    async def receive() -> bytes:
        while (message := await response.receive()).type is WSMsgType.BINARY:
            if message.data:
                return bytes(message.data)
        return b""

    return receive, _while_it_is_there(response.send_bytes), response


async def _upgraded(request: web.Request) -> tuple[_Receive, _Send, web.StreamResponse]:
    if _PROTOCOL not in offered_protocols(request):
        raise bad_request(f"port-forward needs an upgrade to {SPDY} with the protocol {_PROTOCOL}")
    response = Upgraded(_PROTOCOL)
    await response.prepare(request)
    return response.receive, _while_it_is_there(response.write), response


def _while_it_is_there(send: _Send) -> _Send:
    async def send_or_not(data: bytes) -> None:
        try:
            await send(data)
        except ConnectionError:
            pass  # the client has disconnected, and the task that reads from it ends the rest

    return send_or_not


# -- one connection to a pod -------------------------------------------------------------------------------------------


class _Backlog:
    """The amount of data from one client that waits for pods. ``ping`` sends a ping to the client."""

    def __init__(self, ping: Callable[[], Awaitable[None]]) -> None:
        self._ping = ping
        self._bytes = 0
        self._room = asyncio.Event()

    async def add(self, size: int) -> None:
        """Add waiting data. Returns when the total is below the limit."""
        self._bytes += size
        while self._bytes > _WAITING_BYTES_MAX:
            self._room.clear()
            try:
                async with asyncio.timeout(_PING_S):
                    await self._room.wait()
            except TimeoutError:
                with suppress(ConnectionError):  # the task that noticed the disconnection cancels this one
                    await self._ping()

    def remove(self, size: int) -> None:
        """Subtract data that has been forwarded or dropped."""
        self._bytes -= size
        self._room.set()


class _Connection:
    """The data that a client sends to one port of the pod.

    The agent must not end a call while a message to it is in flight. Otherwise grpc reports an internal error instead
    of the status of the call. So no message follows the first one until the pod is connected, and the agent waits for
    the end of the inputs after the pod has closed the connection.
    """

    def __init__(self, start: api_pb2.ForwardStart, backlog: _Backlog) -> None:
        self._start = start
        self._backlog = backlog
        self._waiting = bytearray()
        self._connected = False
        self._ended = False
        self._news = asyncio.Event()

    async def put(self, data: bytes, *, last: bool = False) -> None:
        """Queue data from the client. Returns when there is room for more."""
        if not self._ended:
            self._waiting += data
            self._ended = last
            self._news.set()
            await self._backlog.add(len(data))

    def hear(self, output: api_pb2.ForwardOutput) -> bytes:
        """The data from the pod in an output, or an empty value if the output has no data."""
        if output.WhichOneof("output") == "connected":
            self._connected = True
            if not output.connected:
                self.end()
            self._news.set()
        return output.data

    def end(self) -> None:
        """Drop the waiting data, because the pod has closed the connection."""
        self._ended = True
        self._backlog.remove(len(self._waiting))
        self._waiting.clear()

    async def inputs(self) -> AsyncIterator[api_pb2.ForwardInput]:
        """The messages to the agent."""
        yield api_pb2.ForwardInput(start=self._start)
        while not (self._connected and self._ended and not self._waiting):
            if not self._connected or not self._waiting:
                self._news.clear()
                await self._news.wait()
                continue
            data = bytes(self._waiting[:READ_BYTES])
            del self._waiting[:READ_BYTES]
            self._backlog.remove(len(data))
            yield api_pb2.ForwardInput(data=data)
        yield api_pb2.ForwardInput(eof=True)


# -- frames ------------------------------------------------------------------------------------------------------------


class _Pair:
    """The two streams of a client for one connection, by kind (``error`` and ``data``), and that connection."""

    def __init__(self, request_id: str, connection: _Connection) -> None:
        self.request_id = request_id
        self.connection = connection
        self.streams: dict[str, int] = {}
        self.task: asyncio.Task[None] | None = None


class _Client:
    """Handle the SPDY frames of one client."""

    def __init__(self, namespace: str, pod: str, connect: Connect, send: _Send) -> None:
        self._namespace = namespace
        self._pod = pod
        self._connect = connect
        self._send = send
        self._frames = FrameWriter()
        self._backlog = _Backlog(self._ping)
        self._pairs: dict[str, _Pair] = {}
        self._by_stream: dict[int, _Pair] = {}
        self._places = asyncio.Semaphore(_CONNECTIONS_MAX)

    async def serve(self, receive: _Receive) -> None:
        """Handle frames until the client disconnects or violates the protocol."""
        reader = FrameReader()
        try:
            while received := await receive():
                for frame in reader.feed(received):
                    if isinstance(frame, GoAway):
                        return
                    await self._take(frame)
        except SpdyError as error:
            _log.info("event=port_forward_broken_off pod=%s/%s reason=%r", self._namespace, self._pod, str(error))
        finally:
            tasks = [pair.task for pair in self._pairs.values() if pair.task is not None]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _take(self, frame: SpdyFrame) -> None:
        match frame:
            case SynStream():
                await self._open(frame)
            case StreamData():
                pair = self._by_stream.get(frame.stream)
                # A client sends no data on its error stream.
                if pair is not None and frame.stream == pair.streams.get("data"):
                    await pair.connection.put(frame.data, last=frame.fin)
            case RstStream():
                pair = self._by_stream.get(frame.stream)
                if pair is not None:
                    if pair.task is not None:
                        pair.task.cancel()
                    await self._close(pair, "")
            case PingFrame() if frame.id != _OUR_PING.id:
                await self._send(self._frames.ping(frame))

    async def _ping(self) -> None:
        await self._send(self._frames.ping(_OUR_PING))

    async def _open(self, opened: SynStream) -> None:
        kind, port = opened.headers.get("streamtype", ""), opened.headers.get("port", "")
        # Clients that send no request id open the error stream first, and the data stream directly after it.
        request_id = opened.headers.get("requestid") or str(opened.stream - (2 if kind == "data" else 0))
        pair = self._pairs.get(request_id)
        if pair is None and len(self._pairs) < 2 * _CONNECTIONS_MAX and port.isascii() and port.isdigit():
            start = api_pb2.ForwardStart(namespace=self._namespace, pod=self._pod, port=int(port[:9]))
            pair = _Pair(request_id, _Connection(start, self._backlog))
        known = opened.stream in self._by_stream
        if pair is None or known or kind not in ("error", "data") or kind in pair.streams:
            await self._send(self._frames.refuse(opened.stream))
            return
        pair.streams[kind] = opened.stream
        self._pairs[request_id] = self._by_stream[opened.stream] = pair
        await self._send(self._frames.reply(opened.stream))
        if kind == "data" and opened.fin:
            await pair.connection.put(b"", last=True)
        if len(pair.streams) == 2:
            pair.task = asyncio.get_running_loop().create_task(self._carry(pair))

    async def _carry(self, pair: _Pair) -> None:
        async def write(output: api_pb2.ForwardOutput) -> None:
            if data := pair.connection.hear(output):
                await self._send(self._frames.data(pair.streams["data"], data))

        try:
            async with asyncio.timeout(_PLACE_S):
                await self._places.acquire()
        except TimeoutError:
            why = f"one port-forward carries at most {_CONNECTIONS_MAX} connections at once; start another for more"
        else:
            try:
                why = await self._connect(pair.connection.inputs(), write)
            finally:
                self._places.release()
        await self._close(pair, why)

    async def _close(self, pair: _Pair, why: str) -> None:
        """Close both streams. kubectl waits for this even after it has reset one of them."""
        del self._pairs[pair.request_id]
        pair.connection.end()
        frames = b""
        for kind, stream in pair.streams.items():
            del self._by_stream[stream]
            frames += self._frames.data(stream, why.encode() if kind == "error" else b"", fin=True)
        await self._send(frames)


# -- channels (WebSocket protocol without frames) ----------------------------------------------------------------------


def _ports(request: web.Request) -> list[int]:
    texts = ",".join(request.query.getall("ports", [])).split(",")
    ports = [int(text) for text in texts if text.isascii() and text.isdigit() and len(text) < 6]
    if len(ports) != len(texts) or len(ports) > _PORTS_MAX or not all(0 < port < 65536 for port in ports):
        raise bad_request(f"ports: Invalid value: 1 to {_PORTS_MAX} port numbers are required, separated by commas")
    return ports


async def _serve_channels(
    receive: _Receive,
    send: _Send,
    backlog: _Backlog,
    namespace: str,
    pod: str,
    ports: Sequence[int],
    connect: Connect,
) -> None:
    """Forward the ports in the URL. Channels 0 and 1 have the data and errors of the first port, 2 and 3 those of the
    second. The server first sends the port number on each channel. It closes the WebSocket when all connections have
    ended."""
    starts = [api_pb2.ForwardStart(namespace=namespace, pod=pod, port=port) for port in ports]
    connections = [_Connection(start, backlog) for start in starts]

    async def carry(number: int) -> None:
        data, error = bytes([2 * number]), bytes([2 * number + 1])

        async def write(output: api_pb2.ForwardOutput) -> None:
            if said := connections[number].hear(output):
                await send(data + said)

        for channel in (data, error):
            await send(channel + ports[number].to_bytes(2, "little"))
        why = await connect(connections[number].inputs(), write)
        connections[number].end()
        if why:
            await send(error + why.encode())

    async def carry_all() -> None:
        await asyncio.gather(*map(carry, range(len(ports))))

    async def take() -> None:
        while message := await receive():
            if message[0] % 2 == 0 and message[0] < 2 * len(ports):
                await connections[message[0] // 2].put(message[1:])

    await run_until_first(carry_all(), take())
