"""Forwards connections to ports of this node's pods, for clients that cannot connect to the pods directly."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from controlplane.base.errors import Code, StatusError
from controlplane.base.low_ports import on_host
from controlplane.pb.quarterdeck.v1.api_pb2 import ForwardInput, ForwardOutput, ForwardStart
from node.kubelet.pods import NodePods

__all__ = ["Connections"]

_CONNECTIONS_MAX: Final = 1_000
_CONNECT_S: Final = 10.0
#: The time that the client has to stop sending after the pod has closed a connection.
_END_S: Final = 5.0
_CHUNK_BYTES: Final = 64 * 1024


class Connections:
    """Forwarded connections of one node."""

    def __init__(self, pods: NodePods) -> None:
        self._pods = pods
        self._open = 0

    async def carry(
        self, inputs: AsyncIterator[ForwardInput], write: Callable[[ForwardOutput], Awaitable[None]]
    ) -> None:
        """Connect to the pod that the first input names, and forward data in both directions until the pod closes the
        connection.

        Raises:
            StatusError: the pod is not on this node or refuses the connection, or the node has too many connections.
        """
        start = (await anext(inputs, ForwardInput())).start
        ip = self._address(start)
        if self._open >= _CONNECTIONS_MAX:
            raise StatusError(
                Code.RESOURCE_EXHAUSTED,
                f"this node already has {_CONNECTIONS_MAX} open connections to pods, which is the limit",
            )
        self._open += 1
        try:
            await _carry(ip, start.port, inputs, write)
        finally:
            self._open -= 1

    def _address(self, start: ForwardStart) -> str:
        worker = self._pods.find(start.namespace, start.pod)
        if worker is None:
            raise StatusError(Code.NOT_FOUND, f"pod {start.namespace}/{start.pod} is not on this node")
        if not 0 < start.port < 65536:
            raise StatusError(Code.INVALID_ARGUMENT, f"port {start.port}: must be between 1 and 65535")
        return worker.ip


async def _carry(
    ip: str, port: int, inputs: AsyncIterator[ForwardInput], write: Callable[[ForwardOutput], Awaitable[None]]
) -> None:
    try:
        async with asyncio.timeout(_CONNECT_S):
            reader, writer = await asyncio.open_connection(*on_host(ip, port))
    except OSError as error:  # a TimeoutError is an OSError
        why = os.strerror(error.errno) if error.errno else f"no answer within {_CONNECT_S:g} s"
        raise StatusError(Code.FAILED_PRECONDITION, f"cannot connect to {ip}:{port}: {why}") from error
    sending = asyncio.get_running_loop().create_task(_send(inputs, writer))
    try:
        await write(ForwardOutput(connected=True))
        while data := await _received(reader):
            await write(ForwardOutput(data=data))
        writer.close()
        # Wait until the client has stopped sending, because grpc loses the status of a call that ends during a write.
        await write(ForwardOutput(connected=False))
        await asyncio.wait({sending}, timeout=_END_S)
    finally:
        sending.cancel()
        await asyncio.wait({sending})
        writer.close()


async def _send(inputs: AsyncIterator[ForwardInput], writer: asyncio.StreamWriter) -> None:
    async for one in inputs:
        if writer.is_closing():
            continue  # the pod has closed the connection, but the client does not know yet
        try:
            if one.eof:
                writer.write_eof()
            else:
                writer.write(one.data)
                await writer.drain()
        except OSError:
            pass  # the pod has reset the connection; _received still reads its last data


async def _received(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.read(_CHUNK_BYTES)
    except OSError:
        return b""  # a reset by the pod also ends the connection
