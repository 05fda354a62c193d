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
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.cpu_groups import PREFIX
from chaos.cluster.driver import Capability
from chaos.cluster.local import running_pid
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import JSON, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import Parameter, Whole, checked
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
    params: Mapping[str, Parameter] = {
        "percent": Whole("percentage of one processor, 1 to 90; 10 by default", 1, 90, default=10)
    }

    def __init__(self) -> None:
        self._driving: dict[str, asyncio.Task[None]] = {}
        self._stops: dict[str, int] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        percent = checked(self.name, params, self.params)["percent"]
        for name in targets:
            if name not in cluster.driver.names:
                raise ConfigError(f"{self.name}: no process {name!r}; there are: {', '.join(cluster.driver.names)}")
        there = {name for e in cluster.undo.entries if e.injection.fault == self.name for name in e.injection.victims}
        if already := sorted(there & set(targets)):
            # A group inside another group gets no more than the outer one, and would have to be undone first.
            raise TargetError(f"{self.name}: {', '.join(already)} is throttled already: heal that first")
        kernel = cluster.driver.can(Capability.CONTROL_GROUPS)
        token = f"{PREFIX}{rand.token(4).hex()}"
        undo = tuple(Undo(self.name, {"token": token, "name": name, "kernel": kernel}) for name in targets)
        how = "control group" if kernel else "by pausing the process repeatedly"
        return Injection(
            self.name, tuple(targets), {"token": token, "percent": percent, "kernel": kernel}, undo, quorum_lost=False,
            says=f"{', '.join(targets)} get {percent} % of a processor ({how})",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        if args["kernel"]:
            means = await run_in_thread(cluster.processes.throttle, args["token"], injection.victims, args["percent"])
            return {"means": means}
        pids = [running_pid(cluster.local, name) for name in injection.victims]
        for name, pid in zip(injection.victims, pids, strict=True):
            key = f"{args['token']}/{name}"
            self._stops[key] = 0
            self._driving[key] = asyncio.create_task(self._stutter(cluster, key, pid, args["percent"] / 100))
        return {"means": "signals"}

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
        if injection.args["kernel"]:
            times = await run_in_thread(cluster.processes.unthrottle, injection.args["token"], injection.victims)
        else:
            times = sum(count for key, count in self._stops.items() if key.startswith(f"{injection.args['token']}/"))
        return {"bit": times > 0, "times_throttled": times}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        if undo.args["kernel"]:
            await run_in_thread(cluster.processes.unthrottle, undo.args["token"], [undo.args["name"]])
            return
        key = f"{undo.args['token']}/{undo.args['name']}"
        task = self._driving.pop(key, None)
        self._stops.pop(key, None)
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        if undo.args["name"] in cluster.driver.names:
            await run_in_thread(cluster.processes.kill, undo.args["name"], signal.SIGCONT)


class MemoryPressure(Fault):
    """Another process uses much of the machine's memory."""

    name = "memory-pressure"
    doc = "use some MiB of the machine's memory, until healed"
    target = "cluster"
    params: Mapping[str, Parameter] = {
        "mib": Whole(
            "MiB of memory, 512 by default; never more than half of what is available", 1, 1 << 20, default=512
        )
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        mib = checked(self.name, params, self.params)["mib"]
        on = cluster.processes.plan_memory(targets, mib)
        token = f"memory-{rand.token(4).hex()}"
        undo = [Undo(self.name, {"token": token, "on": name}) for name in on] or [Undo(self.name, {"token": token})]
        whose = f"the machines of {', '.join(on)}" if on else "the machine"
        return Injection(
            self.name, (), {"token": token, "mib": mib, "on": on}, tuple(undo), quorum_lost=False,
            says=f"{mib} MiB of the memory of {whose} are taken",
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        await run_in_thread(cluster.processes.take_memory, args["token"], args["on"], args["mib"])
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        taken = await run_in_thread(cluster.processes.free_memory, args["token"], args["on"])
        return {"bit": all(held >= args["mib"] for held in taken), "mib_taken": sum(taken)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        on = [undo.args["on"]] if "on" in undo.args else []
        await run_in_thread(cluster.processes.free_memory, undo.args["token"], on)


FAULTS: Final[tuple[Fault, ...]] = (CpuThrottle(), MemoryPressure())
