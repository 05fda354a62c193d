"""Simulated containers: no process runs, and the test specifies their behaviour.

By default, a container runs and is ready as soon as it is started. Init containers and containers of Jobs succeed at
once, because they are expected to end. The settings of a test (:class:`ContainerBehaviour`) apply to all matching
containers, including those that are created later. If two settings conflict, the later one applies.
"""

from __future__ import annotations

import asyncio
import dataclasses
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from controlplane.base.clock import Clock, run_until_first
from controlplane.kube.protections import Protection
from controlplane.pb.k8s.core_v1_pb2 import Container, HTTPGetAction, Pod, Probe
from node.kubelet.probes import ProbeResult, ProbeTarget
from node.layout import Layout
from node.rules.resize import ContainerSize
from node.rules.restart import is_sidecar
from node.runtime.base import (
    STDERR,
    STDOUT,
    Command,
    ContainerConfig,
    ContainerInfo,
    ContainerRuntimeError,
    ContainerState,
    ExecResult,
    SandboxConfig,
)

__all__ = [
    "PROBE_PERIOD_S",
    "ContainerBehaviour",
    "ExecAnswer",
    "SimulatedBehaviour",
    "SimulatedContainerConfigs",
    "SimulatedProber",
    "SimulatedRuntime",
    "as_played",
]

#: Interval of the readiness probes, in seconds.
PROBE_PERIOD_S: Final = 1
_KILLED: Final = 137
_TERMINATED: Final = 143


@dataclass(frozen=True, slots=True)
class ExecAnswer:
    """The result of each ``exec`` whose command line contains the text ``command``."""

    command: str = ""
    stdout: str = ""
    stderr: str = ""
    exit_code: int = 0


@dataclass(frozen=True, slots=True)
class ContainerBehaviour:
    """The behaviour of some containers. None leaves the earlier behaviour unchanged.

    Attributes:
        exit_code: the containers end with this code after each start. Negative: they run until they are stopped.
        after_s: time from the start to the end of a container.
        ready_after_s: time from the start until a container is ready. Infinity: it never is.
        output: text that running containers print now, and later ones when they start.
        answers: results of ``exec``. The last one that matches applies.
    """

    exit_code: int | None = None
    after_s: float = 0.0
    ready_after_s: float | None = None
    output: str = ""
    answers: tuple[ExecAnswer, ...] = ()


class SimulatedBehaviour:
    """All behaviour that a test has specified, for all nodes of a cluster."""

    def __init__(self) -> None:
        self._said: list[tuple[Callable[[Pod, str], bool], ContainerBehaviour]] = []
        self._changed = asyncio.Event()
        self.default_answers: tuple[ExecAnswer, ...] = ()

    def say(self, is_for: Callable[[Pod, str], bool], part: ContainerBehaviour) -> None:
        """Set the behaviour of all containers for which ``is_for`` returns True. Its arguments are the pod and the
        container's name."""
        self._said.append((is_for, part))
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def of(self, pod: Pod, container: str) -> ContainerBehaviour:
        """Return the complete behaviour of a container."""
        meant_to_end = any(owner.kind == "Job" for owner in pod.metadata.ownerReferences) or any(
            init.name == container and not is_sidecar(init) for init in pod.spec.initContainers
        )
        whole = ContainerBehaviour(exit_code=0 if meant_to_end else -1, ready_after_s=0.0, answers=self.default_answers)
        for is_for, part in self._said:
            if not is_for(pod, container):
                continue
            if part.exit_code is not None:
                whole = dataclasses.replace(whole, exit_code=part.exit_code, after_s=part.after_s)
            if part.ready_after_s is not None:
                whole = dataclasses.replace(whole, ready_after_s=part.ready_after_s)
            whole = dataclasses.replace(whole, output=whole.output + part.output, answers=whole.answers + part.answers)
        return whole

    async def change(self) -> None:
        """Wait until the test specifies more behaviour."""
        await self._changed.wait()


