"""Calls from replicas to node agents. Any replica can call any agent on behalf of a client.

There is one channel for each agent address, opened at the first call, and again after the replica's certificate was
renewed. The address comes from the Node object, where the agent writes it: the InternalIP, and
``status.daemonEndpoints.kubeletEndpoint``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, Final, cast

import grpc

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, NotFoundError, UnavailableError, bad_request
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentStub
from controlplane.transport.channel import ChannelOptions, Credentials, credentials_now, new_channel

__all__ = ["Agents", "agent_address"]

_log = logging.getLogger("quarterdeck.api")

#: An unanswered ping reveals a paused agent. A timeout between messages could not, because a followed log may be silent
#: forever. With TLS, the agent's event loop answers pings and handshakes, so the timeouts allow for a busy machine.
_OPTIONS: Final = ChannelOptions(
    keepalive_time_ms=1_000, keepalive_timeout_ms=5_000, connect_ms=5_000, reconnect_initial_ms=50, reconnect_max_ms=500
)
#: Maximum number of channels. Beyond it, the least recently used channels without open calls are closed.
_CHANNELS_MAX: Final = 256


def agent_address(node: Node) -> str:
    """The ``host:port`` of a node's agent. Empty if the Node object lacks it."""
    addresses = {address.type: address.address for address in node.status.addresses}
    host = addresses.get("InternalIP") or addresses.get("Hostname", "")
    port = node.status.daemonEndpoints.kubeletEndpoint.Port
    return f"{host}:{port}" if host and port else ""


@dataclass(slots=True)
class _Line:
    """A channel, and the number of its open calls."""

    channel: grpc.aio.Channel
    calls: int = 0


class Agents:
    """Calls agents on their gRPC ports; implements ``api.nodes.running.AgentCalls``.

    ``credentials`` is the certificate of this replica. With it, an agent must present the certificate of the requested
    node, whatever address the Node object contains.
    """

    def __init__(self, credentials: Credentials | None = None) -> None:
        self._credentials = credentials
        self._lines: dict[tuple[str, str, grpc.ChannelCredentials | None], _Line] = {}

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        """Call a method with a single answer. Raises the same errors as :meth:`stream`."""
        async with self._stub(node) as stub:
            with _errors(node):
                return await getattr(stub, method)(request, timeout=timeout_s)

    async def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call a method and yield its answers. ``request`` is a message, or an async iterator of messages for a
        bidirectional method.

        Raises:
            NotFoundError: the agent does not have the requested object.
            UnavailableError: the agent cannot be reached.
            ApiError: the agent refuses the request.
        """
        both = hasattr(request, "__aiter__")
        async with self._stub(node) as stub:
            call = getattr(stub, method)() if both else getattr(stub, method)(request)
            # gRPC could read the iterator itself, but its reader keeps running after the agent has ended the call.
            sending = asyncio.get_running_loop().create_task(_send(call, request)) if both else None
            try:
                with _errors(node):
                    async for answer in call:
                        yield answer
            finally:
                call.cancel()
                if sending is not None:
                    sending.cancel()
                    await asyncio.wait({sending})

    @asynccontextmanager
    async def _stub(self, node: Node) -> AsyncIterator[Any]:
        address, name = agent_address(node), node.metadata.name
        if not address:
            raise UnavailableError(Code.UNAVAILABLE, f"node {name} has not reported the address of its agent")
        # A channel keeps its first certificate, and agents refuse that once it has expired or was revoked.
        credentials = credentials_now(self._credentials)
        line = self._lines.pop((address, name, credentials), None)
        unused = []
        if line is None:
            idle = [key for key, other in self._lines.items() if not other.calls]
            unused = [self._lines.pop(key) for key in idle[: max(0, len(self._lines) + 1 - _CHANNELS_MAX)]]
            line = _Line(new_channel(address, _OPTIONS, credentials=credentials, server_name=name))
        self._lines[address, name, credentials] = line  # moves the channel to the end, as the most recently used one
        line.calls += 1
        try:
            for other in unused:
                await other.channel.close()
            yield cast(Any, AgentStub(line.channel))
        finally:
            line.calls -= 1

    async def close(self) -> None:
        """Close all connections."""
        lines, self._lines = self._lines, {}
        for line in lines.values():
            await line.channel.close()


async def _send(call: Any, messages: AsyncIterator[Any]) -> None:
    """Send the messages as fast as the agent receives them.

    If the agent has ended the call, ``call.write`` replaces the status with INTERNAL, and unread answers are lost.
    That is why this function writes one level below it, as long as grpcio has that level.
    """
    send = getattr(getattr(call, "_cython_call", None), "send_serialized_message", None)
    try:
        await call.wait_for_connection()
        async for message in messages:
            await (send(message.SerializeToString()) if send else call.write(message))
        await call.done_writing()
    except grpc.aio.AioRpcError, grpc.aio.InternalError, asyncio.InvalidStateError:
        pass  # the call has ended; the reader of its answers gets the reason
    except Exception as error:  # noqa: BLE001 - whatever the client sent, its call ends
        _log.info("event=call_broken_off reason=%r", error)
        call.cancel()


@contextmanager
def _errors(node: Node) -> Iterator[None]:
    """Translate the agent's gRPC errors into errors of the resource API."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise _translated(error, node.metadata.name) from error


def _translated(error: grpc.aio.AioRpcError, node: str) -> ApiError:
    details = error.details() or ""
    match error.code():
        case grpc.StatusCode.NOT_FOUND:
            return NotFoundError(
                Code.NOT_FOUND, details or f"node {node} has no such pod, container or file", reason="NotFound"
            )
        case grpc.StatusCode.INVALID_ARGUMENT:
            return bad_request(details)
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.DEADLINE_EXCEEDED | grpc.StatusCode.CANCELLED:
            text = f"the agent of node {node} does not answer: {details}"
            return UnavailableError(Code.UNAVAILABLE, text, reason="Unavailable")
    return ApiError(Code(error.code().value[0]), f"agent of node {node}: {details}")
