"""The gRPC server of the agent. Replicas call it for clients to read logs, run commands, connect to pods and measure
usage. Other nodes copy images from it. With TLS, the same port serves metrics over HTTPS, see
``node.serving.https``."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.processes.options import split_address
from controlplane.base.security.identity import Identity, IdentityKind
from controlplane.client.reviews import Reviews
from controlplane.network.own_user import is_from_own_user
from controlplane.pb.quarterdeck.v1.api_pb2 import (
    ExecInput,
    ForwardInput,
    LogChunk,
    LogsRequest,
    UsageRequest,
    UsageResponse,
)
from controlplane.pb.quarterdeck.v1.backup_pb2 import RepositoryAnswer, VolumeJobsRequest, VolumeJobsResponse
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    IdentifyRequest,
    IdentifyResponse,
    ImageChunk,
    ImageRequest,
    VolumeRequest,
    VolumeResponse,
)
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentServicer, add_AgentServicer_to_server
from controlplane.transport.server import ServerOptions, new_server
from controlplane.transport.server import listen as listen_on
from controlplane.transport.tls import Reloader, caller_of, warn_if_open
from node.backup.jobs import VolumeJobs
from node.images.store import ImageStore
from node.kubelet.pods import NodePods
from node.kubelet.usage import UsageMeter
from node.runtime import logs
from node.runtime.base import ContainerState, Runtime
from node.runtime.cri import logs as cri_logs
from node.serving.exec import ExecServer
from node.serving.forward import Connections
from node.serving.https import HttpsApi
from node.serving.pod_paths import pod_routes
from node.serving.usage_paths import UsagePaths
from node.storage.persistent_volumes import PersistentVolumes

__all__ = ["AgentServer"]

log = logging.getLogger("quarterdeck.audit")

#: What a kubelet says instead of the reason why a container waits.
_WAITING: Final = {"ErrImagePull": "image can't be pulled", "ImagePullBackOff": "trying and failing to pull image"}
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
        volume_jobs: VolumeJobs | None = None,
        usage: UsageMeter | None = None,
        usage_paths: UsagePaths | None = None,
        more_metrics: Callable[[], Awaitable[bytes]] | None = None,
        pod_logs: Path | None = None,
        only_own_user: bool = False,
    ) -> None:
        """
        Args:
            tls: the certificate of this node. If it is set, callers need the certificate of a replica or an
                administrator. To copy images, the certificate of a node is enough; see ``images.peers``.
            volumes: the persistent volumes of this node; None: there are none.
            images: the images that other nodes may copy; None: other nodes cannot copy images.
            replicas: ``host:port`` of the replicas that decide who may read metrics.
            volume_jobs: the backups and restores of this node; None: there are none.
            usage: measures containers. The server runs it. None: the server creates one.
            usage_paths, more_metrics: see :class:`HttpsApi`.
            pod_logs: see :func:`pod_routes`.
            only_own_user: without ``tls``, refuse the connections of other users.
        """
        self._only_own_user = only_own_user
        self._volume_jobs = volume_jobs
        self._images = images
        self._volumes = volumes
        self._tls = tls
        self._pods = pods
        self._runtime = runtime
        self._clock = clock
        self._exec = ExecServer(
            lambda start: self._container_id(start.namespace, start.pod, start.container, uid=start.pod_uid),
            runtime,
            clock,
        )
        self._connections = Connections(pods, runtime)
        self._usage = usage or UsageMeter(pods, runtime, clock)
        self._https: HttpsApi | None = None
        if tls is not None:
            self._https = HttpsApi(
                tls.identity.name, Reviews(replicas, tls), usage_paths, clock, more_metrics, pod_routes(pods, pod_logs)
            )
        self._watching: list[asyncio.Task[None]] = []
        self._server: grpc.aio.Server | None = None
        self._kubelet_server: grpc.aio.Server | None = None
        self.port = 0
        #: The answer of ``Identify``, which the agent fills in.
        self.identity = IdentifyResponse()

    async def start(self, listen: str) -> None:
        """Bind the address and start the server. Raises ConfigError: the address cannot be bound."""
        if self._https is not None:
            http = await self._https.start()
            self._server, self._kubelet_server = new_server(_OPTIONS, http1=http), new_server(_OPTIONS, http1=http)
        elif self._only_own_user:
            self._server = new_server(replace(_OPTIONS, admits=is_from_own_user))
        else:
            self._server = new_server(replace(_OPTIONS, front="grpcio"))
        add_AgentServicer_to_server(self, self._server)
        try:
            if self._tls is None:
                warn_if_open("agent", split_address(listen)[0])
                self.port = self._server.add_insecure_port(listen)
            else:
                self.port = listen_on(self._server, listen, self._tls, accept_tokens=True)
        except (RuntimeError, ConfigError) as error:
            raise ConfigError(
                f"--listen {listen}: the address cannot be bound; "
                "stop the program that uses the port, or choose another port"
            ) from error
        await self._server.start()
        self._watching = [asyncio.create_task(self._usage.run())]

    async def open_kubelet_port(self, listen: str) -> None:
        """Serve the HTTPS paths at a second address, without gRPC. A busy port is not tried again, because that would
        take it from a kubelet that restarts."""
        if listen and self._kubelet_server is not None:
            try:
                listen_on(self._kubelet_server, listen, self._tls, accept_tokens=True)
                await self._kubelet_server.start()
            except ConfigError:
                log.warning("event=kubelet_port_busy address=%s: free the port and restart the agent", listen)

    async def stop(self) -> None:
        """Close the ports, and end all streams."""
        for task in self._watching:
            task.cancel()
        await asyncio.gather(*self._watching, return_exceptions=True)
        await asyncio.gather(*(one.stop(grace=0.2) for one in (self._server, self._kubelet_server) if one is not None))
        self._server = self._kubelet_server = None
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
            left = request.limit_bytes if request.HasField("limit_bytes") else sys.maxsize
            async with aclosing(self._output(container_id, request)) as chunks:
                async for chunk in chunks:
                    await context.write(LogChunk(data=chunk[:left]))
                    left -= len(chunk)
                    if left <= 0:
                        return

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
            return UsageResponse(nodes=[await self._usage.usage(request.node, request.window_ms / 1000)])

        answer: UsageResponse = await self._serve("Usage", context, measure)
        return answer

    async def Identify(self, _request: IdentifyRequest, context: _Context) -> IdentifyResponse:  # noqa: N802
        """Return which agent this is."""

        async def identity() -> IdentifyResponse:
            return self.identity

        answer: IdentifyResponse = await self._serve("Identify", context, identity)
        return answer

    async def MakeVolume(self, request: VolumeRequest, context: _Context) -> VolumeResponse:  # noqa: N802
        """Create the directory of a persistent volume."""
        return await self._change_volumes("MakeVolume", request, context, PersistentVolumes.make)

    async def RemoveVolume(self, request: VolumeRequest, context: _Context) -> VolumeResponse:  # noqa: N802
        """Remove a volume with its data."""
        return await self._change_volumes("RemoveVolume", request, context, PersistentVolumes.remove)

    async def RunVolumeJobs(self, request: VolumeJobsRequest, context: _Context) -> VolumeJobsResponse:  # noqa: N802
        """Back up and restore volumes."""

        async def work() -> VolumeJobsResponse:
            if self._volume_jobs is None:
                raise StatusError(Code.UNIMPLEMENTED, "this node makes no backups")
            return await self._volume_jobs.answer(request)

        answer: VolumeJobsResponse = await self._serve("RunVolumeJobs", context, work)
        return answer

    async def RelayRepository(  # type: ignore[override]  # noqa: N802
        self, request_iterator: AsyncIterator[RepositoryAnswer], context: _Context
    ) -> None:
        """Hand one request of restic to the backup gateway."""

        async def relay() -> None:
            if self._volume_jobs is None:
                raise StatusError(Code.UNIMPLEMENTED, "this node makes no backups")
            await self._volume_jobs.relay(aiter(request_iterator), context.write)

        await self._serve("RelayRepository", context, relay)

    async def Image(  # type: ignore[override]  # noqa: N802
        self, request: ImageRequest, context: _Context
    ) -> None:
        """Send a blob of an image to another node."""

        async def send() -> None:
            try:
                if self._images is None:
                    raise LookupError("the container runtime manages the images of this node")
                caller = caller_of(context) if self._tls is not None else None
                blob = self._images.read(request.name, request.digest, request.offset, caller.name if caller else "")
                async with aclosing(blob) as parts:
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

    def _container_id(self, namespace: str, pod: str, container: str, *, previous: bool = False, uid: str = "") -> str:
        """Return the ID of a container's newest run, or of the run before it if ``previous`` is true.

        If ``container`` is empty, the pod must have only one container. If ``uid`` is set, it must have that UID.
        """
        name = f"{namespace}/{pod}"
        worker = self._pods.find(namespace, pod)
        if worker is None or uid not in ("", worker.pod.metadata.uid):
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
            reason = worker.waits_for(container)
            why = f'container "{container}" in pod "{pod}" is waiting to start: {_WAITING.get(reason, reason)}'
            if previous:
                why = f'previous terminated container "{container}" in pod "{pod}" not found'
            raise StatusError(Code.INVALID_ARGUMENT, why)
        return container_id

    async def _output(self, container_id: str, request: LogsRequest) -> AsyncGenerator[bytes]:
        def ended() -> bool:
            running = (one.id for one in self._runtime.list_containers() if one.state is not ContainerState.EXITED)
            return not request.follow or container_id not in running

        info, clock = self._runtime.status(container_id), self._clock
        tail_lines = request.tail_lines if request.HasField("tail_lines") else None
        if info.log_is_cri:
            source = cri_logs.follow(info.log_path, tail_lines, ended=ended, clock=clock)
            output = cri_logs.read(source, timestamps=request.timestamps, since_ms=request.since_ms)
        else:
            source = output = logs.read(
                info.log_path,
                ended=ended,
                clock=clock,
                tail_lines=tail_lines,
                since_ms=request.since_ms or None,
                timestamps=request.timestamps,
            )
        # The container may write more lines after the start of the tail was found.
        limited = output if request.follow or tail_lines is None else logs.head(output, tail_lines)
        async with aclosing(source), aclosing(output), aclosing(limited):
            async for chunk in limited:
                yield chunk


def _check_caller(caller: Identity | None, method: str) -> None:
    if method == "Image" and caller is not None and caller.kind is IdentityKind.NODE:
        return
    if caller is None or not (caller.kind is IdentityKind.MEMBER or caller.is_admin):
        log.warning("event=denied caller=%r method=%s", str(caller), method)
        raise StatusError(Code.PERMISSION_DENIED, f"only replicas and administrators may call an agent, not {caller}")
