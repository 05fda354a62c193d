"""Faults of manager processes strike only the chosen manager, and not its replica."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.cluster.managers import manager_process
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import Injection
from chaos.faults import fault_named
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.local.procfs import stat_of
from tests.unit.chaos.faults import rig

#: Prints a line when it starts, and one for each signal. A signal handler could not do this: it may be called while the
#: program is still printing the previous line.
CHILD = """
import signal
signal.signal(signal.SIGUSR2, lambda *_: None)  # the fault waits until the manager has a handler
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR2})
print("up", flush=True)
while signal.sigwait({signal.SIGUSR2}):
    print("signal", flush=True)
"""
#: A fake replica with two children, one of which has the manager's name.
REPLICA = f"""
import subprocess, sys
subprocess.Popen([sys.executable, "-c", {CHILD!r}, "another"])
subprocess.Popen([sys.executable, "-c", {CHILD!r}, "controlplane.manager"]).wait()
"""


class Replica:
    """The process of r3 and the process of its manager."""

    def __init__(self, cluster: TestCluster, local: rig.FakeCluster) -> None:
        self.process = Popen([sys.executable, "-c", REPLICA], stdout=PIPE, start_new_session=True)
        self.said()
        self.said()
        local.processes.pids["r3"] = self.process.pid
        found = manager_process(cluster.local, "r3")
        assert found is not None
        self.manager = found

    def said(self) -> bytes:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    async def until_going_on(self) -> None:
        """Wait until the manager runs again: a signal takes some time to arrive."""
        while (stat := stat_of(self.manager[0])) is not None and stat.state == "T":  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@pytest.fixture
def on(tmp_path: Path) -> tuple[TestCluster, rig.FakeCluster]:
    cluster, local = rig.cluster(tmp_path)
    cluster.clock = SystemClock()  # the kernel delivers signals in real time
    return cluster, local


@pytest.fixture
def replica(on: tuple[TestCluster, rig.FakeCluster]) -> Iterator[Replica]:
    made = Replica(*on)
    with made.process:
        yield made
        os.killpg(made.process.pid, signal.SIGKILL)


def planned(cluster: TestCluster, fault: str, *targets: str) -> Injection:
    return fault_named(fault).plan(cluster, targets or ("r3",), {}, SeededRand(1))


async def test_a_killed_manager_costs_no_replica(on: tuple[TestCluster, rig.FakeCluster], replica: Replica) -> None:
    cluster, local = on
    fault, injection = fault_named("kill-manager"), planned(cluster, "kill-manager")
    assert (injection.says, injection.undo) == ("kill -9 the manager of r3, the appointed one", ())
    assert "down" not in injection.args
    assert (await fault.proof(cluster, injection))["bit"] is False
    await fault.inject(cluster, injection)
    assert replica.process.wait(60) == 0  # the replica ends when its manager has ended
    assert (await fault.proof(cluster, injection))["bit"] is True
    assert local.calls == []
    with pytest.raises(TargetError, match="the manager of r3 has ended since"):
        await fault.inject(cluster, injection)


async def test_a_paused_manager_goes_on_when_healed(on: tuple[TestCluster, rig.FakeCluster], replica: Replica) -> None:
    cluster, _ = on
    fault, injection = fault_named("pause-manager"), planned(cluster, "pause-manager")
    await fault.inject(cluster, injection)
    assert (await fault.proof(cluster, injection))["bit"] is True
    for _ in range(2):
        await fault.undo(cluster, injection.undo[0])
    await replica.until_going_on()
    assert (await fault.proof(cluster, injection))["bit"] is False


@pytest.mark.parametrize(
    ("fault", "spec"), [("kill-binding", "bind.before=kill"), ("spin-binding", "bind.before=spin")]
)
async def test_a_manager_is_told_of_failpoints_and_told_again_when_they_are_off(
    on: tuple[TestCluster, rig.FakeCluster], replica: Replica, fault: str, spec: str
) -> None:
    """Regression: only the replica received the failpoints, but the scheduler runs in the manager."""
    cluster, local = on
    injection = planned(cluster, fault)
    assert await fault_named(fault).inject(cluster, injection) == {"office_at_kill": "40"}
    assert (local.calls, replica.said()) == ([f"arm r3 {spec}"], b"signal")
    await fault_named(fault).undo(cluster, injection.undo[0])
    assert (local.calls[1:], replica.said()) == (["arm r3"], b"signal")


def test_what_has_no_manager_is_refused(on: tuple[TestCluster, rig.FakeCluster]) -> None:
    with pytest.raises(TargetError, match="r1 has no manager process on this machine now"):
        planned(on[0], "kill-manager", "r1")
    with pytest.raises(ConfigError, match="node-1 is not a control-plane replica"):
        planned(on[0], "pause-manager", "node-1")
