"""The gRPC server of the agent. Replicas call it for clients to read logs, run commands, connect to pods and measure
usage. Other nodes copy images from it. With TLS, the same port serves metrics over HTTPS, see ``node.https``."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Final

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.identity import Identity, IdentityKind
from controlplane.base.options import split_address
from controlplane.client.reviews import Reviews
from controlplane.pb.quarterdeck.v1.api_pb2 import (
    ExecInput,
    ForwardInput,
    LogChunk,
    LogsRequest,
    UsageRequest,
    UsageResponse,
)
from controlplane.pb.quarterdeck.v1.node_pb2 import ImageChunk, ImageRequest, VolumeRequest, VolumeResponse
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentServicer, add_AgentServicer_to_server
from controlplane.transport.server import ServerOptions, new_server
from controlplane.transport.server import listen as listen_on
from controlplane.transport.tls import Reloader, caller_of, warn_if_open
from node import logs
from node.exec import ExecServer
from node.forward import Connections
from node.https import HttpsApi
from node.images.store import ImageStore
from node.persistent_volumes import PersistentVolumes
from node.pods import NodePods
from node.runtime.base import ContainerState, Runtime
from node.runtime.cri import logs as cri_logs
from node.usage import UsageMeter

__all__ = ["AgentServer"]

log = logging.getLogger("quarterdeck.audit")

_CHUNK_BYTES: Final = 64 * 1024
#: The interval at which the sizes of the containers' logs are recorded.
_LOOK_S: Final = 1.0
_GRPC_CODES: Final = {code.value[0]: code for code in grpc.StatusCode}

_OPTIONS: Final = ServerOptions(
    recv_bytes_max=4 * 1024 * 1024,
    connections_max=1_024,
    # Replicas send a ping every second while a call is open, even if the call has no data. Do not treat this as abuse.
    keepalive_min_time_ms=0,
    # Detect replicas that have disappeared, because the commands and connections of their clients must end.
    keepalive_time_ms=5_000,
    keepalive_timeout_ms=5_000,
)

_Context = grpc.aio.ServicerContext[Any, Any]


class AgentServer(AgentServicer):
    """Serves ``quarterdeck.v1.Agent`` on one address."""

    def __init__(
        self,
        pods: NodePods,
        runtime: Runtime,
        clock: Clock,
        tls: Reloader | None = None,
        volumes: PersistentVolumes | None = None,
        images: ImageStore | None = None,
        *,
        replicas: Sequence[str] = (),
    ) -> None:
        """
        Args:
            tls: the certificate of this node. If it is set, callers need the certificate of a replica or an
                administrator. To copy images, the certificate of a node is enough.
            volumes: the persistent volumes of this node; None: there are none.
            images: the images that other nodes may copy; None: other nodes cannot copy images.
            replicas: ``host:port`` of the replicas that decide who may read metrics.
        """
        self._images = images
        self._volumes = volumes
        self._tls = tls
        self._pods = pods
        self._runtime = runtime
        self._clock = clock
        self._exec = ExecServer(
            lambda start: self._container_id(start.namespace, start.pod, start.container), runtime, clock
        )
        self._log_times = logs.LogTimes()
        self._connections = Connections(pods)
        self._usage = UsageMeter(pods, runtime, clock)
        self._https: HttpsApi | None = None
        if tls is not None:
            self._https = HttpsApi(tls.identity.name, Reviews(replicas, tls), self._usage, clock)
        self._watching: list[asyncio.Task[None]] = []
        self._server: grpc.aio.Server | None = None
        self.port = 0

    async def start(self, listen: str) -> None:
        """Bind the address and start the server. Raises ConfigError: the address cannot be bound."""
        if self._https is None:
            self._server = new_server(replace(_OPTIONS, front="grpcio"))
        else:
            self._server = new_server(_OPTIONS, http1=await self._https.start())
        add_AgentServicer_to_server(self, self._server)
        try:
            if self._tls is None:
                warn_if_open("agent", split_address(listen)[0])
                self.port = self._server.add_insecure_port(listen)
            else:
                self.port = listen_on(self._server, listen, self._tls, accept_tokens=True)
        except (RuntimeError, ConfigError) as error:
            raise ConfigError(
                f"--listen {listen}: the address cannot be bound; stop what uses the port, or choose another"
            ) from error
        await self._server.start()
        self._watching = [asyncio.create_task(self._usage.run()), asyncio.create_task(self._watch_logs())]

    async def stop(self) -> None:
        """Close the port, and end all streams."""
        for task in self._watching:
            task.cancel()
        await asyncio.gather(*self._watching, return_exceptions=True)
        if self._server is not None:
            await self._server.stop(grace=0.2)
            self._server = None
        if self._https is not None:
            await self._https.stop()

    # The names of these methods are generated. The generated types allow only generators, but grpc also accepts
    # coroutines that write to the context.

    async def Logs(  # type: ignore[override]  # noqa: N802
        self, request: LogsRequest, context: _Context
    ) -> None:
        """Send the log of a container. With ``follow``, continue with new output until the run ends."""

        async def send() -> None:
            container_id = self._container_id(
                request.namespace, request.pod, request.container, previous=request.previous
            )
            if request.timestamps and not self._runtime.status(container_id).log_is_cri:
                raise StatusError(
                    Code.INVALID_ARGUMENT,
                    "timestamps: containers of the process runtime write their logs directly, so the lines have no "
                    "time",
                )
            async for chunk in self._stream(container_id, request):
                await context.write(LogChunk(data=chunk))

        await self._serve("Logs", context, send)

    async def Exec(  # type: ignore[override]  # noqa: N802
        self, request_iterator: AsyncIterator[ExecInput], context: _Context
    ) -> None:
        """Run a command in a container, or attach to the container."""
        await self._serve("Exec", context, lambda: self._exec.serve(request_iterator, context.write))

    async def Forward(  # type: ignore[override]  # noqa: N802
        self, request_iterator: AsyncIterator[ForwardInput], context: _Context
    ) -> None:
        """Forward a connection to a port of a pod."""
        await self._serve("Forward", context, lambda: self._connections.carry(aiter(request_iterator), context.write))

    async def Usage(self, request: UsageRequest, context: _Context) -> UsageResponse:  # noqa: N802
        """Return the resource usage of this node's pods."""

        async def measure() -> UsageResponse:
            return UsageResponse(nodes=[await self._usage.usage(request.node)])

        answer: UsageResponse = await self._serve("Usage", context, measure)
        return answer

    async def MakeVolume(self, request: VolumeRequest, context: _Context) -> VolumeResponse:  # noqa: N802
        """Create the directory of a persistent volume."""
        return await self._change_volumes("MakeVolume", request, context, PersistentVolumes.make)

    async def RemoveVolume(self, request: VolumeRequest, context: _Context) -> VolumeResponse:  # noqa: N802
        """Remove a volume with its data."""
        return await self._change_volumes("RemoveVolume", request, context, PersistentVolumes.remove)

    async def Image(  # type: ignore[override]  # noqa: N802
        self, request: ImageRequest, context: _Context
    ) -> None:
        """Send a blob of an image to another node."""

        async def send() -> None:
            try:
                if self._images is None:
                    raise LookupError("this node has the images of its container runtime")
                async with aclosing(self._images.read(request.name, request.digest, request.offset)) as parts:
                    async for data in parts:
                        await context.write(ImageChunk(data=data))
            except LookupError as error:
                raise StatusError(Code.NOT_FOUND, str(error)) from error

        await self._serve("Image", context, send)

    async def _change_volumes(
        self, method: str, request: VolumeRequest, context: _Context, change: Callable[[PersistentVolumes, str], None]
    ) -> VolumeResponse:
        async def work() -> VolumeResponse:
            if self._volumes is None:
                raise StatusError(Code.UNIMPLEMENTED, "this node has no persistent volumes")
            self._volumes.check_cluster(request.cluster_id)
            change(self._volumes, request.handle)
            return VolumeResponse()

        answer: VolumeResponse = await self._serve(method, context, work)
        return answer

    async def _serve(self, method: str, context: _Context, work: Callable[[], Awaitable[Any]]) -> Any:
        """Run ``work`` if the caller is allowed to call ``method``. A StatusError becomes the status of the call."""
        try:
            if self._tls is not None:
                _check_caller(caller_of(context), method)
            return await work()
        except StatusError as error:
            await context.abort(_GRPC_CODES[int(error.code)], error.message)

    def _container_id(self, namespace: str, pod: str, container: str, *, previous: bool = False) -> str:
        """Return the ID of a container's newest run, or of the run before it if ``previous`` is true.

        If ``container`` is empty, the pod must have only one container.
        """
        name = f"{namespace}/{pod}"
        worker = self._pods.find(namespace, pod)
        if worker is None:
            raise StatusError(Code.NOT_FOUND, f"pod {name} is not on this node")
        names = [c.name for c in (*worker.pod.spec.initContainers, *worker.pod.spec.containers)]
        names += [one.ephemeralContainerCommon.name for one in worker.pod.spec.ephemeralContainers]
        if not container:
            if len(worker.pod.spec.containers) > 1:
                raise StatusError(
                    Code.INVALID_ARGUMENT, f"pod {name} has several containers; choose one of: {', '.join(names)}"
                )
            container = worker.pod.spec.containers[0].name
        if container not in names:
            raise StatusError(
                Code.NOT_FOUND, f"no container {container!r} in pod {name}; there are: {', '.join(names)}"
            )
        container_id = worker.container_id(container, previous=previous)
        if container_id is None:
            why = f'container "{container}" in pod "{pod}" is waiting to start: {worker.waits_for(container)}'
            if previous:
                why = f'previous terminated container "{container}" in pod "{pod}" not found'
            raise StatusError(Code.INVALID_ARGUMENT, why)
        return container_id

    async def _watch_logs(self) -> None:
        while True:
            self._log_times.look(one.log_path for one in self._runtime.list_containers() if one.log_path.name)
            await self._clock.sleep(_LOOK_S)

    async def _stream(self, container_id: str, request: LogsRequest) -> AsyncIterator[bytes]:
        left = request.limit_bytes if request.HasField("limit_bytes") else sys.maxsize
        log_is_cri = self._runtime.status(container_id).log_is_cri
        async with (
            aclosing(self._all(container_id, request)) as chunks,
            aclosing(cri_logs.read(chunks, timestamps=request.timestamps, since_ms=request.since_ms)) as lines,
        ):
            async for chunk in lines if log_is_cri else chunks:
                yield chunk[:left]
                left -= len(chunk)
                if left <= 0:
                    return

    async def _all(self, container_id: str, request: LogsRequest) -> AsyncGenerator[bytes, None]:
        path = self._runtime.status(container_id).log_path
        files = logs.generations(path)
        plan = [(file, 0) for file in files]
        if files and request.HasField("since_ms"):
            plan = self._log_times.since(path, request.since_ms)
        if files and request.HasField("tail_lines"):
            plan = logs.later(plan, logs.tail(files, request.tail_lines))
        offset = 0
        for file, begin in plan:
            if file == path:
                offset = begin
                continue
            async for chunk in logs.follow(file, begin, ended=_yes, clock=self._clock, chunk_bytes=_CHUNK_BYTES):
                yield chunk
        ended = self._has_ended(container_id) if request.follow else _yes
        async for chunk in logs.follow(path, offset, ended=ended, clock=self._clock, chunk_bytes=_CHUNK_BYTES):
            yield chunk

    def _has_ended(self, container_id: str) -> Any:
        def ended() -> bool:
            known = {info.id: info.state for info in self._runtime.list_containers()}
            return known.get(container_id, ContainerState.EXITED) is ContainerState.EXITED

        return ended


def _check_caller(caller: Identity | None, method: str) -> None:
    if method == "Image" and caller is not None and caller.kind is IdentityKind.NODE:
        return
    if caller is None or not (caller.kind is IdentityKind.MEMBER or caller.is_admin):
        log.warning("event=denied caller=%r method=%s", str(caller), method)
        raise StatusError(Code.PERMISSION_DENIED, f"only replicas and administrators may call an agent, not {caller}")


def _yes() -> bool:
    return True
