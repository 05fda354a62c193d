"""Pods that fill the disk, on a node in virtual time. The files are real, and the test sets the size of the disk."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.files.directories import disk_bytes
from controlplane.base.files.preallocation import preallocate
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.consumption import Consumption
from node.kubelet.eviction import Evictions
from node.layout import Layout
from node.rules.pressure import Observation
from node.rules.reserves import RULES
from tests.unit.node.fake_runtime import FakeRuntime
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod

MIB = 1 << 20


class SmallDisk(Consumption):
    """A node whose disk has 100 MiB, and holds all files below ``top``."""

    def __init__(self, layout: Layout, top: Path) -> None:
        self.machine = machine = Machine(layout)
        super().__init__(layout, FakeRuntime(machine.clock))  # without processes, whose open files would count
        self.top, self.readings = top, 0
        self.evictions = Evictions(
            machine.pods, layout, None, machine.clock,  # type: ignore[arg-type]
            thresholds=(), transition_s=5, reserves=[RULES["nodefs.available"]], runtime=machine.runtime,
            consumption=self,
        )  # fmt: skip
        self.running = asyncio.create_task(self.evictions.run())

    async def available(self, signal: str) -> Observation:
        self.readings += 1
        return Observation(max(0, 100 * MIB - disk_bytes(self.top)), 100 * MIB)

    async def until(self, holds: Callable[[], object]) -> None:
        """Advance the clock until the condition holds. The agent reads the disk in real threads."""
        async with asyncio.timeout(60):
            while not holds():
                await self.machine.clock.run_for(0.5)
                await asyncio.sleep(0.001)

    async def write(self, path: Path, mib: int) -> None:
        """Create a file, and let the agent notice it."""
        path.parent.mkdir(parents=True, exist_ok=True)
        preallocate(path, mib * MIB)
        readings = self.readings
        await self.until(lambda: self.readings > readings + 30)

    def evicted(self) -> list[str]:
        return [one.name for one in self.machine.reports.values() if one.status.reason == "Evicted"]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SmallDisk]:
    (layout := Layout(tmp_path / "state")).prepare()
    made = SmallDisk(layout, tmp_path)
    await made.until(layout.reserve.exists)
    yield made
    made.running.cancel()
    await asyncio.gather(made.running, return_exceptions=True)
    await made.machine.pods.abandon()


def with_volume(name: str, host_path: Path | None = None) -> Pod:
    pod = make_pod(name)
    pod.spec.containers[0].name = name
    source = pod.spec.volumes.add(name="data").volumeSource
    if host_path is None:
        source.emptyDir.SetInParent()
    else:
        source.hostPath.path = str(host_path)
    pod.spec.containers[0].volumeMounts.add(name="data", mountPath="/data")
    return pod


@pytest.mark.parametrize("place", [".volumes/data/file", ".logs/hog/0.log", "hog/file", ".tmp/file"])
async def test_the_pod_that_fills_the_disk_is_evicted_and_its_files_are_freed(node: SmallDisk, place: str) -> None:
    layout = node.machine.layout
    await node.machine.assigned(with_volume("large"), with_volume("hog"))
    await node.write(kept := layout.volume("uid-large", "data") / "file", 50)
    await node.write(layout.pod("uid-hog") / place, 45)
    await node.until(lambda: disk_bytes(layout.pod("uid-hog")) < MIB and not node.evictions.pressures)
    assert node.evicted() == ["hog"]
    assert "low on resource: ephemeral-storage" in node.machine.reports["uid-hog"].status.message
    assert kept.exists()


async def test_persistent_data_stay_and_the_node_has_pressure_until_a_user_frees_them(node: SmallDisk) -> None:
    await node.machine.assigned(with_volume("web"), with_volume("hog", node.top / "data"))
    await node.write(node.top / "data/small", 1)
    await node.write(data := node.top / "data/file", 95)
    await node.machine.clock.run_for(60)
    assert (node.evicted(), node.evictions.pressures) == (["hog"], ["DiskPressure"])
    assert disk_bytes(node.machine.layout.reserve) == 0, "the agent has room for its own files"
    data.unlink()
    await node.until(lambda: not node.evictions.pressures and disk_bytes(node.machine.layout.reserve))


async def test_a_disk_that_others_fill_causes_no_eviction_and_no_pressure(node: SmallDisk) -> None:
    await node.machine.assigned(with_volume("web"))
    await node.write(node.machine.layout.volume("uid-web", "data") / "file", 40)
    await node.write(node.top / "films", 60)
    assert (node.evicted(), node.evictions.pressures) == ([], [])


async def test_a_pod_is_not_charged_for_old_files_whose_owner_or_mode_changes_at_its_start(node: SmallDisk) -> None:
    """``fsGroup`` changes all files of a volume, and so do the start scripts of many databases."""
    await node.write(old := node.top / "data/file", 60)
    os.utime(old, (0, 0))
    await node.machine.assigned(with_volume("db", old.parent))
    await node.write(node.top / "films", 35)
    assert node.evicted() == []


async def test_a_pod_is_not_charged_for_the_old_files_of_its_volume(node: SmallDisk) -> None:
    await node.write(old := node.top / "data/file", 40)
    node.machine.clock.advance(max(0, os.stat(old).st_ctime + 2 - node.machine.clock.wall_ms() / 1000))
    await node.machine.assigned(with_volume("db", old.parent))
    await node.write(node.top / "films", 55)
    assert node.evicted() == []


async def test_only_the_containers_of_the_evicted_pod_lose_their_writable_layers(
    node: SmallDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout, runtime = node.machine.layout, node.machine.runtime
    listed = runtime.list_containers
    monkeypatch.setattr(runtime, "list_containers", lambda: [replace(one, log_is_cri=True) for one in listed()])
    await node.machine.assigned(with_volume("web"), with_volume("hog"))
    assert len(listed()) == 2
    await node.write(layout.volume("uid-hog", "data") / "file", 95)
    await node.until(lambda: len(listed()) < 2)
    assert (node.evicted(), [one.pod_uid for one in listed()]) == (["hog"], ["uid-web"])