class SimulatedRuntime:
    """Implements ``node.runtime.base.Runtime``.

    Args:
        find: returns a pod of this node by its uid.
    """

    name = "played"
    version = "1"
    trouble = ""

    def __init__(self, script: SimulatedBehaviour, layout: Layout, find: Callable[[str], Pod], clock: Clock) -> None:
        self._script = script
        self._layout = layout
        self._find = find
        self._clock = clock
        self._infos: dict[str, ContainerInfo] = {}
        self._ended: dict[str, asyncio.Event] = {}
        self._plays: dict[str, asyncio.Task[None]] = {}

    async def start(self) -> None: ...

    async def close(self) -> None:
        for play in self._plays.values():
            play.cancel()
        await asyncio.gather(*self._plays.values(), return_exceptions=True)

    def check_image(self, image: str) -> None: ...

    async def run_pod_sandbox(self, config: SandboxConfig) -> str:
        return config.ip

    async def stop_pod_sandbox(self, uid: str) -> None:
        """Do nothing, because these pods have neither networks nor mounts."""

    async def remove_pod_sandbox(self, uid: str) -> None:
        for info in [info for info in self._infos.values() if info.pod_uid == uid]:
            await self.remove_container(info.id)
        shutil.rmtree(self._layout.pod(uid), ignore_errors=True)

    async def create_container(self, uid: str, config: ContainerConfig) -> str:
        container_id = f"{uid}-{config.name}-{config.attempt}"
        self._infos[container_id] = ContainerInfo(
            container_id,
            uid,
            config.name,
            config.attempt,
            config.image,
            ContainerState.CREATED,
            created_at_ms=self._clock.wall_ms(),
            log_path=self._layout.log(uid, config.name, config.attempt),
        )
        self._ended[container_id] = asyncio.Event()
        return container_id

    async def start_container(self, container_id: str) -> ContainerInfo:
        started = dataclasses.replace(
            self._infos[container_id], state=ContainerState.RUNNING, started_at_ms=self._clock.wall_ms()
        )
        self._infos[container_id] = started
        self._print(started, self._script.of(self._find(started.pod_uid), started.name).output)
        self._plays[container_id] = asyncio.get_running_loop().create_task(self._play(started))
        return started

    async def _play(self, info: ContainerInfo) -> None:
        began_s = self._clock.monotonic()
        while True:
            part = self._script.of(self._find(info.pod_uid), info.name)
            if part.exit_code is None or part.exit_code < 0:
                await self._script.change()
                continue
            left_s = began_s + part.after_s - self._clock.monotonic()
            if left_s <= 0:
                break
            await run_until_first(self._clock.sleep(left_s), self._script.change())
        self.end(info.id, part.exit_code)

    def end(self, container_id: str, exit_code: int) -> None:
        """End a container, if it has not ended yet."""
        info = self._infos[container_id]
        if info.state is ContainerState.EXITED:
            return
        self._infos[container_id] = dataclasses.replace(
            info,
            state=ContainerState.EXITED,
            exit_code=exit_code,
            reason="Completed" if exit_code == 0 else "Error",
            finished_at_ms=self._clock.wall_ms(),
        )
        self._ended[container_id].set()

    def running(self, is_for: Callable[[Pod, str], bool]) -> Sequence[ContainerInfo]:
        """Return the running containers for which ``is_for`` returns True."""
        running = [info for info in self._infos.values() if info.state is ContainerState.RUNNING]
        return [info for info in running if is_for(self._find(info.pod_uid), info.name)]

    def print(self, is_for: Callable[[Pod, str], bool], text: str) -> None:
        """Print a text in the logs of the running containers for which ``is_for`` returns True."""
        for info in self.running(is_for):
            self._print(info, text)

    def _print(self, info: ContainerInfo, text: str) -> None:
        if text:
            info.log_path.parent.mkdir(exist_ok=True)
            with info.log_path.open("a") as log:
                log.write(text)

    async def stop_container(self, container_id: str, grace_s: float) -> None:
        self.end(container_id, _TERMINATED if grace_s > 0 else _KILLED)

    async def update_resources(self, container_id: str, size: ContainerSize) -> None: ...

    async def remove_container(self, container_id: str) -> None:
        play = self._plays.pop(container_id, None)
        if play is not None:
            play.cancel()
        del self._infos[container_id], self._ended[container_id]

    async def wait(self, container_id: str) -> ContainerInfo:
        await self._ended[container_id].wait()
        return self._infos[container_id]

    def status(self, container_id: str) -> ContainerInfo:
        return self._infos[container_id]

    def list_containers(self) -> Sequence[ContainerInfo]:
        return list(self._infos.values())

    async def exec_sync(self, container_id: str, argv: Sequence[str], timeout_s: float) -> ExecResult:
        _no_process()

    async def exec(self, container_id: str, argv: Sequence[str], *, stdin: bool, tty: bool) -> Command:
        info = self._infos[container_id]
        for answer in reversed(self._script.of(self._find(info.pod_uid), info.name).answers):
            if answer.command in " ".join(argv):
                return _AnsweredCommand(answer)
        return _no_process()

    async def attach(self, container_id: str, *, stdin: bool, tty: bool) -> Command | None:
        return None

    def open_stdin(self, container_id: str) -> int:
        _no_process()

    async def end_stdin(self, container_id: str) -> bool:
        return False

    def resize(self, container_id: str, width: int, height: int) -> None: ...

    async def rotate_logs(self, bytes_max: int, files_max: int) -> None: ...


