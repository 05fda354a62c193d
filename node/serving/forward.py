"""Forwards connections to ports of this node's pods, for clients that cannot connect to the pods directly.

As in Kubernetes, a connection goes to the pod's localhost. If nothing listens there, it goes to the pod's address. The
machine's localhost is used only for pods with ``hostNetwork``, although other pods may share the machine's network.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from controlplane.base.errors import Code, StatusError
from controlplane.base.low_ports import on_host
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import ForwardInput, ForwardOutput, ForwardStart
from node.kubelet.pod_worker import PodWorker
from node.kubelet.pods import NodePods
from node.runtime.base import ContainerState, Runtime
from node.runtime.pod_sockets import socket_beside

__all__ = ["Connections"]

log = logging.getLogger("quarterdeck.agent")

_CONNECTIONS_MAX: Final = 1_000
#: The number of threads or helpers that enter the networks of pods at the same time.
_ENTERING_MAX: Final = 4
_LOCALHOST: Final = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}
_CONNECT_S: Final = 10.0
#: The time that the client has to stop sending after the pod has closed a connection.
_END_S: Final = 5.0
_CHUNK_BYTES: Final = 64 * 1024

_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Connections:
    """Forwarded connections of one node. Without ``runtime``, the networks of pods are not entered."""

    def __init__(self, pods: NodePods, runtime: Runtime | None = None) -> None:
        self._runtime = runtime
        self._entering = asyncio.Semaphore(_ENTERING_MAX)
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
        worker = self._worker(start)
        if self._open >= _CONNECTIONS_MAX:
            raise StatusError(
                Code.RESOURCE_EXHAUSTED,
                f"this node already has {_CONNECTIONS_MAX} open connections to pods, which is the limit",
            )
        self._open += 1
        try:
            streams = await self._to_localhost(worker.pod, start.port) or await _to_address(worker.ip, start.port)
            await _carry(streams, inputs, write)
        finally:
            self._open -= 1

    def _worker(self, start: ForwardStart) -> PodWorker:
        worker = self._pods.find(start.namespace, start.pod)
        if worker is None:
            raise StatusError(Code.NOT_FOUND, f"pod {start.namespace}/{start.pod} is not on this node")
        if not 0 < start.port < 65536:
            raise StatusError(Code.INVALID_ARGUMENT, f"port {start.port}: must be between 1 and 65535")
        return worker

    async def _to_localhost(self, pod: Pod, port: int) -> _Streams | None:
        for family, host in _LOCALHOST.items():
            try:
                if (sock := await self._socket_in(pod, family)) is not None:
                    return await _connect(sock, host, port)
            except OSError as error:
                log.debug("event=not_on_localhost pod=%s host=%s port=%d why=%r", pod.metadata.name, host, port, error)
        return None

    async def _socket_in(self, pod: Pod, family: int) -> socket.socket | None:
        """Return a socket in a pod's network. None if the pod has no localhost. Raises OSError."""
        if pod.spec.hostNetwork:
            return socket.socket(family)
        async with self._entering:
            for run in self._runtime.list_containers() if self._runtime is not None else ():
                if run.pod_uid == pod.metadata.uid and run.state is ContainerState.RUNNING and run.pid:
                    return await socket_beside(run.pid, family)
        return None


async def _connect(sock: socket.socket, host: str, port: int) -> _Streams:
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.timeout(_CONNECT_S):
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return await asyncio.open_connection(sock=sock)


async def _to_address(ip: str, port: int) -> _Streams:
    try:
        async with asyncio.timeout(_CONNECT_S):
            return await asyncio.open_connection(*on_host(ip, port))
    except OSError as error:  # a TimeoutError is an OSError
        why = os.strerror(error.errno) if error.errno else f"no answer within {_CONNECT_S:g} s"
        raise StatusError(Code.FAILED_PRECONDITION, f"cannot connect to {ip}:{port}: {why}") from error


async def _carry(
    streams: _Streams, inputs: AsyncIterator[ForwardInput], write: Callable[[ForwardOutput], Awaitable[None]]
) -> None:
    reader, writer = streams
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
