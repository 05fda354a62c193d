"""The interface of container runtimes. It has the calls and the terms of the CRI.

A sandbox is the environment of one pod. A container in this interface is one run of a container of the pod, and
``attempt`` counts these runs. The agent handles restart policies, probes and statuses. A runtime only executes calls,
and reports how each run ended. After :meth:`Runtime.start`, it lists all containers of the node, including the
containers that an earlier agent has started.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Final, Protocol

from controlplane.base.errors import QuarterdeckError
from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.kube.protections import Protection
from controlplane.pb.k8s.core_v1_pb2 import Container, ImageVolumeSource, Pod
from node.rules.resize import ContainerSize

__all__ = [
    "HOST_IMAGE",
    "MESSAGE_MAX",
    "NOT_ENFORCED",
    "NO_SANDBOX",
    "STDERR",
    "STDOUT",
    "Command",
    "ContainerConfig",
    "ContainerInfo",
    "ContainerRuntimeError",
    "ContainerState",
    "CreateError",
    "ExecResult",
    "ExecTimeoutError",
    "ImageError",
    "Mount",
    "Runtime",
    "RuntimeFeatures",
    "SandboxConfig",
    "Tell",
    "features_of",
]

#: The maximum length of a container's message in the pod's status.
MESSAGE_MAX: Final = 4096
#: The reason of the event when a pod's sandbox cannot be created. Kubernetes uses the same reason.
NO_SANDBOX: Final = "FailedCreatePodSandBox"
#: The reason of a container that waits because its node cannot enforce a protection that the pod asks for.
NOT_ENFORCED: Final = "ProtectionUnavailable"


#: Adds an event to a pod. The arguments are the type, the reason and the message of the event.
Tell = Callable[[str, str, str], None]


class ContainerRuntimeError(QuarterdeckError):
    """A call of the runtime has failed. ``reason`` is the short reason that the status of a waiting container shows."""

    def __init__(self, reason: str, message: str) -> None:
        # The message becomes part of the pod's status. It can contain file names and texts from images.
        super().__init__(message[:MESSAGE_MAX].encode(errors="replace").decode())
        self.reason = reason


class ImageError(ContainerRuntimeError):
    """An image is not available to this runtime. ``image`` is the image of a volume; empty: that of the container."""

    image = ""


class CreateError(ContainerRuntimeError):
    """The container cannot be created or started as configured."""


class ExecTimeoutError(ContainerRuntimeError):
    """The command did not end in time, and was killed."""


class ContainerState(Enum):
    """The state of a run."""

    CREATED = "created"
    RUNNING = "running"
    EXITED = "exited"


async def _usual_handler() -> str:
    return ""


def _tell_nobody(event_type: str, reason: str, message: str) -> None:
    """Discard an event."""


@dataclass(frozen=True, slots=True)
class SandboxConfig:
    """The configuration of a pod's sandbox.

    Attributes:
        ip: the address that the agent has assigned to the pod.
        pod: the pod's object, for runtimes that support more of its fields.
        find_handler: returns the runtime handler for the pod; empty: the default handler. It is called only when the
            sandbox is created, because an existing sandbox does not need it. Raises ContainerRuntimeError.
        predates_checks: whether an agent of 0.9.0 or earlier has started the pod. It may go on without a protection.
    """

    uid: str
    namespace: str
    name: str
    hostname: str
    ip: str
    pod: Pod = field(default_factory=Pod)
    find_handler: Callable[[], Awaitable[str]] = _usual_handler
    predates_checks: bool = False


@dataclass(frozen=True, slots=True)
class Mount:
    """A volume that is mounted in a container.

    Attributes:
        path: the absolute path in the container.
        source: the directory or file of the volume.
        inside: the path in the volume that is mounted; empty: the whole volume.
        relabel: whether SELinux labels may be changed so that the pod's containers can use the files. This is true for
            files that belong to the agent.
        image: the image of an image volume. Then the runtime provides the files, and ``source`` does not exist.
        image_id: the ID of that image in a container runtime that mounts images itself.
        recursive: whether ``read_only`` also applies to the mounts inside the volume.
        is_device: whether ``source`` is the block device of an entry of ``volumeDevices``.
        options: further restrictions of the mount: ``nodev``, ``noexec``, ``nosuid`` or ``ro``.
        requested_path: the path before the links of an image were resolved; empty: it is ``path``.
    """

    path: str
    source: Path
    inside: str = ""
    read_only: bool = False
    relabel: bool = False
    image: ImageVolumeSource | None = None
    recursive: bool = False
    is_device: bool = False
    options: tuple[str, ...] = ()
    requested_path: str = ""
    image_id: str = ""


@dataclass(frozen=True, slots=True)
class ContainerConfig:
    """The configuration of one run of a container.

    Attributes:
        argv: the command and its arguments, with expanded variables.
        env: the whole environment. The runtime adds only its marker.
        working_dir: the working directory; empty: the container's own directory.
        links: links from paths in the container's directory to volumes.
        mounts: the same volumes at their mount paths, for runtimes that support mounts.
        memory_bytes_max: the memory limit; 0: no limit.
        cpu_millis_max: the CPU limit in thousandths of a processor; 0: no limit.
        open_files_max: the limit of open files; 0: the agent's limit.
        nice: a number from 0 to 19 that is added to the agent's nice value.
        stop_signal: the name of the signal that asks the container to end.
        run_as: the user, the group and further groups; empty: those of the agent.
        hostname: the host name in the container, for runtimes that support it; empty: the host's name.
        stdin: whether the standard input stays open, even if there is no data. Otherwise it is at its end.
        stdin_once: whether the standard input ends when the input of the first attached client ends.
        tty: whether the container has a terminal.
        pod, container: the objects of the pod and the container, for runtimes that support more of their fields.
        pull_credentials: the Docker configurations from the pod's ``imagePullSecrets``.
        tell: adds an event to the pod, for example when an image is pulled.
    """

    name: str
    attempt: int
    image: str
    argv: tuple[str, ...]
    env: Mapping[str, str]
    working_dir: str = ""
    links: Mapping[str, Path] = field(default_factory=dict)
    mounts: Sequence[Mount] = ()
    memory_bytes_max: int = 0
    cpu_millis_max: int = 0
    open_files_max: int = 0
    nice: int = 0
    stop_signal: str = "SIGTERM"
    run_as: tuple[int, ...] = ()
    stdin: bool = False
    hostname: str = ""
    tty: bool = False
    stdin_once: bool = False
    pod: Pod = field(default_factory=Pod)
    container: Container = field(default_factory=Container)
    pull_credentials: Sequence[bytes] = ()
    tell: Tell = _tell_nobody


@dataclass(frozen=True, slots=True)
class ContainerInfo:
    """The state of one run of a container. Times are in milliseconds of the wall clock; 0: not yet.

    Attributes:
        id: the ID of the run in the runtime.
        image: the name of the image in the pod's specification; empty: it is unknown.
        reason: for an exited run, this is Completed, Error, OOMKilled, StartError or ContainerStatusUnknown. The last
            reason means that the exit code is lost, so ``exit_code`` is 137, as in Kubernetes.
        image_id: the ID of the image to which the name referred.
        runtime: the name of the runtime.
        log_is_cri: whether each line of the log begins with its time and stream. See ``cri.logs``.
        is_before_reboot: whether the run is known to have started before the last boot of the machine.
        user: the user, the group and the supplementary groups with which the run began; empty: they are unknown.
        has_recursive_mounts: whether the run got the recursively read-only mounts that its container requests.
    """

    id: str
    pod_uid: str
    name: str
    attempt: int
    image: str
    state: ContainerState
    pid: int = 0
    created_at_ms: int = 0
    started_at_ms: int = 0
    finished_at_ms: int = 0
    exit_code: int = 0
    signal: int = 0
    reason: str = ""
    message: str = ""
    log_path: Path = Path()
    tty: bool = False
    image_id: str = ""
    runtime: str = "process"
    log_is_cri: bool = False
    is_before_reboot: bool = False
    user: tuple[int, ...] = ()
    has_recursive_mounts: bool = False


@dataclass(frozen=True, slots=True)
class ExecResult:
    """The result of a command in a container. ``output`` is the beginning of the command's output."""

    exit_code: int
    output: str


