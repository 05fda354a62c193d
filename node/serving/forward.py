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
from contextlib import suppress
from typing import Final

from controlplane.base.errors import Code, StatusError
from controlplane.base.host.low_ports import on_host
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
            sock = await self._to_localhost(worker.pod, start.port) or await _to_address(worker.ip, start.port)
            await _carry(sock, inputs, write)
        finally:
            self._open -= 1

    def _worker(self, start: ForwardStart) -> PodWorker:
        worker = self._pods.find(start.namespace, start.pod)
        if worker is None or start.pod_uid not in ("", worker.pod.metadata.uid):
            raise StatusError(Code.NOT_FOUND, f"pod {start.namespace}/{start.pod} is not on this node")
        if worker.observed.stopped and not worker.running:  # another pod may have its address by now
            raise StatusError(Code.FAILED_PRECONDITION, f"pod {start.namespace}/{start.pod} has terminated")
        if not 0 < start.port < 65536:
            raise StatusError(Code.INVALID_ARGUMENT, f"port {start.port}: must be between 1 and 65535")
        return worker

    async def _to_localhost(self, pod: Pod, port: int) -> socket.socket | None:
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


async def _connect(sock: socket.socket, host: str, port: int) -> socket.socket:
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.timeout(_CONNECT_S):
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
    except BaseException:
        sock.close()
        raise
    return sock


async def _to_address(ip: str, port: int) -> socket.socket:
    try:
        return await _connect(socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET), *on_host(ip, port))
    except OSError as error:  # a TimeoutError is an OSError
        why = os.strerror(error.errno) if error.errno else f"no answer within {_CONNECT_S:g} s"
        raise StatusError(Code.FAILED_PRECONDITION, f"cannot connect to {ip}:{port}: {why}") from error


async def _carry(
    sock: socket.socket, inputs: AsyncIterator[ForwardInput], write: Callable[[ForwardOutput], Awaitable[None]]
) -> None:
    """Use the socket without a transport, which would drop the pod's last data if the pod resets the connection."""
    sending = asyncio.get_running_loop().create_task(_send(inputs, sock))
    try:
        await write(ForwardOutput(connected=True))
        while data := await _received(sock):
            await write(ForwardOutput(data=data))
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
        # Wait until the client has stopped sending, because grpc loses the status of a call that ends during a write.
        await write(ForwardOutput(connected=False))
        await asyncio.wait({sending}, timeout=_END_S)
    finally:
        sending.cancel()
        sending.add_done_callback(lambda _: sock.close())  # also if the wait below is cancelled
        await asyncio.wait({sending})


async def _send(inputs: AsyncIterator[ForwardInput], sock: socket.socket) -> None:
    async for one in inputs:
        with suppress(OSError):  # the pod has closed the connection, but the client does not know yet
            if one.eof:
                sock.shutdown(socket.SHUT_WR)
            else:
                await asyncio.get_running_loop().sock_sendall(sock, one.data)


async def _received(sock: socket.socket) -> bytes:
    try:
        return await asyncio.get_running_loop().sock_recv(sock, _CHUNK_BYTES)
    except OSError:
        return b""  # a reset by the pod also ends the connection
