"""Controls a container runtime through the CRI. The docstring of the package describes the other modules.

All pods and containers of an agent have its state directory as a label. So two agents can share a container runtime,
and the pods of a kubelet are not affected. Containers outlive the agent. The next agent with the same state directory
adopts them with their exit codes, which the runtime stores.

The agent lists all containers every second to notice when one has ended, as a kubelet does. While the runtime itself is
down, its containers keep running, and the agent repeats its calls until the runtime answers.

A call that changes a pod always runs to its end, even if the pod is deleted meanwhile. If the client cancels a call,
containerd may keep a task that it can neither run nor remove.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import shutil
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeVar

import grpc
import psutil

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.kube.protections import Protection
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout, read_json, write_json
from node.rules.resize import ContainerSize
from node.runtime import logs, memory, procs
from node.runtime.base import (
    NO_SANDBOX,
    Command,
    ContainerConfig,
    ContainerInfo,
    ContainerRuntimeError,
    ContainerState,
    CreateError,
    ExecResult,
    ExecTimeoutError,
    ImageError,
    Mount,
    RuntimeFeatures,
    SandboxConfig,
)
from node.runtime.cri import logs as cri_logs
from node.runtime.cri.addresses import AddressCursor
from node.runtime.cri.client import CriClient, CriError
from node.runtime.cri.health import ANSWER_S, RuntimeHealth
from node.runtime.cri.image_volumes import ImageMounts, has_image_volumes
from node.runtime.cri.images import Images, policy_of
from node.runtime.cri.leftovers import kill_leftovers
from node.runtime.cri.messages import (
    BOOT_ANNOTATION,
    GRACE_ANNOTATION,
    IMAGE_ANNOTATION,
    LAST_LINES_ANNOTATION,
    TERMINAL_ANNOTATION,
    VOLUME_IMAGES_ANNOTATION,
    check_user,
    container_config,
    group_settings,
    has_app_armor,
    sandbox_config,
)
from node.runtime.cri.parts import hold, let_go, make_mount_points
from node.runtime.cri.streams import StreamedCommand
from node.runtime.last_words import make_last_words, why_ended
from node.runtime.pod_logs import PodLogs

__all__ = ["CriRuntime"]

log = logging.getLogger("quarterdeck.runtime")

_AGENT: Final = "quarterdeck.dev/agent"
_POD_UID: Final = "io.kubernetes.pod.uid"
#: The interval at which containers are listed, and the interval at which unused objects are removed.
_RELIST_S: Final = 1.0
_COLLECT_S: Final = 300.0
_RETRY_S: Final = 1.0
_OUTPUT_BYTES_MAX: Final = 4096
#: The exit code of a container if the real one is unknown. Kubernetes uses the same code.
_UNKNOWN_EXIT_CODE: Final = 137
#: The parent of the pods' control groups if systemd manages them. Otherwise the runtime's default is used.
_SYSTEMD_PARENT: Final = "quarterdeck.slice"
#: This file exists if the machine has only control groups of version 2.
_UNIFIED_GROUPS: Final = Path("/sys/fs/cgroup/cgroup.controllers")
#: The grace period of containers that a release before 0.4.0 has started. It is Kubernetes' default.
_GRACE_S: Final = 30.0
#: The longest time that a stopping agent waits for current calls.
_CLOSE_S: Final = 10.0

_STATES: Final = {
    cri.CONTAINER_CREATED: ContainerState.CREATED,
    cri.CONTAINER_RUNNING: ContainerState.RUNNING,
    cri.CONTAINER_EXITED: ContainerState.EXITED,
}

T = TypeVar("T")


@dataclass(slots=True)
class _Sandbox:
    """The newest sandbox of a pod. ``config`` is None for an adopted sandbox, until :meth:`CriRuntime.run_pod_sandbox`
    is called."""

    id: str
    attempt: int
    config: cri.PodSandboxConfig | None = None
    ip: str = ""


@dataclass(slots=True)
class _Run:
    """One run of a container.

    Attributes:
        grace_s: the grace period of its pod.
        is_lost: whether the runtime does not know the state of the container, which may still be running.
        stopping: the task that stops a lost container, so that another run can follow.
    """

    info: ContainerInfo
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    grace_s: float = _GRACE_S
    is_lost: bool = False
    stopping: asyncio.Task[None] | None = None


class CriRuntime:
    """Runs pods through the CRI.

    Args:
        address: the runtime's socket, as ``unix:///PATH``.
        pod_logs: the directory of container logs, ``/var/log/pods``; None: the logs are in the state directory.
    """

    def __init__(self, address: str, layout: Layout, *, clock: Clock, pod_logs: Path | None = None) -> None:
        #: The name and version of the container runtime, after its first answer.
        self.name, self.version = "cri", ""
        lacking = (Protection.OWN_USERS, Protection.MOUNT_OPTIONS, *(() if has_app_armor() else [Protection.APP_ARMOR]))
        self.features = RuntimeFeatures(lacking=dict.fromkeys(lacking, ""))
        self._layout = layout
        self._pod_logs = PodLogs(layout.logs, pod_logs)
        self._clock = clock
        self._client = CriClient(address)
        self._images = Images(self._client, clock, layout)
        self._image_mounts = ImageMounts(address, layout)
        self._cursor = AddressCursor(layout.root)
        self._sandboxes: dict[str, _Sandbox] = {}
        self._runs: dict[str, _Run] = {}
        #: The UIDs of pods whose sandboxes could not be removed yet.
        self._leaving: set[str] = set()
        self._cgroup_parent = ""
        self._collect_at_s = clock.monotonic()
        self._health = RuntimeHealth(clock.monotonic())
        self._tasks: list[asyncio.Task[None]] = []
        self._sandbox_locks: dict[str, asyncio.Lock] = {}
        #: Calls in progress that change a pod, by the pod's UID.
        self._changes: dict[str, set[asyncio.Task[Any]]] = {}

    # -- the runtime itself --------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Return when the container runtime answers, however long that takes. It may start after the agent, or be
        down."""
        said = ""
        while True:
            try:
                await self._connect()
                break
            except CriError as error:
                # A runtime that is starting may refuse calls until it has loaded its containers. But a runtime without
                # this version of the CRI will never support it.
                if error.code is grpc.StatusCode.UNIMPLEMENTED:
                    raise ConfigError(f"--cri-socket {self._client.address}: {error}") from error
                if str(error) != said:
                    said = str(error)
                    log.warning("event=runtime-awaited address=%s why=%s", self._client.address, said)
            await self._clock.sleep(_RETRY_S)
        await self._ask_health()
        # Separate tasks are necessary, because a runtime may take minutes to remove a pod.
        work = (self._repeat(self._relist), self._repeat(self._tidy), self._watch_health(), self._images.classify())
        self._tasks = [asyncio.get_running_loop().create_task(one) for one in work]

    async def _connect(self) -> None:
        """Load the existing sandboxes and containers. Raises CriError: the container runtime does not answer."""
        version = await self._client.call(self._client.runtime.Version, cri.VersionRequest(), timeout_s=ANSWER_S)
        self.name, self.version = version.runtime_name, version.runtime_version
        self._cgroup_parent = _SYSTEMD_PARENT if await self._has_systemd_cgroups() else ""
        for sandbox in await self._list_sandboxes():
            uid, attempt = sandbox.labels[_POD_UID], sandbox.metadata.attempt
            if uid not in self._sandboxes or self._sandboxes[uid].attempt < attempt:
                self._sandboxes[uid] = _Sandbox(sandbox.id, attempt)
        await self._relist()
        await self._images.load()

    async def _has_systemd_cgroups(self) -> bool:
        runtime = self._client.runtime
        try:
            answer = await self._client.call(runtime.RuntimeConfig, cri.RuntimeConfigRequest())
            return bool(answer.HasField("linux") and answer.linux.cgroup_driver == cri.SYSTEMD)
        except CriError as error:
            if error.code is not grpc.StatusCode.UNIMPLEMENTED:
                raise
        # containerd before 2.0 does not support RuntimeConfig, but its status contains the configuration.
        status = await self._client.call(runtime.Status, cri.StatusRequest(verbose=True))
        try:
            config = json.loads(status.info["config"])
            self._images.sandbox_image = str(config.get("sandboxImage", ""))
            of_containerd = config["containerd"]
            self._image_mounts.snapshotter = str(of_containerd.get("snapshotter", ""))
            handler = of_containerd["runtimes"][of_containerd["defaultRuntimeName"]]
            return bool(handler["options"]["SystemdCgroup"])
        except ValueError, KeyError, TypeError, AttributeError:
            return False

    async def close(self) -> None:
        stopping = [run.stopping for run in self._runs.values() if run.stopping is not None]
        for task in (*self._tasks, *stopping):
            task.cancel()
        await asyncio.gather(*self._tasks, *stopping, return_exceptions=True)
        if changes := {change for of_pod in self._changes.values() for change in of_pod}:
            await asyncio.wait(changes, timeout=_CLOSE_S)
        await self._client.close()

    async def _to_its_end(self, uid: str, work: Coroutine[Any, Any, T]) -> T:
        """Run a call that changes a pod. The call continues if the caller is cancelled. :meth:`_changed` waits for its
        end."""
        task = asyncio.get_running_loop().create_task(work)
        changes = self._changes.setdefault(uid, set())
        changes.add(task)
        task.add_done_callback(changes.discard)
        return await shielded(task)

    async def _changed(self, uid: str) -> None:
        """Return when no call that changes the pod is in progress."""
        while changes := self._changes.get(uid):
            await asyncio.wait(changes)
        self._changes.pop(uid, None)

    def check_image(self, image: str) -> None:
        if image == HOST_IMAGE:
            raise ImageError(
                "ErrImageNeverPull",
                "image 'host' needs an agent with --runtime process; this node runs only container images",
            )

    # -- pods ----------------------------------------------------------------------------------------------------

    async def run_pod_sandbox(self, config: SandboxConfig) -> str:
        # Containers of a pod that start at the same time must share one sandbox.
        async with self._sandbox_locks.setdefault(config.uid, asyncio.Lock()):
            return await self._run_pod_sandbox(config)

    async def _run_pod_sandbox(self, config: SandboxConfig) -> str:
        uid, client = config.uid, self._client
        self._leaving.discard(uid)  # a static pod may return with the same UID
        try:
            self._layout.make_pod(uid)
            self._pod_logs.make(config.pod)
        except OSError as error:
            raise ContainerRuntimeError(NO_SANDBOX, f"pod directory: {error}") from error
        known = self._sandboxes.get(uid)
        if known is not None:
            known.config = self._sandbox_config(config.pod, known.attempt)
            status = await self._sandbox_status(known.id)
            if status is not None and status.state == cri.SANDBOX_READY:
                return self._note_address(config, status)
            await self._stop_old_sandboxes(uid)
        handler = await config.find_handler()
        attempt = known.attempt + 1 if known is not None else 0
        message = self._sandbox_config(config.pod, attempt)
        # Record the sandbox before the call. If the answer is lost, the sandbox may still exist, and its name is in
        # use.
        self._sandboxes[uid] = sandbox = _Sandbox("", attempt, message)
        request = cri.RunPodSandboxRequest(config=message, runtime_handler=handler)
        async with self._cursor.preferring("" if config.pod.spec.hostNetwork else config.ip):
            making = client.call(client.runtime.RunPodSandbox, request, reason=NO_SANDBOX)
            sandbox.id = (await self._to_its_end(uid, making)).pod_sandbox_id
        status = await self._sandbox_status(sandbox.id)
        if status is None:
            raise ContainerRuntimeError(NO_SANDBOX, "the sandbox disappeared right after its creation")
        return self._note_address(config, status)

    async def _stop_old_sandboxes(self, uid: str) -> None:
        """Stop the ended sandboxes of a pod, so that their addresses are released. Sandboxes end, for example, when the
        machine restarts. Containers that still run in them are stopped, and run again in the next sandbox. Their
        results stay available."""
        alive = [run for run in self._runs.values() if run.info.pod_uid == uid and not run.ended.is_set()]
        await asyncio.gather(*(self.stop_container(run.info.id, run.grace_s) for run in alive))
        for sandbox in await self._list_sandboxes(uid):
            stop = cri.StopPodSandboxRequest(pod_sandbox_id=sandbox.id)
            await self._client.call(self._client.runtime.StopPodSandbox, stop, reason=NO_SANDBOX)

    def _sandbox_config(self, pod: Pod, attempt: int) -> cri.PodSandboxConfig:
        return sandbox_config(
            pod,
            attempt=attempt,
            log_directory=str(self._layout.logs(pod.metadata.uid).resolve()),
            labels=self._labels(pod),
            cgroup_parent=self._cgroup_parent,
            seccomp_dir=self._layout.seccomp,
        )

    def _labels(self, pod: Pod, container: str = "") -> dict[str, str]:
        """Return the labels of a pod or container: Kubernetes' labels, by which tools find a pod's containers, and the
        label of this agent."""
        meta = pod.metadata
        labels = {
            _AGENT: str(self._layout.root),
            "io.kubernetes.pod.name": meta.name,
            "io.kubernetes.pod.namespace": meta.namespace,
            _POD_UID: meta.uid,
        }
        return labels | ({"io.kubernetes.container.name": container} if container else {})

    def address_of(self, uid: str) -> str:
        """Return the address of a pod's sandbox. It is empty until :meth:`run_pod_sandbox` has succeeded."""
        return self._sandboxes[uid].ip if uid in self._sandboxes else ""

    def _note_address(self, config: SandboxConfig, status: cri.PodSandboxStatus) -> str:
        """Return the pod's address. Save it, so that the next agent knows it immediately."""
        ip = self._sandboxes[config.uid].ip = status.network.ip or config.ip
        path = self._layout.pod_facts(config.uid)
        facts = read_json(path)
        if facts is not None and facts.get("ip") != ip:
            write_json(path, {**facts, "ip": ip})
        return ip

    async def _sandbox_status(self, sandbox_id: str) -> cri.PodSandboxStatus | None:
        request = cri.PodSandboxStatusRequest(pod_sandbox_id=sandbox_id)
        if not sandbox_id:
            return None
        try:
            answer = await self._client.call(self._client.runtime.PodSandboxStatus, request)
            status: cri.PodSandboxStatus = answer.status
            return status
        except CriError as error:
            if error.code is grpc.StatusCode.NOT_FOUND:
                return None
            raise

    async def _list_sandboxes(self, uid: str = "") -> Sequence[cri.PodSandbox]:
        selector = {_AGENT: str(self._layout.root)} | ({_POD_UID: uid} if uid else {})
        request = cri.ListPodSandboxRequest(filter=cri.PodSandboxFilter(label_selector=selector))
        answer = await self._client.call(self._client.runtime.ListPodSandbox, request)
        return [one for one in answer.items if one.labels.get(_POD_UID)]

    async def stop_pod_sandbox(self, uid: str) -> None:
        await self._check_ended(uid)
        for sandbox in await self._list_sandboxes(uid):
            stop = cri.StopPodSandboxRequest(pod_sandbox_id=sandbox.id)
            await self._client.call(self._client.runtime.StopPodSandbox, stop, reason="FailedKillPod")
        let_go(self._layout.parts(uid))
        await self._image_mounts.remove(uid)

    async def _check_ended(self, uid: str) -> None:
        await self._changed(uid)
        alive = [run.info.name for run in self._runs.values() if run.info.pod_uid == uid and not run.ended.is_set()]
        if alive:
            raise ContainerRuntimeError("FailedKillPod", f"containers still run: {', '.join(alive)}")

    async def remove_pod_sandbox(self, uid: str) -> None:
        await self._check_ended(uid)
        runtime, sandboxes = self._client.runtime, []
        try:
            for sandbox in await self._list_sandboxes(uid):
                sandboxes.append(sandbox.id)
                stop = cri.StopPodSandboxRequest(pod_sandbox_id=sandbox.id)
                await self._client.call(runtime.StopPodSandbox, stop, reason="FailedKillPod")
                remove = cri.RemovePodSandboxRequest(pod_sandbox_id=sandbox.id)
                await self._client.call(runtime.RemovePodSandbox, remove, reason="FailedKillPod")
        except CriError as error:
            self._leaving.add(uid)
            if error.code is grpc.StatusCode.FAILED_PRECONDITION:
                containers = [run.info.id for run in self._runs.values() if run.info.pod_uid == uid]
                killed = await asyncio.to_thread(kill_leftovers, sandboxes, containers)
                log.warning("event=leftovers-killed pod=%s processes=%d why=%s", uid, killed, error)
            raise
        self._sandboxes.pop(uid, None)
        self._runs = {key: run for key, run in self._runs.items() if run.info.pod_uid != uid}
        self._sandbox_locks.pop(uid, None)
        self._images.forget(uid)
        try:
            let_go(self._layout.parts(uid))
            await self._image_mounts.remove(uid)
            unmount_below(self._layout.volumes(uid))  # volumes in memory
            await asyncio.to_thread(self._pod_logs.remove, uid)
            await asyncio.to_thread(remove_tree, self._layout.pod(uid))
        except FileNotFoundError:
            pass  # removed before
        except OSError as error:
            self._leaving.add(uid)
            raise ContainerRuntimeError("FailedKillPod", f"pod directory: {error}") from error
        self._leaving.discard(uid)

    # -- containers ----------------------------------------------------------------------------------------------

    async def create_container(self, uid: str, config: ContainerConfig) -> str:
        self.check_image(config.image)
        sandbox = self._sandboxes.get(uid)
        if sandbox is None or sandbox.config is None or not sandbox.id:
            raise CreateError("CreateContainerError", "the pod has no sandbox")
        pod, container = config.pod, config.container
        policy = policy_of(config.image, container.imagePullPolicy)
        secrets = config.pull_credentials
        image = await self._images.ensure(uid, config.image, policy, secrets, sandbox.config, config.tell)
        check_user(pod, container, image)
        mounts, volume_images = await self._with_image_volumes(uid, config, sandbox.config)
        log_path = self._layout.log(uid, config.name, config.attempt)
        try:
            log_path.parent.mkdir(parents=True, exist_ok=True)
            place = make_last_words(self._layout.last_words(uid, config.name, config.attempt), container)
            make_mount_points(self._layout.volumes(uid), [*mounts, place])
            mounts = hold(self._layout.parts(uid) / config.name, mounts)
            message = container_config(
                replace(config, mounts=[*mounts, place]),
                image=image,
                log_path=str(log_path.relative_to(self._layout.logs(uid))),
                labels=self._labels(pod, config.name),
                memory_bytes=psutil.virtual_memory().total,
                seccomp_dir=self._layout.seccomp,
                has_unified_groups=_UNIFIED_GROUPS.exists(),
            )
        except OSError as error:
            raise CreateError("CreateContainerError", f"files of the container: {error}") from error
        except ValueError as error:
            raise CreateError("CreateContainerError", f"resources: {error}") from error
        if volume_images:
            message.annotations[VOLUME_IMAGES_ANNOTATION] = " ".join(volume_images)
        if target_id := self._target_id(pod, config.name):
            options = message.linux.security_context.namespace_options
            options.pid, options.target_id = cri.TARGET, target_id
        for run in list(self._runs.values()):
            # This container exists because the answer to an earlier call was lost. Its name is in use.
            if (run.info.pod_uid, run.info.name, run.info.attempt) == (uid, config.name, config.attempt):
                await self.remove_container(run.info.id)
        request = cri.CreateContainerRequest(pod_sandbox_id=sandbox.id, config=message, sandbox_config=sandbox.config)
        runtime = self._client.runtime
        creating = self._client.call(runtime.CreateContainer, request, reason="CreateContainerError")
        answer = await self._to_its_end(uid, creating)
        await self._look_at(answer.container_id)
        return str(answer.container_id)

    async def _with_image_volumes(
        self, uid: str, config: ContainerConfig, sandbox: cri.PodSandboxConfig
    ) -> tuple[list[Mount], list[str]]:
        """Provide the images of a container's image volumes. Return all its mounts, and the IDs of these images."""
        mounts, image_ids = list(config.mounts), []
        for index, mount in enumerate(config.mounts):
            if mount.image is None:
                continue
            name, secrets = mount.image.reference, config.pull_credentials
            try:
                policy = policy_of(name, mount.image.pullPolicy)
                image = await self._images.ensure(uid, name, policy, secrets, sandbox, config.tell)
            except ImageError as error:
                error.image = name
                raise
            if has_image_volumes(self.name, self.version):
                mounts[index] = replace(mount, image_id=image.id)
            else:
                place = await self._to_its_end(uid, self._image_mounts.mount(uid, image.id))
                mounts[index] = replace(mount, source=place, image=None)
            image_ids.append(image.id)
        return mounts, image_ids

    def _target_id(self, pod: Pod, name: str) -> str:
        """Return the ID of the container whose processes an ephemeral container can see. Empty if it names no such
        container."""
        asked = {one.ephemeralContainerCommon.name: one.targetContainerName for one in pod.spec.ephemeralContainers}
        runs = [run.info for run in self._runs.values() if run.info.pod_uid == pod.metadata.uid]
        running = (one.id for one in runs if one.name == asked.get(name) and one.state is ContainerState.RUNNING)
        if not (found := next(running, "")) and asked.get(name):
            raise CreateError("CreateContainerError", f"the target container {asked[name]} is not running")
        return found

    async def layer_bytes(self, container_id: str) -> int:
        """Return the size of a container's writable layer, as the runtime last measured it."""
        request = cri.ContainerStatsRequest(container_id=container_id)
        answer = await self._client.call(self._client.runtime.ContainerStats, request)
        return int(answer.stats.writable_layer.used_bytes.value)

    async def start_container(self, container_id: str) -> ContainerInfo:
        info = self._run(container_id).info
        return await self._to_its_end(info.pod_uid, self._start(container_id))

    async def _start(self, container_id: str) -> ContainerInfo:
        info = self._run(container_id).info
        try:
            return await self._start_or_say_why(container_id)
        finally:
            try:
                let_go(self._layout.parts(info.pod_uid) / info.name)
            except OSError as error:  # this is repeated when the pod is removed
                log.warning("event=part-still-mounted container=%s why=%s", info.name, error)

    async def _start_or_say_why(self, container_id: str) -> ContainerInfo:
        runtime = self._client.runtime
        try:
            await self._client.call(
                runtime.StartContainer, cri.StartContainerRequest(container_id=container_id), reason="RunContainerError"
            )
            self._pod_logs.link(self._run(container_id).info)
        except OSError as error:
            log.warning("event=log-not-linked container=%s why=%s", container_id, error)
        except CriError as error:
            info = await self._look_at(container_id)
            if info.state is not ContainerState.EXITED:
                raise
            run = self._runs[container_id]
            run.info = replace(info, reason="StartError", message=str(error))
            return run.info
        return await self._look_at(container_id)

    async def stop_container(self, container_id: str, grace_s: float) -> None:
        run = self._run(container_id)
        deadline_s, said = self._clock.monotonic() + grace_s, ""
        while not run.ended.is_set():
            left_s = max(0, math.ceil(deadline_s - self._clock.monotonic()))
            stop = cri.StopContainerRequest(container_id=container_id, timeout=left_s)
            try:
                if run.info.state is ContainerState.CREATED:
                    await self._changed(run.info.pod_uid)
                    await self._look_at(container_id)
                if run.info.state is ContainerState.CREATED:
                    # An earlier agent may have sent a call that starts the container. It cannot start after its
                    # removal.
                    remove = cri.RemoveContainerRequest(container_id=container_id)
                    await self._client.call(self._client.runtime.RemoveContainer, remove)
                    self._set_ended(run, "Error", "stopped before it was started")
                    return
                await self._client.call(self._client.runtime.StopContainer, stop, timeout_s=left_s + 30.0)
                await self._look_at(container_id)
                if run.is_lost and not run.ended.is_set():
                    self._set_ended(run, "ContainerStatusUnknown", "the runtime has stopped it, and lost its state")
                    return
            except CriError as error:
                if error.code is grpc.StatusCode.NOT_FOUND:
                    self._set_ended(run, "ContainerStatusUnknown", "it was removed from the runtime")
                    return
                if str(error) != said:
                    said = str(error)
                    log.warning("event=not-stopped container=%s why=%s", run.info.name, error)
            if not run.ended.is_set():
                await self._clock.sleep(_RETRY_S)

    async def update_resources(self, container_id: str, size: ContainerSize) -> None:
        info = self._run(container_id).info
        await memory.check_limit(info.pid, size.limit("memory"))
        try:
            request = cri.UpdateContainerResourcesRequest(container_id=container_id, linux=group_settings(size))
        except ValueError as error:
            raise ContainerRuntimeError("ResizeError", f"resources: {error}") from error
        updating = self._client.call(self._client.runtime.UpdateContainerResources, request, reason="ResizeError")
        await self._to_its_end(info.pod_uid, updating)

    async def remove_container(self, container_id: str) -> None:
        run = self._run(container_id)
        request = cri.RemoveContainerRequest(container_id=container_id)
        await self._client.call(self._client.runtime.RemoveContainer, request, reason="RemoveContainerError")
        self._runs.pop(container_id, None)
        self._pod_logs.unlink(run.info.pod_uid, run.info.log_path)
        for path in (*logs.generations(run.info.log_path), self._last_words(run.info)):
            path.unlink(missing_ok=True)

    async def wait(self, container_id: str) -> ContainerInfo:
        run = self._run(container_id)
        await run.ended.wait()
        return run.info

    def status(self, container_id: str) -> ContainerInfo:
        return self._run(container_id).info

    def list_containers(self) -> Sequence[ContainerInfo]:
        return [run.info for run in self._runs.values()]

    async def exec_sync(self, container_id: str, argv: Sequence[str], timeout_s: float) -> ExecResult:
        request = cri.ExecSyncRequest(container_id=container_id, cmd=argv, timeout=math.ceil(timeout_s))
        try:
            done = await self._client.call(
                self._client.runtime.ExecSync, request, reason="ExecError", timeout_s=timeout_s + 5.0
            )
        except CriError as error:
            if error.code is grpc.StatusCode.DEADLINE_EXCEEDED or "deadline exceeded" in str(error):
                why = f"{argv[0]!r} did not end within {timeout_s:g} s"
                raise ExecTimeoutError("ExecTimeout", why) from error
            raise
        return ExecResult(done.exit_code, (done.stdout + done.stderr)[:_OUTPUT_BYTES_MAX].decode(errors="replace"))

    async def exec(self, container_id: str, argv: Sequence[str], *, stdin: bool, tty: bool) -> Command:
        request = cri.ExecRequest(
            container_id=container_id, cmd=argv, stdin=stdin, tty=tty, stdout=True, stderr=not tty
        )
        answer = await self._client.call(self._client.runtime.Exec, request, reason="ExecError")
        return await StreamedCommand.open(answer.url, stdin=stdin, tty=tty)

    async def attach(self, container_id: str, *, stdin: bool, tty: bool) -> Command | None:
        request = cri.AttachRequest(container_id=container_id, stdin=stdin, tty=tty, stdout=True, stderr=not tty)
        answer = await self._client.call(self._client.runtime.Attach, request, reason="AttachError")
        return await StreamedCommand.open(answer.url, stdin=stdin, tty=tty)

    def open_stdin(self, container_id: str) -> int:
        raise ContainerRuntimeError("AttachError", "with a CRI runtime, use attach to send input to a container")

    async def end_stdin(self, container_id: str) -> bool:
        """Do nothing, because the container runtime implements ``stdinOnce`` itself."""
        return False

    def resize(self, container_id: str, width: int, height: int) -> None:
        """Do nothing, because the streams of :meth:`attach` transport the window size."""

    async def rotate_logs(self, bytes_max: int, files_max: int) -> None:
        for run in list(self._runs.values()):
            if run.info.state is ContainerState.RUNNING:
                try:
                    await self._rotate_log(run.info, bytes_max, files_max)
                except (CriError, OSError) as error:  # the next call tries again
                    log.warning("event=log-not-rotated path=%s why=%s", run.info.log_path, error)

    async def _rotate_log(self, info: ContainerInfo, bytes_max: int, files_max: int) -> None:
        cri_logs.finish_rotation(info.log_path, files_max)  # an earlier agent may have started a rotation
        if cri_logs.move_aside(info.log_path, bytes_max):
            request = cri.ReopenContainerLogRequest(container_id=info.id)
            try:
                await self._client.call(self._client.runtime.ReopenContainerLog, request)
            finally:
                cri_logs.finish_rotation(info.log_path, files_max)

    # -- watching ------------------------------------------------------------------------------------------------

    @property
    def trouble(self) -> str:
        return self._health.trouble

    async def _watch_health(self) -> None:
        while True:
            await self._clock.sleep(_RELIST_S)
            before = self.trouble
            await self._ask_health()
            if self.trouble != before:
                log.warning("event=runtime-health trouble=%r", self.trouble)

    async def _ask_health(self) -> None:
        try:
            answer = await self._client.call(self._client.runtime.Status, cri.StatusRequest(), timeout_s=ANSWER_S)
        except CriError:
            self._health.failed(self._clock.monotonic())
        else:
            self._health.answered(answer.status, self._clock.monotonic())
            recursive = any(one.features.recursive_read_only_mounts for one in answer.runtime_handlers if not one.name)
            self.features = RuntimeFeatures(
                answer.features.supplemental_groups_policy, recursive, self.features.lacking
            )

    def _run(self, container_id: str) -> _Run:
        try:
            return self._runs[container_id]
        except KeyError:
            raise ContainerRuntimeError("ContainerNotFound", f"no container {container_id}") from None

    async def _repeat(self, step: Callable[[], Awaitable[list[str]]]) -> None:
        """Run ``step`` every second. It returns messages about its problems, which are logged once."""
        said: list[str] = []
        while True:
            await self._clock.sleep(_RELIST_S)
            try:
                trouble = await step()
            except (QuarterdeckError, OSError) as error:
                trouble = [str(error)]
            for why in trouble:
                if why not in said:
                    log.warning("event=runtime-trouble address=%s why=%s", self._client.address, why)
            if said and not trouble:
                log.info("event=runtime-back address=%s", self._client.address)
            said = trouble

    async def _tidy(self) -> list[str]:
        """Remove unused sandboxes and images. Return the reasons why some could not be removed."""
        trouble = []
        alive = {run.info.pod_uid for run in self._runs.values() if not run.ended.is_set()}
        for uid in sorted(self._leaving - alive):
            if uid in self._leaving:  # a static pod may have returned meanwhile
                try:
                    await self.remove_pod_sandbox(uid)
                except ContainerRuntimeError as error:
                    trouble.append(str(error))
        if self._clock.monotonic() >= self._collect_at_s:
            self._collect_at_s = self._clock.monotonic() + _COLLECT_S
            # A sandbox may have been created after its pod was removed. The pod's directory is always created before
            # its sandbox.
            uids = {one.labels[_POD_UID] for one in await self._list_sandboxes()}
            self._leaving |= {uid for uid in uids if not self._layout.pod(uid).exists()}
            await self._collect_images()
        return trouble

    async def _relist(self) -> list[str]:
        """Update the containers that have changed since the last call. Return the reasons why some states are unknown.
        Raises CriError: the containers could not be listed."""
        before, trouble = set(self._runs), []
        selector = {_AGENT: str(self._layout.root)}
        request = cri.ListContainersRequest(filter=cri.ContainerFilter(label_selector=selector))
        listed = (await self._client.call(self._client.runtime.ListContainers, request)).containers
        for one in listed:
            run = self._runs.get(one.id)
            if run is None or (not run.ended.is_set() and run.info.state is not _STATES.get(one.state)):
                try:
                    await self._look_at(one.id)
                except CriError as error:
                    if error.code is not grpc.StatusCode.NOT_FOUND:  # the container was removed meanwhile
                        trouble.append(f"container {one.id}: {error}")
                else:
                    self._stop_if_lost(self._runs[one.id])
        for container_id in before - {one.id for one in listed}:
            run = self._runs.get(container_id)
            if run is not None and not run.ended.is_set():
                self._set_ended(run, "ContainerStatusUnknown", "it was removed from the runtime")
        return trouble

    def _stop_if_lost(self, run: _Run) -> None:
        """Stop a container whose state the runtime does not know. The container may still write to its volumes, so it
        must end before the next run starts."""
        if run.is_lost and not run.ended.is_set() and run.stopping is None:
            log.warning("event=lost-container-stopped pod=%s container=%s", run.info.pod_uid, run.info.name)
            run.stopping = asyncio.get_running_loop().create_task(self.stop_container(run.info.id, run.grace_s))

    async def _look_at(self, container_id: str) -> ContainerInfo:
        """Request the state of a container, and update its run. Raises CriError."""
        request = cri.ContainerStatusRequest(container_id=container_id, verbose=True)
        answer = await self._client.call(self._client.runtime.ContainerStatus, request)
        run = self._runs.setdefault(container_id, _Run(_info(answer, self.name)))
        run.is_lost = answer.status.state not in _STATES
        run.grace_s = float(answer.status.annotations.get(GRACE_ANNOTATION, _GRACE_S))
        if not run.ended.is_set():  # the result of an ended run does not change
            info = _info(answer, self.name)
            if info.state is ContainerState.EXITED:
                lines_say_why = LAST_LINES_ANNOTATION in answer.status.annotations and info.exit_code != 0
                why = await why_ended(self._last_words(info), info.log_path, lines=lines_say_why, decode=cri_logs.read)
                info = replace(info, message=why or info.message)
                run.ended.set()
            run.info = info
        return run.info

    def _last_words(self, info: ContainerInfo) -> Path:
        """Return the file of a container's termination message. Releases before 0.4.0 stored it beside the log."""
        path = self._layout.last_words(info.pod_uid, info.name, info.attempt)
        return path if path.exists() else info.log_path.with_suffix(path.suffix)

    def _set_ended(self, run: _Run, reason: str, message: str) -> None:
        run.info = replace(
            run.info,
            state=ContainerState.EXITED,
            finished_at_ms=self._clock.wall_ms(),
            exit_code=_UNKNOWN_EXIT_CODE,
            reason=reason,
            message=message,
        )
        run.ended.set()

    async def _collect_images(self) -> None:
        answer = await self._client.call(self._client.images.ImageFsInfo, cri.ImageFsInfoRequest())
        for one in answer.image_filesystems[:1]:
            disk = shutil.disk_usage(one.fs_id.mountpoint)
            await self._images.collect(disk.total, disk.free)


