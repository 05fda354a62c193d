"""Faults of scarce resources of a machine: processor time and memory.

Processor time is limited by control groups (version 1, as root): a process gets some percent of one processor. Where
control groups are not available, this program stops and continues the process ten times a second, so that it runs for
that share of the time. This program must then keep running while the fault lasts; undoing continues the process.

Memory is taken from the whole machine by a process that fills memory and writes to it repeatedly. The amount is
limited, so that the kernel does not kill processes that are not a target.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.remote import RemoteCluster
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault, integer, known
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.local.processes import Processes
from controlplane.local.procfs import stat_of

__all__ = ["FAULTS", "HOG", "PREFIX", "CpuGroup", "MemoryHogs"]

_PERIOD_S: Final = 0.1


class CpuThrottle(Fault):
    """A process gets little processor time, as on a busy machine."""

    name = "cpu-throttle"
    doc = "limit a control-plane replica or an agent to a percentage of one processor, until healed"
    target = "leader"
    params: Mapping[str, str] = {"percent": "percentage of one processor, 1 to 90; 10 by default"}

    def __init__(self) -> None:
        self._driving: dict[str, asyncio.Task[None]] = {}
        self._stops: dict[str, int] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        known(self.name, params, self.params)
        percent = integer(self.name, params, "percent", 10, 1, 90)
        for name in targets:
            if name not in cluster.local.names:
                raise ConfigError(f"{self.name}: no process {name!r}; there are: {', '.join(cluster.local.names)}")
        there = {name for e in cluster.undo.entries if e.injection.fault == self.name for name in e.injection.victims}
        if already := sorted(there & set(targets)):
            # A group inside another group gets no more than the outer one, and would have to be undone first.
            raise TargetError(f"{self.name}: {', '.join(already)} is throttled already: heal that first")
        kernel = cluster.local.remote or CpuGroup.missing() is None
        token = f"{PREFIX}{rand.token(4).hex()}"
        undo = tuple(Undo(self.name, {"token": token, "name": name, "kernel": kernel}) for name in targets)
        how = "control group" if kernel else "by pausing the process repeatedly"
        return Injection(
            self.name, tuple(targets), {"token": token, "percent": percent, "kernel": kernel}, undo, quorum_lost=False,
            says=f"{', '.join(targets)} get {percent} % of a processor ({how})",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        if isinstance(cluster.local, RemoteCluster):
            await run_in_thread(cluster.local.throttle, args["token"], injection.victims, args["percent"])
            return {"means": "control group, by an agent"}
        pids = [_running(cluster, name) for name in injection.victims]
        if args["kernel"]:
            await run_in_thread(CpuGroup(args["token"]).throttle, pids, args["percent"])
        else:
            for name, pid in zip(injection.victims, pids, strict=True):
                key = f"{args['token']}/{name}"
                self._stops[key] = 0
                self._driving[key] = asyncio.create_task(self._stutter(cluster, key, pid, args["percent"] / 100))
        return {"means": "control group" if args["kernel"] else "signals"}

    async def _stutter(self, cluster: TestCluster, key: str, pid: int, share: float) -> None:
        began = stat_of(pid)
        try:
            while (stat := stat_of(pid)) is not None and began is not None and stat.start_ticks == began.start_ticks:
                os.kill(pid, signal.SIGSTOP)
                self._stops[key] += 1
                await cluster.clock.sleep(_PERIOD_S * (1 - share))
                os.kill(pid, signal.SIGCONT)
                await cluster.clock.sleep(_PERIOD_S * share)
        except ProcessLookupError:
            pass  # the process ended: there is nothing left to throttle

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        if isinstance(cluster.local, RemoteCluster):
            times = await run_in_thread(cluster.local.unthrottle, injection.args["token"], injection.victims)
        elif injection.args["kernel"]:
            times = await run_in_thread(CpuGroup(injection.args["token"]).throttled)
        else:
            times = sum(count for key, count in self._stops.items() if key.startswith(f"{injection.args['token']}/"))
        return {"bit": times > 0, "times_throttled": times}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        key = f"{undo.args['token']}/{undo.args['name']}"
        if isinstance(cluster.local, RemoteCluster):
            await run_in_thread(cluster.local.unthrottle, undo.args["token"], [undo.args["name"]])
            return
        if undo.args["kernel"]:
            await run_in_thread(CpuGroup(undo.args["token"]).release)
            return
        task = self._driving.pop(key, None)
        self._stops.pop(key, None)
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        if undo.args["name"] in cluster.local.names:
            await run_in_thread(cluster.local.kill, undo.args["name"], signal.SIGCONT)


class MemoryPressure(Fault):
    """Another process uses much of the machine's memory."""

    name = "memory-pressure"
    doc = "use some MiB of the machine's memory, until healed"
    target = "cluster"
    params: Mapping[str, str] = {"mib": "MiB of memory, 512 by default; never more than half of what is available"}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        known(self.name, params, self.params)
        mib = integer(self.name, params, "mib", 512, 1, 1 << 20)
        if not cluster.local.remote and (why := MemoryHogs.refusal(mib)) is not None:
            raise TargetError(f"{self.name}: {why}")
        token = f"memory-{rand.token(4).hex()}"
        # A local cluster has one machine. With agents, the machines of the targets are meant, by default all machines.
        on = [*targets] or cluster.local.machines() if isinstance(cluster.local, RemoteCluster) else []
        undo = [Undo(self.name, {"token": token, "on": name}) for name in on] or [Undo(self.name, {"token": token})]
        whose = f"the machines of {', '.join(on)}" if on else "the machine"
        return Injection(
            self.name, (), {"token": token, "mib": mib, "on": on}, tuple(undo), quorum_lost=False,
            says=f"{mib} MiB of the memory of {whose} are taken",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        token, mib = injection.args["token"], injection.args["mib"]
        if isinstance(cluster.local, RemoteCluster):
            for name in injection.args["on"]:
                await run_in_thread(cluster.local.take_memory, token, name, mib)
        else:
            await run_in_thread(_hogs(cluster).take, token, mib)
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        token, mib = injection.args["token"], injection.args["mib"]
        if isinstance(cluster.local, RemoteCluster):
            # An agent reports the amount when it frees the memory.
            taken = [await run_in_thread(cluster.local.free_memory, token, name) for name in injection.args["on"]]
            return {"bit": all(held >= mib for held in taken), "mib_taken": sum(taken)}
        taken_here = await run_in_thread(_hogs(cluster).taken, token)
        return {"bit": taken_here >= mib, "mib_taken": taken_here}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if isinstance(cluster.local, RemoteCluster):
            await run_in_thread(cluster.local.free_memory, undo.args["token"], undo.args["on"])
        else:
            await run_in_thread(_hogs(cluster).release, undo.args["token"])


FAULTS: Final[tuple[Fault, ...]] = (CpuThrottle(), MemoryPressure())


def _hogs(cluster: TestCluster) -> MemoryHogs:
    return MemoryHogs(cluster.local.root / "chaos" / "hogs")


def _running(cluster: TestCluster, name: str) -> int:
    pid: Any = cluster.local.processes.pid(name)
    if pid is None:
        raise TargetError(f"{name} is not running now, so it cannot be throttled")
    return int(pid)


# -- control groups ----------------------------------------------------------------------------------------------------
# Each token has its own group, which is created inside the current group of the process. So the process keeps its other
# limits and can be moved back. The group is found again by its name. Version 2 is not used: there a process is in only
# one group for all controllers, so moving it would take it away from its service manager.


#: Prefix of the names of all groups that are created here.
PREFIX: Final = "qd-"

_PERIOD_US: Final = 100_000
_ROOT: Final = Path("/sys/fs/cgroup/cpu")


class CpuGroup:
    """A control group that limits its processes to a share of one processor. Methods raise FaultError if the kernel
    refuses.

    Args:
        token: name of the group, which begins with :data:`PREFIX`.
    """

    def __init__(self, token: str) -> None:
        if not token.startswith(PREFIX):
            raise ConfigError(f"control group {token!r}: the name must begin with {PREFIX}")
        self._token = token

    @staticmethod
    def missing() -> str | None:
        """Return the reason why control groups cannot be used here, or None if they can."""
        if os.geteuid() != 0:
            return "control groups need root"
        if not (_ROOT / "cpu.cfs_quota_us").exists() and not (_ROOT / "cgroup.procs").exists():
            return "this machine has no control groups of version 1 for the processor"
        return None if os.access(_ROOT, os.W_OK) else "control groups are read-only here"

    def throttle(self, pids: Sequence[int], percent: int) -> None:
        """Limit these processes to some percent of one processor. Processes of the same group share that limit.

        Raises:
            FaultError: the kernel refused, or a process is already in another such group. A group inside that one could
                not get more processor time, and the outer group could not be removed first.
        """
        quota = max(1000, _PERIOD_US * percent // 100)
        try:
            for pid in pids:
                now = _ROOT / _path_of(pid).lstrip("/")
                if now.name.startswith(PREFIX) and now.name != self._token:
                    raise FaultError(f"process {pid} is throttled already, by {now.name}: heal that first")
                group = now if now.name == self._token else now / self._token
                group.mkdir(exist_ok=True)
                (group / "cpu.cfs_period_us").write_text(str(_PERIOD_US))
                (group / "cpu.cfs_quota_us").write_text(str(quota))
                (group / "cgroup.procs").write_text(str(pid))
        except OSError as error:
            raise FaultError(f"control group {self._token}: {error.strerror or error}") from error

    def throttled(self) -> int:
        """Return in how many periods the processes wanted more time than they got."""
        lines = [line for group in self._groups() for line in (group / "cpu.stat").read_text().splitlines()]
        return sum(int(line.split()[1]) for line in lines if line.startswith("nr_throttled "))

    def release(self) -> None:
        """Move the processes back to their previous groups and remove the groups. This can be repeated."""
        try:
            for group in self._groups():
                for pid in (group / "cgroup.procs").read_text().split():
                    try:
                        (group.parent / "cgroup.procs").write_text(pid)
                    except ProcessLookupError:
                        pass  # the process ended meanwhile
                group.rmdir()
        except OSError as error:
            raise FaultError(f"control group {self._token}: {error.strerror or error}") from error

    def _groups(self) -> list[Path]:
        return [Path(folder) / self._token for folder, names, _ in os.walk(_ROOT) if self._token in names]


def _path_of(pid: int) -> str:
    """Return the control group that a process is in now. Raises OSError."""
    lines = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if "cpu" in controllers.split(","):
            return path
    return "/"


# -- memory ------------------------------------------------------------------------------------------------------------
# A process takes memory and keeps it in use: at most half of the available memory, and for at most one hour. Local runs
# and chaos agents both use this code. All functions here block.


MIB: Final = 1 << 20
#: Largest share of the available memory that is taken.
_SHARE_MAX: Final = 0.5
_FILLED_S: Final = 30.0
_POLL_S: Final = 0.1
#: The program writes to every page once a second, with a single slice assignment. A Python loop over half a gigabyte
#: would also use a whole processor, but this fault is about memory only.
HOG: Final = """
import os, sys, time
held = bytearray(int(sys.argv[1]))
ends = time.monotonic() + 3600
turn = 0
while time.monotonic() < ends and os.path.exists(sys.argv[2]):
    turn = (turn + 1) % 256
    held[::4096] = bytes([turn]) * len(range(0, len(held), 4096))
    print("filled", flush=True)
    time.sleep(1)
"""


class MemoryHogs:
    """The memory-consuming processes of one folder, by token. Another process can find them again. They end when the
    folder is deleted."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._processes = Processes(folder, folder)

    @staticmethod
    def refusal(mib: int) -> str | None:
        """Return the reason why this amount of memory cannot be taken now, or None if it can."""
        available = int(psutil.virtual_memory().available)
        if mib * MIB <= available * _SHARE_MAX:
            return None
        return f"{mib} MiB of memory: only {available // MIB} MiB are available, and at most half of that may be used"

    def take(self, token: str, mib: int) -> None:
        """Take memory, and return when it is in use.

        Raises:
            FaultError: the amount is too large, or the memory could not be allocated.
        """
        if (why := self.refusal(mib)) is not None:
            raise FaultError(why)
        argv = [sys.executable, "-c", HOG, str(mib * MIB), str(self._folder.resolve())]
        self._processes.start(token, argv, env={}, cwd=Path("/"))
        deadline_s = time.monotonic() + _FILLED_S
        while "filled" not in self._processes.log_tail(token):
            if time.monotonic() > deadline_s or self._processes.pid(token) is None:
                raise FaultError(f"allocating {mib} MiB of memory failed: {self._processes.log_tail(token)}")
            time.sleep(_POLL_S)

    def taken(self, token: str) -> int:
        """Return how many MiB the process holds now."""
        pid = self._processes.pid(token)
        try:
            return int(psutil.Process(pid).memory_info().rss) // MIB if pid is not None else 0
        except psutil.NoSuchProcess:
            return 0

    def release(self, token: str) -> None:
        """Free the memory. This can be repeated."""
        self._processes.stop([token])
        self._processes.log_path(token).unlink(missing_ok=True)
