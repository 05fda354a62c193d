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
from collections.abc import Mapping, Sequence
from typing import Any, Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.cpu_groups import PREFIX, CpuGroup
from chaos.cluster.memory_hogs import MemoryHogs
from chaos.cluster.remote import RemoteCluster
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import JSON, Injection, Undo
from chaos.faults.fault import Fault, integer, known
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.local.procfs import stat_of

__all__ = ["FAULTS"]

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