def _info(answer: cri.ContainerStatusResponse, runtime: str) -> ContainerInfo:
    status, user = answer.status, answer.status.user.linux
    state = _STATES.get(status.state, ContainerState.RUNNING)  # a lost container may still run
    ended = state is ContainerState.EXITED
    reason = status.reason or ("Completed" if status.exit_code == 0 else "Error")
    return ContainerInfo(
        id=status.id,
        pod_uid=status.labels.get(_POD_UID, ""),
        name=status.metadata.name,
        attempt=status.metadata.attempt,
        image=status.annotations.get(IMAGE_ANNOTATION, ""),
        state=state,
        pid=0 if ended else _pid(answer.info),
        created_at_ms=status.created_at // 1_000_000,
        started_at_ms=status.started_at // 1_000_000,
        finished_at_ms=status.finished_at // 1_000_000,
        exit_code=status.exit_code if ended else 0,
        reason=reason if ended else "",
        message=status.message if ended else "",
        log_path=Path(status.log_path),
        image_id=status.image_ref,
        tty=TERMINAL_ANNOTATION in status.annotations,
        runtime=runtime,
        log_is_cri=True,
        user=(user.uid, user.gid, *user.supplemental_groups) if status.user.HasField("linux") else (),
        has_recursive_mounts=any(one.recursive_read_only for one in status.mounts),
        is_before_reboot=status.annotations.get(BOOT_ANNOTATION, "") not in ("", procs.boot_id()),
    )


def _pid(info: Mapping[str, str]) -> int:
    """Return the PID of the container's first process, for measuring its resource usage. Return 0 if the runtime does
    not provide it."""
    try:
        return int(json.loads(info["info"])["pid"])
    except ValueError, KeyError, TypeError:
        return 0