STDOUT: Final = 1
STDERR: Final = 2


class Command(Protocol):
    """A command that runs in a container. The caller that has started the command must always call :meth:`end`.

    Attributes:
        ended: is set when the command has ended. Processes that it has started in the background keep running.
        exit_code: the exit code, after ``ended`` is set. It is 128 + N if signal N has ended the command.
    """

    ended: asyncio.Event
    exit_code: int

    def output(self) -> AsyncIterator[tuple[int, bytes]]:
        """Yield the output until the command has ended. Each item has the stream, STDOUT or STDERR, and the data.

        If the caller stops reading, the command waits.
        """
        ...

    async def write(self, data: bytes) -> None:
        """Send input to the command. Wait while the command does not read. If it has closed its input, discard the
        data."""
        ...

    async def end_input(self) -> None:
        """Close the command's input."""
        ...

    def resize(self, width: int, height: int) -> None:
        """Set the window size of the command's terminal. Without a terminal, do nothing."""
        ...

    def hang_up(self) -> None:
        """Tell the command that its client has disconnected."""
        ...

    async def end(self) -> None:
        """Kill the command if it still runs, and wait for its end. No other method may be running."""
        ...


@dataclass(frozen=True, slots=True)
class RuntimeFeatures:
    """Whether a runtime supports ``supplementalGroupsPolicy``, and its default handler ``recursiveReadOnly``.
    ``lacking`` has the other protections that it cannot enforce, each with its cause if that is known."""

    groups_policy: bool = False
    recursive_read_only: bool = False
    lacking: Mapping[Protection, str] = field(default_factory=dict)


