"""A container runtime that runs nothing: it serves the CRI's two services on a Unix socket and records the requests."""

from __future__ import annotations

import asyncio
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import grpc

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.cri.v1.runtime_pb2_grpc import (
    ImageServiceServicer,
    RuntimeServiceServicer,
    add_ImageServiceServicer_to_server,
    add_RuntimeServiceServicer_to_server,
)

__all__ = ["FakeCri"]

_MS = 1_000_000


class FakeCri(RuntimeServiceServicer, ImageServiceServicer):
    """A fake of a CRI runtime, such as containerd.

    Attributes:
        images: the images by the names that pods use.
        pull_errors: maps images to the errors of their pulls; other pulls succeed.
        info: the additional fields of a verbose status.
        refuse: maps methods to the error of their next call.
        broken: containers whose status cannot be read, and sandboxes that cannot be stopped.
        hung: sandboxes whose stop never ends.
        starting, pulling: while the event is cleared, no container start and no image pull completes.
        abandoned: containers whose client gave up on the call that starts them.
        calls: names and requests of all calls, in order.
    """

    def __init__(self, socket: Path) -> None:
        self.address = f"unix://{socket}"
        self.images: dict[str, cri.Image] = {}
        self.pull_errors: dict[str, str] = {}
        self.refuse: dict[str, tuple[grpc.StatusCode, str]] = {}
        self.broken: set[str] = set()
        self.hung: set[str] = set()
        self.starting = asyncio.Event()
        self.starting.set()
        self.pulling = asyncio.Event()
        self.pulling.set()
        self.abandoned: set[str] = set()
        self.calls: list[tuple[str, Any]] = []
        #: The file in which the plugin host-local keeps the last address that it has assigned.
        self.cursor: Path | None = None
        self.sandboxes: dict[str, cri.PodSandboxStatus] = {}
        self.containers: dict[str, cri.ContainerStatus] = {}
        self.configs: dict[str, cri.ContainerConfig] = {}
        self.start_error = ""
        self.features: dict[str, Any] = {}
        self.info: dict[str, str] = {}
        self.exec_result = cri.ExecSyncResponse()
        self._server: grpc.aio.Server | None = None

    async def start(self) -> None:
        self._server = grpc.aio.server()
        add_RuntimeServiceServicer_to_server(self, self._server)
        add_ImageServiceServicer_to_server(self, self._server)
        self._server.add_insecure_port(self.address)
        await self._server.start()

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop(grace=None)
            self._server = None

    def names(self) -> list[str]:
        return [name for name, _ in self.calls]

    def end(self, container_id: str, exit_code: int, reason: str = "") -> None:
        """A container ends by itself."""
        status = self.containers[container_id]
        status.state, status.exit_code, status.reason = cri.CONTAINER_EXITED, exit_code, reason
        status.finished_at = status.started_at + 1000 * _MS

    async def _asked(self, name: str, request: Any, context: Any) -> None:
        self.calls.append((name, request))
        if name in self.refuse:
            await context.abort(*self.refuse.pop(name))

    async def _container(self, container_id: str, context: Any) -> cri.ContainerStatus:
        if container_id in self.broken:
            await context.abort(grpc.StatusCode.UNKNOWN, f"{container_id} is damaged")
        if container_id not in self.containers:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"container {container_id!r} not found")
        return self.containers[container_id]

    # -- the runtime ---------------------------------------------------------------------------------------------

    async def Version(self, request: Any, context: Any) -> cri.VersionResponse:
        await self._asked("Version", request, context)
        return cri.VersionResponse(runtime_name="fake", runtime_version="7")

    async def RuntimeConfig(self, request: Any, context: Any) -> Any:
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "containerd before 2.0 lacks this method")

    async def Status(self, request: Any, context: Any) -> cri.StatusResponse:
        return cri.StatusResponse(info=self.info, **self.features)

    async def RunPodSandbox(self, request: Any, context: Any) -> cri.RunPodSandboxResponse:
        await self._asked("RunPodSandbox", request, context)
        meta = request.config.metadata
        sandbox_id = f"sandbox-{meta.uid}-{meta.attempt}"
        ip = "" if request.config.linux.security_context.namespace_options.network == cri.NODE else "10.88.0.5"
        if ip and self.cursor is not None:
            ip = str(ip_address(self.cursor.read_text()) + 1)
            self.cursor.write_text(ip)
        self.sandboxes[sandbox_id] = cri.PodSandboxStatus(
            id=sandbox_id,
            metadata=meta,
            labels=request.config.labels,
            network=cri.PodSandboxNetworkStatus(ip=ip),
        )
        return cri.RunPodSandboxResponse(pod_sandbox_id=sandbox_id)

    async def PodSandboxStatus(self, request: Any, context: Any) -> cri.PodSandboxStatusResponse:
        if request.pod_sandbox_id not in self.sandboxes:
            await context.abort(grpc.StatusCode.NOT_FOUND, "no such sandbox")
        return cri.PodSandboxStatusResponse(status=self.sandboxes[request.pod_sandbox_id])

    async def ListPodSandbox(self, request: Any, context: Any) -> cri.ListPodSandboxResponse:
        await self._asked("ListPodSandbox", request, context)
        wanted = dict(request.filter.label_selector).items()
        return cri.ListPodSandboxResponse(
            items=[
                cri.PodSandbox(id=one.id, metadata=one.metadata, state=one.state, labels=one.labels)
                for one in self.sandboxes.values()
                if wanted <= dict(one.labels).items()
            ]
        )

    async def StopPodSandbox(self, request: Any, context: Any) -> cri.StopPodSandboxResponse:
        await self._asked("StopPodSandbox", request, context)
        if request.pod_sandbox_id in self.hung:
            await asyncio.Event().wait()
        if request.pod_sandbox_id in self.broken:
            await context.abort(grpc.StatusCode.UNKNOWN, f"{request.pod_sandbox_id} is damaged")
        return cri.StopPodSandboxResponse()

    async def RemovePodSandbox(self, request: Any, context: Any) -> cri.RemovePodSandboxResponse:
        await self._asked("RemovePodSandbox", request, context)
        self.sandboxes.pop(request.pod_sandbox_id, None)
        self.containers = {
            key: one for key, one in self.containers.items() if not key.startswith(f"{request.pod_sandbox_id}.")
        }
        return cri.RemovePodSandboxResponse()

    async def CreateContainer(self, request: Any, context: Any) -> cri.CreateContainerResponse:
        await self._asked("CreateContainer", request, context)
        config = request.config
        container_id = f"{request.pod_sandbox_id}.{config.metadata.name}-{config.metadata.attempt}"
        if container_id in self.containers:
            await context.abort(grpc.StatusCode.UNKNOWN, f"name {container_id!r} is reserved")
        self.configs[container_id] = config
        self.containers[container_id] = cri.ContainerStatus(
            id=container_id,
            metadata=config.metadata,
            created_at=1_700_000_000_000 * _MS,
            image=config.image,
            image_ref=config.image.image,
            labels=config.labels,
            mounts=config.mounts,
            annotations=config.annotations,
            log_path=f"{request.sandbox_config.log_directory}/{config.log_path}",
        )
        return cri.CreateContainerResponse(container_id=container_id)

    async def StartContainer(self, request: Any, context: Any) -> cri.StartContainerResponse:
        await self._asked("StartContainer", request, context)
        status = await self._container(request.container_id, context)
        try:
            await self.starting.wait()
        except asyncio.CancelledError:
            self.abandoned.add(request.container_id)
            raise
        if self.start_error:
            status.state, status.exit_code = cri.CONTAINER_EXITED, 128
            await context.abort(grpc.StatusCode.UNKNOWN, self.start_error)
        status.state, status.started_at = cri.CONTAINER_RUNNING, status.created_at + _MS
        return cri.StartContainerResponse()

    async def StopContainer(self, request: Any, context: Any) -> cri.StopContainerResponse:
        await self._asked("StopContainer", request, context)
        status = await self._container(request.container_id, context)
        if status.state not in (cri.CONTAINER_CREATED, cri.CONTAINER_EXITED):
            self.end(request.container_id, 143 if request.timeout else 137)
        return cri.StopContainerResponse()

    async def RemoveContainer(self, request: Any, context: Any) -> cri.RemoveContainerResponse:
        await self._asked("RemoveContainer", request, context)
        self.containers.pop(request.container_id, None)
        return cri.RemoveContainerResponse()

    async def ListContainers(self, request: Any, context: Any) -> cri.ListContainersResponse:
        await self._asked("ListContainers", request, context)
        wanted = dict(request.filter.label_selector).items()
        return cri.ListContainersResponse(
            containers=[
                cri.Container(
                    id=one.id, metadata=one.metadata, state=one.state, labels=one.labels, image_ref=one.image_ref
                )
                for one in self.containers.values()
                if wanted <= dict(one.labels).items()
            ]
        )

    async def ContainerStatus(self, request: Any, context: Any) -> cri.ContainerStatusResponse:
        status = await self._container(request.container_id, context)
        return cri.ContainerStatusResponse(status=status, info={"info": '{"pid": 4242}'})

    async def UpdateContainerResources(self, request: Any, context: Any) -> cri.UpdateContainerResourcesResponse:
        await self._asked("UpdateContainerResources", request, context)
        return cri.UpdateContainerResourcesResponse()

    async def ReopenContainerLog(self, request: Any, context: Any) -> cri.ReopenContainerLogResponse:
        await self._asked("ReopenContainerLog", request, context)
        with open(self.containers[request.container_id].log_path, "a"):  # noqa: ASYNC230 - a file of the test's own
            pass
        return cri.ReopenContainerLogResponse()

    async def ExecSync(self, request: Any, context: Any) -> cri.ExecSyncResponse:
        await self._asked("ExecSync", request, context)
        return self.exec_result

    # -- images --------------------------------------------------------------------------------------------------

    async def ImageStatus(self, request: Any, context: Any) -> cri.ImageStatusResponse:
        await self._asked("ImageStatus", request, context)
        image = self.images.get(request.image.image)
        return cri.ImageStatusResponse(image=image) if image is not None else cri.ImageStatusResponse()

    async def PullImage(self, request: Any, context: Any) -> cri.PullImageResponse:
        await self._asked("PullImage", request, context)
        await self.pulling.wait()
        name = request.image.image
        if name in self.pull_errors:
            await context.abort(grpc.StatusCode.UNKNOWN, self.pull_errors[name])
        self.images[name] = cri.Image(id=f"sha256:{name}", repo_tags=[name])
        return cri.PullImageResponse(image_ref=f"sha256:{name}")

    async def ListImages(self, request: Any, context: Any) -> cri.ListImagesResponse:
        return cri.ListImagesResponse(images=self.images.values())

    async def RemoveImage(self, request: Any, context: Any) -> cri.RemoveImageResponse:
        await self._asked("RemoveImage", request, context)
        self.images = {name: one for name, one in self.images.items() if one.id != request.image.image}
        return cri.RemoveImageResponse()

    async def ImageFsInfo(self, request: Any, context: Any) -> cri.ImageFsInfoResponse:
        disk = cri.FilesystemUsage(fs_id=cri.FilesystemIdentifier(mountpoint="/"))
        return cri.ImageFsInfoResponse(image_filesystems=[disk])
