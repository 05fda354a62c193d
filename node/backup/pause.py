"""Stops and resumes all processes of containers, with SIGSTOP and SIGCONT. This needs no control groups.

Probes wait while their container is paused, because a failed liveness probe would kill it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from controlplane.pb.k8s.core_v1_pb2 import Probe
from node.kubelet.probes import ProbeResult, ProbeTarget, RealProber
from node.runtime.base import ContainerInfo, Runtime
from node.runtime.procs import MARKER

__all__ = ["PatientProber", "PausedContainers", "mapped_inodes", "paused", "resume", "stop"]

_HELPER: Final = Path(__file__).with_name("resume_helper.py")
#: The states of threads that run no code: stopped, traced and ended.
_AT_REST: Final = frozenset("TtZX")
#: How often, and at which interval, to look for threads that still run. A thread that waits for a disk stops later.
_CHECKS_MAX: Final = 100
_HELPER_END_S: Final = 5.0
_CHECK_S: Final = 0.01
_PROBE_WAIT_S: Final = 0.2


class PausedContainers:
    """Knows which containers are paused. ``changes`` counts the starts and ends of pauses."""

    def __init__(self) -> None:
        self._pauses: Counter[str] = Counter()
        self.changes = 0

    def __contains__(self, container_id: str) -> bool:
        return container_id in self._pauses

    @contextlib.contextmanager
    def marking(self, containers: Iterable[ContainerInfo]) -> Iterator[None]:
        ids = Counter(one.id for one in containers)
        self._pauses += ids
        self.changes += 1
        try:
            yield
        finally:
            self._pauses -= ids
            self.changes += 1


class PatientProber(RealProber):
    """Runs no probe in a paused container, and repeats a probe that a pause may have disturbed."""

    def __init__(
        self, runtime: Runtime, pauses: PausedContainers, clock: Clock, gate: PolicyGate = NO_POLICIES
    ) -> None:
        super().__init__(runtime, gate)
        self._pauses = pauses
        self._pause_clock = clock

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        while True:
            while target.container_id in self._pauses:
                await self._pause_clock.sleep(_PROBE_WAIT_S)
            changes = self._pauses.changes
            result = await super().check(probe, target)
            if changes == self._pauses.changes:
                return result


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:  # the process has ended, or belongs to another user
        return b""


def _stat(path: str) -> list[str]:
    """Return the fields of a process or thread after its name: state, parent, group, session and so on."""
    return _read(f"{path}/stat").rpartition(b")")[2].decode().split()


def _processes(containers: Sequence[ContainerInfo]) -> list[int]:
    """Return the processes of containers, parents first. A daemon that has left its parent is found by its session,
    its control group or its environment."""
    leaders = {one.pid for one in containers if one.pid}
    markers = {f"{MARKER}={one.id}".encode() for one in containers}
    children, parents, found = defaultdict(list), {}, set()
    for pid in (int(name) for name in os.listdir("/proc") if name.isdecimal()):
        if not (fields := _stat(f"/proc/{pid}")):
            continue
        parents[pid] = int(fields[1])
        children[parents[pid]].append(pid)
        groups = _read(f"/proc/{pid}/cgroup").decode(errors="replace")
        if (
            not leaders.isdisjoint((pid, int(fields[3])))
            or any(one.id in groups for one in containers)
            or not markers.isdisjoint(_read(f"/proc/{pid}/environ").split(b"\0"))
        ):
            found.add(pid)
    ordered = [pid for pid in sorted(found) if parents[pid] not in found]
    for pid in ordered:
        ordered += children.pop(pid, ())
    return list(dict.fromkeys(ordered))


def _is_at_rest(pid: int) -> bool:
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return True
    return all(fields[0] in _AT_REST for one in threads if (fields := _stat(f"/proc/{pid}/task/{one}")))


def _running(containers: Sequence[ContainerInfo]) -> list[int]:
    return [pid for pid in _processes(containers) if not _is_at_rest(pid)]


def _signal(pid: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signum)


async def stop(containers: Sequence[ContainerInfo], clock: Clock, before: Callable[[int], None] | None = None) -> None:
    """Stop the processes of containers, including those that start meanwhile. ``before`` is called for each process
    before its signal. Raises OSError."""
    for _ in range(_CHECKS_MAX):
        if not (running := await asyncio.to_thread(_running, containers)):
            return
        for pid in running:
            if before is not None:
                before(pid)
            _signal(pid, signal.SIGSTOP)
        await clock.sleep(_CHECK_S)


async def resume(containers: Sequence[ContainerInfo]) -> None:
    """Resume all processes of containers. Raises OSError."""
    for pid in reversed(await asyncio.to_thread(_processes, containers)):
        _signal(pid, signal.SIGCONT)


@contextlib.asynccontextmanager
async def paused(containers: Sequence[ContainerInfo], limit_s: float, clock: Clock) -> AsyncIterator[None]:
    """Pause containers during a block. They are resumed after ``limit_s``, even if this process is killed.

    Raises:
        TimeoutError: the block did not end in time.
        OSError: a process cannot be stopped.
    """
    pipe = asyncio.subprocess.PIPE
    helper = await asyncio.create_subprocess_exec(
        sys.executable, "-IS", _HELPER, str(limit_s), stdin=pipe, stdout=pipe, start_new_session=True
    )
    to_helper, from_helper = helper.stdin, helper.stdout
    assert to_helper is not None
    assert from_helper is not None
    try:
        async with asyncio.timeout(limit_s):
            await from_helper.readline()
            await stop(containers, clock, lambda pid: to_helper.write(b"%d\n" % pid))
            yield
    finally:
        to_helper.close()
        with keep_cancellation():
            if (code := await _end_of(helper)) != 0:  # the helper has missed later processes, or was killed
                await resume(containers)
    if code != 0:
        raise TimeoutError


async def _end_of(helper: asyncio.subprocess.Process) -> int:
    """Return the helper's exit code. The pods are paused until then, so a helper that hangs is killed."""
    with contextlib.suppress(TimeoutError, ProcessLookupError):
        if helper.returncode is None:
            os.kill(helper.pid, signal.SIGCONT)
        await asyncio.wait_for(helper.wait(), _HELPER_END_S)
    if helper.returncode is None:
        _signal(helper.pid, signal.SIGKILL)
    return await helper.wait()


async def mapped_inodes(containers: Sequence[ContainerInfo]) -> set[int]:
    """Return the inodes of the files that the containers can change by writing to memory."""

    def find() -> set[int]:
        lines = (line.split() for pid in _processes(containers) for line in _read(f"/proc/{pid}/maps").splitlines())
        return {int(words[4]) for words in lines if words[1][1:2] == b"w" and words[1].endswith(b"s")}

    return await asyncio.to_thread(find) if containers else set()
