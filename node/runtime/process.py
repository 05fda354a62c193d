"""The ``process`` runtime, in which the agent itself starts containers. It needs neither root nor a daemon.

``image: host`` runs a command of this machine, with the machine's files (``host_files``) and processes. All other
images come from an archive or a registry (``node.images``), and run in their own namespaces, as with containerd.
Each container runs in its own session, so signals from the agent's terminal do not reach it. Containers keep running
after the agent has ended. The next agent with the same state directory adopts them by their records.

The runtime makes sure that no process of a container remains. A pidfd of the first process reports the end of a run.
The ``keeper``, which is the parent of that process, stores the exit code and kills the process group. The runtime kills
all processes with the container's marker, which finds daemons that have left the group. Only then does it report the
end of the run.

``run_limits`` limits memory and processor time, and weighs containers by their requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import stat
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from pathlib import Path
from typing import Any

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.base.host import kernel, user_namespaces
from controlplane.base.processes.process import version
from controlplane.base.rand import Rand
from controlplane.kube.protections import Protection, demands_of
from controlplane.pb.k8s.core_v1_pb2 import Container
from node.images.store import ImageStore
from node.layout import Layout, read_json
from node.rules.environment import secrets_of
from node.rules.resize import ContainerSize
from node.runtime import control_groups, host_files, logs, memory, procs
from node.runtime.base import (
    HOST_IMAGE,
    MESSAGE_MAX,
    NO_SANDBOX,
    NOT_ENFORCED,
    Command,
    ContainerConfig,
    ContainerInfo,
    ContainerRuntimeError,
    CreateError,
    ExecResult,
    ImageError,
    RuntimeFeatures,
    SandboxConfig,
)
from node.runtime.capabilities import bounding_set
from node.runtime.entering import inside
from node.runtime.environments import save_record, with_environment
from node.runtime.execute import ProcessCommand, resize, run_command, sweep
from node.runtime.helper.linux import can_seal_trees
from node.runtime.image_users import plan_container
from node.runtime.keeper_link import ContainerExit, ExitStillLateError, KeeperLink
from node.runtime.last_words import falls_back_to_logs, make_last_words, why_ended
from node.runtime.mounts import ImageRoot, MountNamespaces, Privileges
from node.runtime.pod_logs import PodLogs
from node.runtime.pod_networks import PodNetworks, has_own_network
from node.runtime.procs import ProcessIdentity
from node.runtime.record import ContainerRecord
from node.runtime.routed_networks import RoutedNetworks, Routing
from node.runtime.run_limits import RunLimits
from node.runtime.runs import ContainerRun
from node.runtime.seccomp import library as libseccomp
from node.runtime.seccomp.containers import filter_of, requested_profile
from node.runtime.secret_memory import SecretMemory, can_mount_memory
from node.runtime.signals import stop_signal_number
from node.runtime.starting import HelperStarts
from node.runtime.stdio import container_streams, open_input, open_terminal

__all__ = ["HOST_IMAGE", "ProcessRuntime"]

log = logging.getLogger("quarterdeck.runtime")

#: The exit code of a run whose end no keeper has seen. Kubernetes uses the same code.
UNKNOWN_EXIT_CODE = 137
#: The exit code of a command that cannot be started.
START_ERROR_EXIT_CODE = 128

#: The interval at which unused images are removed.
_IMAGES_INTERVAL_S = 60.0
#: The time until a warning is logged about a killed process that does not end, because its sleep is uninterruptible.
_KILL_WAIT_S = 5.0
_NEED_MOUNTS = (
    Protection.HOST_IMAGE_LIMITS, Protection.HOST_IMAGE_NETWORK, Protection.MOUNT_OPTIONS, Protection.MOUNTS,
    Protection.OWN_NETWORK, Protection.OWN_PROCESSES, Protection.OWN_USERS,
)  # fmt: skip


class ProcessRuntime:
    """A :class:`~node.runtime.base.Runtime` of plain processes."""

    name = "process"
    version = version()

    def __init__(
        self,
        layout: Layout,
        *,
        clock: Clock,
        rand: Rand,
        mounts: bool = True,
        images: ImageStore | None = None,
        find_namespaces: Callable[[], Awaitable[MountNamespaces | None]] = MountNamespaces.find,
        routing: Callable[[], Routing | None] = lambda: None,
        reserved: Collection[str] = (),
        pod_logs: Path | None = None,
        log_bytes_max: int = logs.BYTES_MAX,
    ) -> None:
        """Create the runtime.

        Args:
            mounts: whether to use mount namespaces if the machine supports them.
            images: the images of this node; None: containers can only use the host's files.
            find_namespaces: finds the supported kind of mount namespaces. It is called once, by :meth:`start`.
            routing: returns the settings of routed pod networks; None: new pods get no such network.
            reserved: the resources that containers must leave for the machine, as in ``--reserve``.
            pod_logs: the directory for the copies of logs that collectors read; None: new runs get no copy.
            log_bytes_max: the size at which such a copy is rotated.
        """
        self._pod_logs = PodLogs(layout.log_copies, pod_logs)
        self._log_bytes_max = log_bytes_max
        self.features = RuntimeFeatures(groups_policy=True, recursive_read_only=mounts and can_seal_trees())
        self._images = images
        self._images_watch: asyncio.Task[None] | None = None
        self._find_namespaces = find_namespaces if mounts else _no_namespaces
        #: Set by :meth:`start`.
        self._namespaces: asyncio.Future[MountNamespaces | None] | None = None
        self._layout = layout
        self._clock = clock
        self._rand = rand
        self._runs: dict[str, ContainerRun] = {}
        self._networks = PodNetworks(layout, self._find_program)
        self._routed = RoutedNetworks(layout, lambda uid: self._find_program(uid, with_image=False), routing)
        self._keeper = KeeperLink()
        self._starts = HelperStarts(layout, self._record_start, self._save, self._keeper)
        self._wants_mounts = mounts
        self._secret_memory = SecretMemory(may_mount=mounts and can_mount_memory())
        self._tasks: set[asyncio.Task[None]] = set()
        self._limits = RunLimits(reserved)
        self._priority_watch: asyncio.Task[None] | None = None
        self._memory_watch: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self._limits.find_groups()
        await asyncio.to_thread(self._limits.reserve, self._layout.root)
        self._priority_watch = asyncio.create_task(self._limits.watch_priorities(self._runs.values(), self._clock))
        self._memory_watch = asyncio.create_task(self._limits.watch_memory(self._runs.values(), self._clock))
        self._namespaces = asyncio.ensure_future(self._find_namespaces())
        lost: list[ContainerRun] = []
        for uid in self._layout.pod_uids():
            for run in self._load(uid):
                self._runs[run.record.id] = run
                if run.ended.is_set():
                    continue
                if run.record.pid and procs.is_alive(run.record.identity):
                    self._watch(run)
                    log.info("adopted pod=%s container=%s pid=%d", uid, run.record.name, run.record.pid)
                else:
                    lost.append(run)
        self._networks.adopt()
        self._routed.adopt()
        if lost:
            await sweep(frozenset(run.record.id for run in lost))
        await asyncio.gather(*map(self._finish_lost, lost))
        if self._images is not None:
            await self._images.start(self._layout.saved_pods)
            self._images_watch = asyncio.get_running_loop().create_task(self._watch_images(self._images))

    async def find_features(self, *, is_routed: bool) -> None:
        """Test what this machine can enforce, and set ``features``. ``is_routed``: the agent has ``--pod-network``."""
        namespaces = await self._found_namespaces()
        lacking = {Protection.APP_ARMOR: ""}
        if namespaces is None:
            lacking |= dict.fromkeys(_NEED_MOUNTS, self._why_no_mounts())
        elif why := await self._starts.why_no_pids(namespaces.kind):
            lacking[Protection.OWN_PROCESSES] = f"the kernel refuses that ({why})"
        if os.geteuid() == 0:
            lacking[Protection.OWN_USERS] = ""
        if not is_routed:
            lacking[Protection.HOST_IMAGE_NETWORK] = ""
            if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
                lacking.setdefault(Protection.OWN_NETWORK, "")
        if not libseccomp.is_available():
            lacking[Protection.SECCOMP] = ""
        is_recursive = namespaces is not None and can_seal_trees()
        self.features = RuntimeFeatures(groups_policy=True, recursive_read_only=is_recursive, lacking=lacking)

    async def _finish_lost(self, run: ContainerRun) -> None:
        """Record the end of a run that has no process any more, or remove the run if its program has never started."""
        record = run.record
        if record.boot_id != procs.boot_id():  # the shutdown's SIGTERM may have made an unfinished Job exit with 0
            await self._record_end(run, None)
        elif not record.pid and record.namespaces:  # there, a program starts only after its PID is in the record
            run.ended.set()
            with contextlib.suppress(OSError):  # the disk is read-only, so the next agent removes the files
                await self.remove_container(record.id)
        elif self._keeper.is_late(self._exit_file(record)):  # the start of the agent must not wait for a frozen keeper
            self._later(self._finish(run))
        else:
            await self._record_end(run, await self._keeper.read_exit(self._exit_file(record)))

    def _find_program(self, uid: str, *, with_image: bool = True) -> ProcessIdentity | None:
        """Return the first process of a running container of a pod, by default of one with an image. None if there is
        none."""
        runs = (run for run in self._runs.values() if run.record.pod_uid == uid and not run.ended.is_set())
        started = (run.record.identity for run in runs if run.record.pid and (run.record.image_id or not with_image))
        return next(filter(procs.is_alive, started), None)

    def _load(self, uid: str) -> list[ContainerRun]:
        runs = []
        for path in sorted(self._layout.records(uid).glob("[!.]*.json")):
            value = read_json(path)
            record = ContainerRecord.from_json(value) if value is not None else None
            if record is None or record.pod_uid != uid or self._layout.record(uid, record.id) != path:
                log.warning("unreadable record dropped path=%s", path)
                path.unlink()
                continue
            runs.append(ContainerRun(with_environment(self._layout, self._secret_memory, record)))
        return runs

    @property
    def trouble(self) -> str:
        return ""  # the agent itself is the runtime

    async def close(self) -> None:
        loop = asyncio.get_running_loop()
        for watch in (self._memory_watch, self._priority_watch, self._images_watch):
            if watch is not None:
                watch.cancel()
                await asyncio.gather(watch, return_exceptions=True)
        if self._images is not None:
            await self._images.close()
        await asyncio.gather(*(run.starting for run in self._runs.values() if run.starting), return_exceptions=True)
        self._starts.close()
        self._keeper.is_closing = True
        for run in self._runs.values():
            if run.pidfd >= 0:
                loop.remove_reader(run.pidfd)
                os.close(run.pidfd)
                run.pidfd = -1
        await asyncio.gather(*self._tasks, *([self._namespaces] if self._namespaces is not None else []))
        self._keeper.close(self._reap_soon)
        await asyncio.gather(*self._tasks)
        await self._networks.close()
        self._routed.close()
        self._limits.close()

    def check_image(self, image: str) -> None:
        if image == HOST_IMAGE:
            return
        if self._images is None:
            raise ImageError(
                "ErrImageNeverPull",
                f"image {image!r}: pods of this node are processes, without images: write `image: {HOST_IMAGE}`, and a "
                "`command` that the machine has; or start the agent with `--images` and a folder of image archives",
            )
        self._images.check(image)

    async def run_pod_sandbox(self, config: SandboxConfig) -> str:
        name = config.pod.spec.runtimeClassName
        # Early releases ignored runtime classes. Pods that they have started keep running.
        if name and all(run.record.pod_uid != config.uid for run in self._runs.values()):
            raise ContainerRuntimeError(
                NO_SANDBOX,
                f"RuntimeClass {name}: this node runs pods as processes of its own (--runtime process), and cannot "
                "isolate them otherwise; nodes with --runtime cri have RuntimeClasses",
            )
        try:
            self._layout.make_pod(config.uid)
        except OSError as error:
            raise ContainerRuntimeError(NO_SANDBOX, f"pod directory: {error}") from error
        if self._pod_logs.root is not None:  # this early, because the pod may mount /var/log/pods
            await self._change_log_copies(lambda: self._pod_logs.make(config.pod))
        is_routed = await self._found_namespaces() is not None and await self._routed.make(config)
        if not is_routed and has_own_network(config.pod) and self._images is not None:
            await self._make_network(config)
        if not is_routed and not self._networks.has(config.uid):
            self._check_host_network(config)
        return config.ip

    def _check_host_network(self, config: SandboxConfig) -> None:
        """Raise ContainerRuntimeError if a pod may not start in the host's network. Only the first pod with an image
        shows whether pods can have networks."""
        if config.predates_checks or self._find_program(config.uid, with_image=False):
            return
        why = self._networks.why_none
        lacking = {Protection.HOST_IMAGE_NETWORK, *([Protection.OWN_NETWORK] if why else [])}
        for demand in demands_of(config.pod.metadata.annotations, config.pod.spec):
            if demand.protection in lacking:
                cause = f". On this node, pods get no network: {why}" if why else ""
                raise ContainerRuntimeError(NOT_ENFORCED, f"this node cannot enforce {demand.refusal}{cause}")

    async def _change_log_copies(self, change: Callable[[], None]) -> None:
        """Change ``/var/log``. A full or read-only disk there must not keep a pod from starting or ending."""
        try:
            await asyncio.to_thread(change)
        except OSError as error:
            log.warning("event=log_copies_not_changed why=%s", error)

    async def _make_network(self, config: SandboxConfig) -> None:
        """Create a network for a pod if this machine supports it."""
        if self._find_program(config.uid) and not self._networks.has(config.uid):
            return  # a release before 0.4.0 has started the pod's containers in the host's network
        namespaces = await self._found_namespaces()
        if namespaces is not None and not await self._networks.check(namespaces.kind):
            sysctls = {one.name: one.value for one in config.pod.spec.securityContext.sysctls}
            await self._networks.make(config.uid, config.ip, namespaces.kind, sysctls)

    async def stop_pod_sandbox(self, uid: str) -> None:
        self._check_ended(uid)
        await self._starts.remove(uid)
        await self._networks.remove(uid)
        self._routed.remove(uid)

    def _check_ended(self, uid: str) -> None:
        alive = [run.record.name for run in self._runs.values() if run.record.pod_uid == uid and not run.ended.is_set()]
        if alive:
            raise ContainerRuntimeError("FailedKillPod", f"containers still run: {', '.join(alive)}")

    async def remove_pod_sandbox(self, uid: str) -> None:
        self._check_ended(uid)
        for key in [key for key, run in self._runs.items() if run.record.pod_uid == uid]:
            del self._runs[key]
        await self.stop_pod_sandbox(uid)
        await self._change_log_copies(lambda: self._pod_logs.remove(uid))
        try:
            unmount_below(self._layout.volumes(uid))  # volumes in memory
            await asyncio.to_thread(remove_tree, self._layout.pod(uid))
            self._layout.protect_volumes()
        except FileNotFoundError:
            pass  # removed before
        except OSError as error:
            raise ContainerRuntimeError("FailedKillPod", f"pod directory: {error}") from error

    async def create_container(self, uid: str, config: ContainerConfig) -> str:
        self.check_image(config.image)
        config, volume_images = await self._with_image_volumes(uid, config)
        if self._images is not None and config.image != HOST_IMAGE:
            return await self._create_of_image(self._images, uid, self._with_last_words(uid, config), volume_images)
        if not config.argv:
            raise CreateError(
                "CreateContainerError", "no command: the image 'host' has no default, so set `command` in the container"
            )
        namespaces = await self._found_namespaces()
        privileges = await self._privileges_of(config) if namespaces is not None else Privileges()
        cwd = host_files.prepare(self._layout, uid, config, mounted=namespaces is not None)
        return self._keep(uid, config, str(cwd), namespaces, volume_images, privileges)

    async def _privileges_of(self, config: ContainerConfig) -> Privileges:
        context, seccomp = config.container.securityContext, b""
        if requested_profile(config.pod, config.container).type:
            seccomp = await asyncio.to_thread(filter_of, config.pod, config.container, self._layout.seccomp)
        return Privileges(
            no_new_privileges=context.HasField("allowPrivilegeEscalation") and not context.allowPrivilegeEscalation,
            capabilities=bounding_set(context, has_image=config.image != HOST_IMAGE),
            seccomp=seccomp.hex(),
        )

    def _with_last_words(self, uid: str, config: ContainerConfig) -> ContainerConfig:
        """Return the configuration with a mount for the termination message."""
        try:
            mount = make_last_words(self._layout.last_words(uid, config.name, config.attempt), config.container)
        except OSError as error:
            raise CreateError("CreateContainerError", f"container directory: {error}") from error
        return dataclasses.replace(config, mounts=[*config.mounts, mount])

    async def _with_image_volumes(self, uid: str, config: ContainerConfig) -> tuple[ContainerConfig, list[str]]:
        """Unpack the images of image volumes. Return a configuration that mounts them, and their digests."""
        mounts, digests = list(config.mounts), []
        for index, mount in enumerate(config.mounts):
            if mount.image is None:
                continue
            name = mount.image.reference
            if self._images is None or await self._found_namespaces() is None:
                why = f"image volume {name!r}: this node has no images, or no mounts (see event=no-mounts in its log)"
                raise CreateError("CreateContainerError", why)
            wanted = dataclasses.replace(config, container=Container(imagePullPolicy=mount.image.pullPolicy))
            try:
                image = await self._images.ensure(name, uid, wanted)
            except ImageError as error:
                error.image = name
                raise
            mounts[index] = dataclasses.replace(mount, source=image.root)
            digests.append(image.digest)
        return dataclasses.replace(config, mounts=mounts), digests

    async def _create_of_image(
        self, images: ImageStore, uid: str, config: ContainerConfig, volume_images: Sequence[str]
    ) -> str:
        namespaces = await self._found_namespaces()
        if namespaces is None:
            raise ImageError("ErrImagePull", f"image {config.image!r} cannot run on this node: {self._why_no_mounts()}")
        privileges = await self._privileges_of(config)
        image = await images.ensure(config.image, uid, config)
        own_dir = self._layout.container_dir(uid, config.name)
        records = (run.record for run in self._runs.values())
        earlier = {one.name: one.namespaces for one in records if one.pod_uid == uid and one.image_id}
        try:
            config, root, namespaces = plan_container(config, image, own_dir, namespaces, earlier)
            if namespaces.kind != "user" and not config.run_as:  # root does not keep the agent's groups
                config = dataclasses.replace(config, run_as=(0, 0))
            await asyncio.to_thread(_make_anew, own_dir, (root.written, root.work))
            self._layout.new_root(uid).mkdir(exist_ok=True)
            self._layout.log(uid, config.name, config.attempt).parent.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise CreateError("CreateContainerError", f"container directory: {error}") from error
        return self._keep(uid, config, config.working_dir, namespaces, volume_images, privileges, image.digest, root)

    def _why_no_mounts(self) -> str:
        if not self._wants_mounts:
            return f"its agent has the flag --no-mounts, and runs only `image: {HOST_IMAGE}`"
        if os.geteuid() == 0:
            cause = "its agent may not mount file systems. If it runs in a container, start that with `--privileged`"
        else:
            cause = f"without root, images need user namespaces, but {user_namespaces.explain()}"
        return f"{cause}; then restart the agent. Its log has the error (event=no-mounts)"

    def _keep(
        self,
        uid: str,
        config: ContainerConfig,
        cwd: str,
        namespaces: MountNamespaces | None,
        volume_images: Sequence[str],
        privileges: Privileges,
        image_id: str = "",
        root: ImageRoot | None = None,
    ) -> str:
        """Save the record of a run that can now be started. Return its ID."""
        record = ContainerRecord(
            id=self._rand.token(32).hex(),  # collectors expect 64 digits in the names in /var/log/containers
            pod_uid=uid,
            name=config.name,
            attempt=config.attempt,
            image=config.image,
            log_path=str(self._layout.log(uid, config.name, config.attempt)),
            cwd=cwd,
            stop_signal=config.stop_signal,
            env=dict(config.env),
            env_has_secrets=bool(secrets_of(config.container)),
            run_as=config.run_as,
            namespaces=namespaces.kind if namespaces is not None else "",
            seccomp=privileges.seccomp,
            is_restricted=privileges != Privileges(),
            stops_first_only=root is not None,
            image_id=image_id,
            volume_images=volume_images,
            falls_back_to_logs=falls_back_to_logs(config.container),
            user=(*root.ids, *sorted(set(config.run_as[1:]))) if root is not None else (),
            has_recursive_mounts=namespaces is not None and any(one.recursive for one in config.mounts),
            created_at_ms=self._clock.wall_ms(),
            boot_id=procs.boot_id(),
        )
        run = ContainerRun(record, config, root, privileges)
        try:
            self._save(run)
        except OSError as error:
            raise CreateError("CreateContainerError", f"container record: {error}") from error
        self._runs[record.id] = run
        return record.id

    async def start_container(self, container_id: str) -> ContainerInfo:
        run = self._run(container_id)
        if run.config is None or run.starting is not None:
            raise ContainerRuntimeError("RunContainerError", f"container {container_id} was started before")
        run.starting = asyncio.get_running_loop().create_task(self._start(run, run.config))
        await shielded(run.starting)  # if the caller is cancelled, the process must still get its record
        return run.record.info

    async def _start(self, run: ContainerRun, config: ContainerConfig) -> None:
        uid = run.record.pod_uid
        network = self._routed.path(uid)
        if not network and run.root is not None:
            network = await self._networks.path(uid, config.tell)
        if not network and has_own_network(config.pod) and (why := self._networks.why_none):
            config.tell("Warning", "NetworkProblem", f"The pod shares the ports of its host: {why}")
        if copy := self._pod_logs.make_copy(config.pod, run.record.info):
            run.log_copy = str(copy), str(self._log_bytes_max)
        given = -1
        try:
            if config.tty and run.root is None:
                given, helper_pid = open_terminal(run, config)
                run.update(helper_pid=helper_pid)
            elif config.stdin and config.stdin_once and not config.tty:
                given, helper_pid = open_input(run.record)
                run.update(helper_pid=helper_pid)
            if run.record.namespaces:
                why = await self._starts.start(run, config, given, network, self._runs.values())
            else:
                self._record_start(run, config, _spawn(run, config, given, self._keeper), config.open_files_max)
                why = ""
        except OSError as error:
            why = f"cannot run {config.argv[0]!r}: {error.strerror or error}"
        finally:
            if given >= 0:
                os.close(given)
            if not run.record.pid:
                for helper in {run.record.helper_pid, run.record.writer_pid} - {0}:
                    os.kill(helper, signal.SIGKILL)
                    self._reap_soon(helper)
        self._networks.started(uid)
        if why:
            if run.record.pid:
                run.send_signal(signal.SIGKILL)
                await run.ended.wait()
            where = "in the image" if run.root else "on this host"
            if run.record.namespaces and not run.root and host_files.is_hidden(config, why):
                where = "in the pod's own /tmp, which hides the host's; move the program, or mount it with hostPath"
            self._set_ended(run, START_ERROR_EXIT_CODE, 0, "StartError", f"{why} (looked for {where})")

    def _record_start(self, run: ContainerRun, config: ContainerConfig, pid: int, open_files_max: int = 0) -> None:
        """Limit, watch and record the first process of a run. Raises CreateError."""
        procs.limit(pid, open_files_max=open_files_max, nice=config.nice)
        run.ours = True
        identity = procs.identity_of(pid)
        run.update(
            pid=pid,
            pgid=pid,
            start_ticks=identity.start_ticks if identity else 0,
            boot_id=procs.boot_id(),
            tty=config.tty,
            started_at_ms=self._clock.wall_ms(),
        )
        self._limits.start(run, config)
        self._watch(run)
        try:
            self._keeper.keep(pid, self._exit_file(run.record), run.record.memory_group)
            self._save(run)
        except OSError as error:
            # Without its record, a later agent would not find the container, so it must not run.
            run.send_signal(signal.SIGKILL)
            raise CreateError("RunContainerError", f"container record: {error}") from error

    async def _found_namespaces(self) -> MountNamespaces | None:
        assert self._namespaces is not None, "not started"
        return await shielded(self._namespaces)  # if the caller is cancelled, the search continues for other pods

    async def stop_container(self, container_id: str, grace_s: float) -> None:
        run = self._run(container_id)
        if not run.record.pid and run.starting is not None:
            await asyncio.wait([run.starting])
        if not run.record.pid and not run.ended.is_set():
            self._set_ended(run, UNKNOWN_EXIT_CODE, 0, "Error", "stopped before it was started")
        stop_signal = stop_signal_number(run.record.stop_signal)
        if grace_s > 0 and run.send_signal(stop_signal, first_only=run.record.stops_first_only):
            await wait_event(run.ended, self._clock, grace_s)
        while run.send_signal(signal.SIGKILL) and not await wait_event(run.ended, self._clock, _KILL_WAIT_S):
            log.warning("does not die pod=%s container=%s pid=%d", run.record.pod_uid, run.record.name, run.record.pid)
        await run.ended.wait()

    async def update_resources(self, container_id: str, size: ContainerSize) -> None:
        run, bytes_max, millis_max = self._run(container_id), size.limit("memory"), size.limit("cpu")
        if bytes_max != run.record.memory_bytes_max:
            await memory.check_limit(run.record.pid, bytes_max)
        if run.pidfd < 0:
            return  # the run has ended, so its PID may belong to another process
        try:
            self._limits.apply(run, bytes_max, millis_max, size)
            self._save(run)
        except OSError as error:
            raise ContainerRuntimeError("ResizeError", str(error)) from error

    async def remove_container(self, container_id: str) -> None:
        run = self._run(container_id)
        if not run.ended.is_set():
            raise ContainerRuntimeError("RemoveContainerError", f"container {run.record.name} still runs")
        del self._runs[container_id]
        self._layout.record(run.record.pod_uid, container_id).unlink(missing_ok=True)
        self._exit_file(run.record).unlink(missing_ok=True)
        for path in (*logs.generations(Path(run.record.log_path)), self._last_words(run.record)):
            path.unlink(missing_ok=True)
        await self._change_log_copies(lambda: self._pod_logs.remove_copy(run.record.info))

    async def wait(self, container_id: str) -> ContainerInfo:
        run = self._run(container_id)
        await run.ended.wait()
        return run.record.info

    def status(self, container_id: str) -> ContainerInfo:
        return self._run(container_id).record.info

    def list_containers(self) -> Sequence[ContainerInfo]:
        return [run.record.info for run in self._runs.values()]

    async def exec_sync(self, container_id: str, argv: Sequence[str], timeout_s: float) -> ExecResult:
        with inside(await self._set_up(container_id), argv) as place:
            return await run_command(argv, place, timeout_s=timeout_s, clock=self._clock)

    async def exec(self, container_id: str, argv: Sequence[str], *, stdin: bool, tty: bool) -> Command:
        run, record = self._run(container_id), await self._set_up(container_id)
        with inside(record, argv, {"TERM": "xterm"} if tty else {}, tty=tty) as place:
            command = ProcessCommand(
                argv, place, stdin=stdin, tty=tty, beside=record.pid, mark=self._rand.token(8).hex()
            )
        run.commands = [command, *(other for other in run.commands if not other.ended.is_set())]
        return command

    async def attach(self, container_id: str, *, stdin: bool, tty: bool) -> Command | None:
        return None

    def open_stdin(self, container_id: str) -> int:
        record = self._running(container_id)
        # The other end of the pipe is open in the container itself or in a helper; see ``stdio``.
        end = f"{record.helper_pid}/fd/{0 if record.tty else 1}" if record.helper_pid else f"{record.pid}/fd/0"
        try:
            if record.helper_pid and not record.tty:
                marked = procs.environment_of(record.helper_pid).get(procs.COMMAND_MARKER)
                if marked != record.id:
                    raise ProcessLookupError(
                        "the container's standard input is closed"
                    )  # another process may have its PID now
            descriptor = os.open(f"/proc/{end}", os.O_WRONLY | os.O_NONBLOCK)
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                return descriptor
            os.close(descriptor)
        except OSError as error:
            log.info("no stdin container=%s why=%s", record.name, error)
        why = f'container {record.name} has no standard input: set "stdin: true" in the container'
        raise ContainerRuntimeError("AttachError", why)

    async def end_stdin(self, container_id: str) -> bool:
        run = self._runs.get(container_id)  # the container may have been removed with its pod
        if run is None or not run.record.helper_pid or run.record.tty:
            return False
        await sweep(frozenset((run.record.id,)), procs.COMMAND_MARKER)
        return True

    def resize(self, container_id: str, width: int, height: int) -> None:
        run = self._run(container_id)
        for number in range(3) if run.record.tty and run.pidfd >= 0 else ():
            with contextlib.suppress(OSError):  # the program has closed or replaced it
                descriptor = os.open(f"/proc/{run.record.pid}/fd/{number}", os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK)
                try:
                    resize(descriptor, width, height)
                    return
                finally:
                    os.close(descriptor)

    async def rotate_logs(self, bytes_max: int, files_max: int) -> None:
        for run in list(self._runs.values()):
            if not run.ended.is_set():
                path = Path(run.record.log_path)
                try:
                    await asyncio.to_thread(logs.rotate, path, bytes_max=bytes_max, files_max=files_max)
                except OSError as error:
                    log.warning("event=log-not-rotated path=%s why=%s", path, error)

    # -- inside --------------------------------------------------------------------------------------------------

    def _run(self, container_id: str) -> ContainerRun:
        try:
            return self._runs[container_id]
        except KeyError:
            raise ContainerRuntimeError("ContainerNotFound", f"no container {container_id}") from None

    def _running(self, container_id: str) -> ContainerRecord:
        run = self._run(container_id)
        if run.pidfd < 0:  # after the first process has ended, another process may have its PID
            raise ContainerRuntimeError("ExecError", f"container {run.record.name} is not running")
        return run.record

    async def _set_up(self, container_id: str) -> ContainerRecord:
        """Return the record of a running container after its start. During the start, the first process still has the
        host's files and all capabilities, and a command would get them, too."""
        starting = self._run(container_id).starting
        if starting is not None and not starting.done():
            await asyncio.wait([starting])
        return self._running(container_id)

    def _last_words(self, record: ContainerRecord) -> Path:
        return self._layout.last_words(record.pod_uid, record.name, record.attempt)

    def _exit_file(self, record: ContainerRecord) -> Path:
        return self._layout.record(record.pod_uid, record.id).with_suffix(".exit")

    def _save(self, run: ContainerRun) -> None:
        save_record(self._layout, self._secret_memory, run.record)

    async def _watch_images(self, images: ImageStore) -> None:
        while True:
            await self._clock.sleep(_IMAGES_INTERVAL_S)
            records = [run.record for run in self._runs.values()]
            try:
                await images.collect(
                    {digest for one in records for digest in (one.image_id, *one.volume_images)} - {""}
                )
            except OSError as error:
                log.warning("event=image-kept why=%s", error)

    def _watch(self, run: ContainerRun) -> None:
        try:
            run.pidfd = kernel.pidfd_open(run.record.pid)
        except ProcessLookupError:  # the process was adopted, and has just ended
            self._later(self._finish(run))
            return
        asyncio.get_running_loop().add_reader(run.pidfd, self._on_exit, run)

    def _on_exit(self, run: ContainerRun) -> None:
        asyncio.get_running_loop().remove_reader(run.pidfd)
        pidfd, run.pidfd = run.pidfd, -1
        self._later(self._finish(run, pidfd))

    def _reap_soon(self, helper: int) -> None:
        self._later(self._helper_ended(helper, ours=True))

    def _later(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _finish(self, run: ContainerRun, pidfd: int = -1) -> None:
        """Clean up after the first process of a run, and record its end. Close ``pidfd``."""
        record = run.record
        await sweep(frozenset((record.id,)))
        try:
            end = await self._keeper.read_exit(self._exit_file(record), record.pid)
            if end is None and pidfd >= 0 and (outcome := await asyncio.to_thread(procs.outcome_of_adopted, pidfd)):
                end = ContainerExit(*outcome)
        except ExitStillLateError:
            return
        finally:
            if pidfd >= 0:
                os.close(pidfd)
        for helper in {run.record.helper_pid, run.record.writer_pid} - {0}:
            await self._helper_ended(helper, ours=run.ours)
        await self._record_end(run, end)

    async def _record_end(self, run: ContainerRun, end: ContainerExit | None) -> None:
        if end is None:
            why = "its exit code is lost: the machine restarted, or the container had no qd-keeper process"
            self._set_ended(run, UNKNOWN_EXIT_CODE, 0, "ContainerStatusUnknown", why)
            return
        record, exit_code, signum = run.record, end.code, end.signal
        run.out_of_memory |= end.oom_kills > 0
        lines = record.falls_back_to_logs and exit_code != 0
        message = await why_ended(self._last_words(record), Path(record.log_path), lines=lines)
        self._set_ended(run, exit_code, signum, "Completed" if exit_code == 0 else "Error", message, end.at_ms)

    async def _helper_ended(self, pid: int, *, ours: bool) -> None:
        """Wait until a container's helper has ended. Then the whole output of the container is in the log.

        This does not take long, because all processes of the container have ended. ``ours`` says whether the helper is
        a child of this agent. Only then is it certain that no other process has its PID.
        """
        try:
            descriptor = kernel.pidfd_open(pid)
        except ProcessLookupError:
            return
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(descriptor, ended.set)
        try:
            if not await wait_event(ended, self._clock, _KILL_WAIT_S) and ours:
                kernel.pidfd_send_signal(descriptor, signal.SIGKILL)
                await ended.wait()
        finally:
            loop.remove_reader(descriptor)
            os.close(descriptor)
        procs.reap(pid)

    def _set_ended(
        self, run: ContainerRun, exit_code: int, signum: int, reason: str, message: str, at_ms: int = 0
    ) -> None:
        group, now_ms = run.record.memory_group, self._clock.wall_ms()
        if (group and control_groups.was_out_of_memory(Path(group))) or run.out_of_memory:
            why = "its node ran out of memory; give it a memory request and a limit"
            if run.record.memory_bytes_max:
                why = f"it used more memory than its limit of {run.record.memory_bytes_max} bytes"
            is_from_container = message and reason in ("Completed", "Error")
            reason, message = "OOMKilled", message if is_from_container else why
        elif signum and not message:
            name = next((one.name for one in signal.Signals if one == signum), f"signal {signum}")
            message = f"killed by {name}"
        if run.record.cpu_group:
            control_groups.leave(Path(run.record.cpu_group))
        run.record = dataclasses.replace(
            run.record,
            finished_at_ms=min(max(at_ms or now_ms, run.record.started_at_ms), now_ms),
            exit_code=exit_code,
            signal=signum,
            reason=reason,
            message=message[:MESSAGE_MAX],
        )
        try:
            self._save(run)
        except OSError as error:
            # This agent keeps the result in memory. A later agent reads the exit file again.
            log.error("record not written pod=%s container=%s error=%s", run.record.pod_uid, run.record.name, error)
        run.ended.set()


def _make_anew(directory: Path, inner: Sequence[Path]) -> None:
    """Remove a directory of the previous run, and create the directories inside of it again. Raises OSError."""
    if directory.exists():
        remove_tree(directory)
    for one in inner:
        one.mkdir(parents=True)
        one.chmod(0o755)


async def _no_namespaces() -> None:
    """Return None, because the configuration disables mount namespaces."""


def _spawn(run: ContainerRun, config: ContainerConfig, given: int, keeper: KeeperLink) -> int:
    record = run.record
    env = {**config.env, procs.MARKER: record.id}
    with container_streams(run, config, given) as (stdin, stdout, stderr):
        return procs.spawn(
            config.argv,
            env=env,
            cwd=record.cwd,
            stdout=stdout,
            stderr=stderr,
            stdin=stdin,
            run_as=config.run_as,
            terminal=config.tty,
            parent=keeper.spawn,
        )
