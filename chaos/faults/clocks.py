"""Faults of clocks: the wall clock jumps, the wall clock runs fast or slow, or the monotonic clock jumps ahead.

Each process gets its own clock through libfaketime; the machine's clock is never changed. A process that was not
started under libfaketime is restarted first, and a leader gets its leadership back. Failures during that restart still
count: the cluster must tolerate it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.selectors import TargetError, quorum_lost
from chaos.cluster.undo import JSON, Injection, Undo
from chaos.faults.fault import Fault
from chaos.faults.process import restart
from chaos.parameters import Number, Parameter, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.qd.local_cluster.faults.clocks import Clocks, library

__all__ = ["FAULTS"]

#: libfaketime reads its file once a second.
_TAKEN_UP_S: Final = 1.2


class _OnClock(Fault):
    target = "leader"
    monotonic = False

    def missing(self, cluster: TestCluster) -> str | None:
        return None if library() is not None else "not installed: libfaketime (Debian package faketime)"

    def _planned(self, cluster: TestCluster, targets: Sequence[str], wrong: dict[str, float], what: str) -> Injection:
        for name in targets:
            if name not in {*cluster.seen.replicas, *cluster.seen.nodes}:
                raise ConfigError(
                    f"{self.name}: {name} is neither a control-plane replica nor a node, so its clock cannot be changed"
                )
        there = {name for e in cluster.undo.entries if e.injection.fault in _NAMES for name in e.injection.victims}
        if already := sorted(there & set(targets)):
            # There is one file for each process: undoing the first fault would also correct the clock for the second.
            raise TargetError(f"{self.name}: the clock of {', '.join(already)} is already wrong: heal that first")
        fresh = [name for name in targets if not self._prepared(cluster, name)]
        first = f" ({', '.join(fresh)} restarted first)" if fresh else ""
        return Injection(
            self.name, tuple(targets),
            # A replica does not serve during its restart: a fault drawn at the same time must not take another replica
            # out of service.
            {"wrong": wrong, "down": [name for name in fresh if name in cluster.seen.replicas]},
            tuple(Undo(self.name, {"name": name}) for name in targets),
            quorum_lost=any(quorum_lost(cluster.seen, [name]) for name in fresh if name in cluster.seen.replicas),
            says=f"{what} of {', '.join(targets)}{first}",
        )  # fmt: skip

    def _prepared(self, cluster: TestCluster, name: str) -> bool:
        pid = cluster.processes.pid(name)
        return pid is not None and Clocks.faked(pid) == ("monotonic" if self.monotonic else "wall")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        clocks, restarted = cluster.local.clocks, []
        for name in injection.victims:
            if not self._prepared(cluster, name):
                await restart(cluster, name, lambda name=name: clocks.set(name, monotonic=self.monotonic))  # type: ignore[misc]
                restarted.append(name)
        for name in injection.victims:
            await run_in_thread(clocks.set, name, **injection.args["wrong"], monotonic=self.monotonic)
        await cluster.clock.sleep(_TAKEN_UP_S)
        return {"restarted_first": restarted} if restarted else {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """Report whether every victim that runs has a clock of its own."""
        pids = {name: cluster.processes.pid(name) for name in injection.victims}
        faked = {name: Clocks.faked(pid) for name, pid in pids.items() if pid is not None}
        return {"bit": bool(faked) and all(faked.values()), "clocks": faked, **injection.args["wrong"]}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """Set the clock right. The process stays under libfaketime until its next start."""
        name = undo.args["name"]
        pid = cluster.processes.pid(name)
        if pid is not None and Clocks.faked(pid):
            await run_in_thread(cluster.local.clocks.right, name)
        else:
            await run_in_thread(cluster.local.clocks.clear, name)


class ClockStep(_OnClock):
    """The wall clock jumps, as if an administrator had set it."""

    name = "clock-step"
    doc = "change the wall clock by some seconds, until healed"
    params: Mapping[str, Parameter] = {
        "step_s": Number("seconds, 3600 by default; negative: backwards", -10_000_000, 10_000_000, default=3600)
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        step_s = checked(self.name, params, self.params)["step_s"]
        return self._planned(cluster, targets, {"offset_s": step_s}, f"a jump of {step_s:+g} s of the wall clock")


class ClockSkew(_OnClock):
    """The wall clock runs too fast or too slow, like a defective quartz clock."""

    name = "clock-skew"
    doc = "make the wall clock run too fast or too slowly, until healed"
    params: Mapping[str, Parameter] = {
        "rate": Number("seconds on this clock per real second, 2 by default", 0.1, 10, default=2)
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        rate = checked(self.name, params, self.params)["rate"]
        if rate == 1:
            raise ConfigError(f"{self.name}: rate must not be 1, which changes nothing")
        return self._planned(cluster, targets, {"rate": rate}, f"a wall clock {rate:g} times as fast")


class MonotonicJump(_OnClock):
    """Both clocks jump ahead, as if the machine had been suspended and resumed."""

    name = "monotonic-jump"
    doc = "move both clocks forward, as after a frozen machine; healing restarts the process with the right time"
    monotonic = True
    params: Mapping[str, Parameter] = {"jump_s": Number("seconds, 5 by default", 0.1, 100_000, default=5)}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        jump_s = checked(self.name, params, self.params)["jump_s"]
        return self._planned(cluster, targets, {"offset_s": jump_s}, f"a jump of {jump_s:g} s of both clocks")

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """Restart the process without libfaketime: a monotonic clock cannot be set back."""
        name = undo.args["name"]
        pid = cluster.processes.pid(name)
        if pid is not None and Clocks.faked(pid):
            await restart(cluster, name, lambda: cluster.local.clocks.clear(name), keep_leader=False)
        else:
            await run_in_thread(cluster.local.clocks.clear, name)


FAULTS: Final[tuple[Fault, ...]] = (ClockStep(), ClockSkew(), MonotonicJump())
_NAMES: Final = frozenset(fault.name for fault in FAULTS)