class _AnsweredCommand:
    """Implements ``node.runtime.base.Command`` for a command that ends at once and ignores its input."""

    def __init__(self, answer: ExecAnswer) -> None:
        self._answer = answer
        self.exit_code = answer.exit_code
        self.ended = asyncio.Event()
        self.ended.set()

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        for stream, text in ((STDOUT, self._answer.stdout), (STDERR, self._answer.stderr)):
            if text:
                yield stream, text.encode()

    async def write(self, data: bytes) -> None: ...

    async def end_input(self) -> None: ...

    def resize(self, width: int, height: int) -> None: ...

    def hang_up(self) -> None: ...

    async def end(self) -> None: ...


def _no_process() -> NoReturn:
    raise ContainerRuntimeError("Played", 'this pod has no process: only pods of a cluster with nodes="real" have one')


class SimulatedContainerConfigs:
    """Replaces ``node.kubelet.container_config.ContainerConfigs``. Objects to which a container refers need not
    exist."""

    async def make(self, pod: Pod, container: Container, ip: str, attempt: int) -> ContainerConfig:
        return ContainerConfig(container.name, attempt, container.image, argv=(), env={})

    def lacking(self) -> dict[Protection, str]:
        return {}

    async def find_handler(self, _pod: Pod) -> str:
        return ""


_ANSWERS_MAX: Final = 1_000


class SimulatedProber:
    """Answers the readiness probe that :func:`as_played` adds to every container, as the test specifies."""

    def __init__(
        self,
        script: SimulatedBehaviour,
        find: Callable[[str], Pod],
        status: Callable[[str], ContainerInfo],
        clock: Clock,
    ):
        self._script = script
        self._find = find
        self._status = status
        self._clock = clock
        #: The last answer for each id, and its container. After a restore, another container may have the same id.
        self._last: dict[str, tuple[ContainerInfo, bool]] = {}

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        """Return as soon as the answer has changed."""
        info = self._status(target.container_id)
        while True:
            part = self._script.of(self._find(info.pod_uid), info.name)
            age_s = (self._clock.wall_ms() - info.started_at_ms) / 1000
            left_s = (part.ready_after_s or 0.0) - age_s
            ready = left_s <= 0
            probed, was_ready = self._last.get(info.id, (None, False))
            if probed is not info or was_ready != ready:
                self._last[info.id] = info, ready
                if len(self._last) > _ANSWERS_MAX:  # a forgotten answer is only repeated
                    del self._last[next(iter(self._last))]
                return ProbeResult(ready, "" if ready else "the test requested it")
            waits = [self._script.change()]
            if 0 < left_s < float("inf"):
                waits.append(self._clock.sleep(left_s))
            await run_until_first(*waits)

    async def get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float) -> ProbeResult:
        return ProbeResult(ok=True)


def as_played(pod: Pod) -> Pod:
    """Return a copy of the pod without probes and hooks, which only a real process could answer. A readiness probe for
    :class:`SimulatedProber` is added."""
    played = Pod()
    played.CopyFrom(pod)
    for container in (*played.spec.initContainers, *played.spec.containers):
        for name in ("lifecycle", "livenessProbe", "startupProbe", "readinessProbe"):
            container.ClearField(name)
    for container in played.spec.containers:
        container.readinessProbe.CopyFrom(Probe(periodSeconds=PROBE_PERIOD_S, failureThreshold=1))
    return played
