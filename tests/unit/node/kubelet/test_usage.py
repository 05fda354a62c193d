"""The resource usage of containers, read from a fake /proc."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from controlplane.base.clock import ManualClock
from node.kubelet.usage import UsageMeter
from node.runtime.base import ContainerInfo, ContainerState
from tests.unit.node.support import make_pod
from tests.waiting import eventually

TICKS_S = os.sysconf("SC_CLK_TCK")
MIB = 1 << 20


class Machine:
    """Processes in the form in which Linux shows them, and one pod with two containers."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.clock = ManualClock()
        self.containers: list[ContainerInfo] = []
        workers = {"uid-web-1": SimpleNamespace(pod=make_pod("web-1"))}
        runtime = SimpleNamespace(list_containers=lambda: self.containers)
        self.meter = UsageMeter(SimpleNamespace(workers=workers), runtime, self.clock, root)

    def run(self, name: str, pid: int, state: ContainerState = ContainerState.RUNNING) -> None:
        started_ms = self.clock.wall_ms()
        self.containers.append(
            ContainerInfo(name, "uid-web-1", name, 0, "host", state, pid=pid, started_at_ms=started_ms)
        )

    def process(self, pid: int, parent: int, *, user_s: float = 0, children_s: float = 0, mib: int = 0) -> None:
        folder = self.root / str(pid)
        folder.mkdir(exist_ok=True)
        times = f"{user_s * TICKS_S:.0f} 0 {children_s * TICKS_S:.0f} 0"
        (folder / "stat").write_text(f"{pid} (a) b) S {parent} 1 1 0 -1 4194304 9 9 9 9 {times} 20 0 1 0 77 88 99\n")
        (folder / "smaps_rollup").write_text(f"0-1 ---p\nRss: 999999 kB\nPss_Anon: {mib * 1024} kB\nPss_Shmem: 0 kB\n")

    async def used(self) -> dict[str, tuple[int, int]]:
        """Usage by container: thousandths of a processor, MiB."""
        told = await self.meter.usage("n1")
        assert told.cpu_nanocores == sum(one.cpu_nanocores for one in told.containers)
        assert told.memory_bytes == sum(one.memory_bytes for one in told.containers)
        return {c.container: (round(c.cpu_nanocores / 1e6), c.memory_bytes // MIB) for c in told.containers}


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


async def test_a_container_is_its_process_and_the_descendants(machine: Machine) -> None:
    machine.run("main", 10)
    machine.run("side", 20)
    machine.run("done", 30, ContainerState.EXITED)
    machine.process(10, 1, user_s=1, children_s=2, mib=3)
    machine.process(11, 10, user_s=1, mib=4)
    machine.process(12, 11, user_s=1, mib=5)
    machine.process(20, 1, mib=1)
    machine.process(30, 1, user_s=100, mib=100)
    machine.clock.advance(10)
    assert await machine.used() == {"main": (500, 12), "side": (0, 1)}


async def test_processor_time_is_that_of_the_last_while_and_not_of_a_whole_life(machine: Machine) -> None:
    machine.run("main", 10)
    machine.process(10, 1, user_s=1_000)
    running = asyncio.create_task(machine.meter.run())
    for _ in range(3):
        await eventually(lambda: machine.clock._sleepers)
        machine.clock.advance(15)
    await eventually(lambda: machine.clock._sleepers)
    machine.process(10, 1, user_s=1_005)
    machine.clock.advance(10)
    told = await machine.meter.usage("n1")
    assert (told.node, told.window_ms, told.at_ms) == ("n1", 25_000, machine.clock.wall_ms())
    assert await machine.used() == {"main": (200, 0)}
    running.cancel()


async def test_a_caller_that_asks_every_two_seconds_gets_the_usage_of_these_seconds(machine: Machine) -> None:
    machine.run("main", 10)
    seen = []
    for used_s in (0, 0, 0, 2, 2):
        machine.clock.advance(2)
        machine.process(10, 1, user_s=used_s)
        await machine.meter.usage("n1", 15)  # the request of another autoscaler changes nothing
        told = await machine.meter.usage("n1", 2)
        seen.append((told.window_ms, told.cpu_nanocores // 10**6))
    assert seen == [(2000, 0), (2000, 0), (2000, 0), (2000, 1000), (2000, 0)]
    assert await machine.used() == {"main": (200, 0)}


async def test_a_process_that_ends_meanwhile_is_no_failure(machine: Machine) -> None:
    machine.run("main", 10)
    (machine.root / "10").mkdir()
    assert await machine.used() == {"main": (0, 0)}