def features_of(runtime: Runtime) -> RuntimeFeatures:
    """Return the optional attribute ``features`` of a runtime."""
    return getattr(runtime, "features", RuntimeFeatures())


class Runtime(Protocol):
    """Runs pods. Every method may raise :class:`ContainerRuntimeError`."""

    name: str
    version: str

    async def start(self) -> None:
        """Load the containers of earlier agents, and watch the running ones. This must be the first call."""
        ...

    async def close(self) -> None:
        """Stop watching containers. The containers keep running."""
        ...

    @property
    def trouble(self) -> str:
        """The reason why the runtime cannot run containers now, for the node's Ready condition. Empty if it can."""
        ...

    def check_image(self, image: str) -> None:
        """Raise ImageError if this runtime cannot run that image."""
        ...

    async def run_pod_sandbox(self, config: SandboxConfig) -> str:
        """Create the sandbox of a pod, unless it exists already. Return the pod's address."""
        ...

    async def stop_pod_sandbox(self, uid: str) -> None:
        """Free the network and the mounts of a pod whose containers have ended for good. Their logs and statuses stay.
        Safe to repeat."""

    async def remove_pod_sandbox(self, uid: str) -> None:
        """Remove the sandbox of a pod with all its files. The pod's containers must have ended."""
        ...

    async def create_container(self, uid: str, config: ContainerConfig) -> str:
        """Prepare a run of a container. Return the ID of the run."""
        ...

    async def start_container(self, container_id: str) -> ContainerInfo:
        """Start a run. If it cannot be started, it ends at once with the reason StartError."""
        ...

    async def stop_container(self, container_id: str, grace_s: float) -> None:
        """Ask a container to end, and kill it after ``grace_s`` seconds. Wait until all its processes have ended."""
        ...

    async def update_resources(self, container_id: str, size: ContainerSize) -> None:
        """Change the requests and limits of a running container. A memory limit below the memory in use is refused."""
        ...

    async def remove_container(self, container_id: str) -> None:
        """Remove an ended run and its logs."""
        ...

    async def wait(self, container_id: str) -> ContainerInfo:
        """Wait until all processes of a container have ended."""
        ...

    def status(self, container_id: str) -> ContainerInfo:
        """Return the current state of a run."""
        ...

    def list_containers(self) -> Sequence[ContainerInfo]:
        """Return all runs that were not removed."""
        ...

    async def exec_sync(self, container_id: str, argv: Sequence[str], timeout_s: float) -> ExecResult:
        """Run a command inside a running container. Raises ExecTimeoutError."""
        ...

    async def exec(self, container_id: str, argv: Sequence[str], *, stdin: bool, tty: bool) -> Command:
        """Start a command inside a running container, with its environment, user and limits.

        Args:
            stdin: whether the caller will send input. Otherwise the command's input is at its end.
            tty: whether the command gets a terminal. All output of a terminal belongs to STDOUT.
        """
        ...

    async def attach(self, container_id: str, *, stdin: bool, tty: bool) -> Command | None:
        """Return the input and output of a container as a command, which ends with the container. None if the runtime
        does not support this. Then the output is in the log, and :meth:`open_stdin` opens the input."""
        ...

    def open_stdin(self, container_id: str) -> int:
        """Open the standard input of a container for writing. The container must have ``ContainerConfig.stdin``.

        Return a non-blocking descriptor, which the caller must close.
        """
        ...

    async def end_stdin(self, container_id: str) -> bool:
        """Report that an attached client has ended its input, and that its descriptor is closed. Return whether the
        container's input ends with it; see ``ContainerConfig.stdin_once``."""
        ...

    def resize(self, container_id: str, width: int, height: int) -> None:
        """Set the window size of a container's terminal. Without a terminal, do nothing."""
        ...

    async def rotate_logs(self, bytes_max: int, files_max: int) -> None:
        """Rotate the logs of running containers that are larger than ``bytes_max``."""
        ...
