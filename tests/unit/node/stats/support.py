"""A node whose processes and control groups are plain files."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from controlplane.base.clock import ManualClock
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.usage import UsageMeter
from node.layout import Layout
from node.runtime.base import ContainerInfo, ContainerState
from node.stats.collector import NodeStats
from tests.unit.node.support import make_pod

INTERFACES = "Inter-|\n face |\n  lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n eth0: 100 2 3 4 0 0 0 0 500 6 7 8 0 0 0 0\n"


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def values(text: bytes, **labels: str) -> dict[str, float]:
    """Return the values of the series with these labels, by the name of their metric."""
    samples = [one for family in text_string_to_metric_families(text.decode()) for one in family.samples]
    assert len({(one.name, *sorted(one.labels.items())) for one in samples}) == len(samples), "a series is repeated"
    return {one.name: one.value for one in samples if labels.items() <= one.labels.items()}


async def repeat(scrape: Callable[[], Awaitable[Any]], *, until: Callable[[Any], bool]) -> None:
    """Scrape until the result is the expected one."""
    for _ in range(60_000):
        if until(await scrape()):
            return
        await asyncio.sleep(0.001)
    raise AssertionError("no scrape has had the expected result")


class FakeNode:
    def __init__(self, folder: Path) -> None:
        self.proc, self.groups, self.layout = folder / "proc", folder / "cgroup", Layout(folder / "state")
        self.layout.prepare()
        self.clock = ManualClock()
        self.workers: dict[str, Any] = {}
        self.containers: list[ContainerInfo] = []
        write(self.proc, {"self/net/dev": INTERFACES})
        pods, runtime = SimpleNamespace(workers=self.workers), SimpleNamespace(list_containers=lambda: self.containers)
        meter = UsageMeter(pods, runtime, self.clock, self.proc)
        self.stats = NodeStats("n1", self.layout, pods, runtime, meter, self.clock, self.proc)

    def add_pod(self, name: str, pid: int, **claims: str) -> Pod:
        """Add a pod with the container ``main``, whose ID is ``id-NAME``. ``claims`` are by the name of the volume."""
        pod = make_pod(name)
        uid, now_ms = pod.metadata.uid, self.clock.wall_ms()
        self.workers[uid] = SimpleNamespace(pod=pod, started_at_s=now_ms // 1000, running=True)
        info = ContainerInfo(f"id-{name}", uid, "main", 0, "host", ContainerState.RUNNING, pid, started_at_ms=now_ms)
        self.containers.append(info)
        self.process(pid)
        self.layout.volumes(uid).mkdir(parents=True)
        for volume, claim in claims.items():
            pod.spec.volumes.add(name=volume).volumeSource.persistentVolumeClaim.claimName = claim
            self.layout.persistent_volume(claim).mkdir(exist_ok=True)
            self.layout.volume(uid, volume).symlink_to(self.layout.persistent_volume(claim))
        return pod

    def process(self, pid: int, parent: int = 1, *, cpu_s: int = 0, kib: int = 1) -> None:
        ticks = cpu_s * os.sysconf("SC_CLK_TCK")
        files = {
            "stat": f"{pid} (a) S {parent} 1 1 0 -1 0 9 9 9 9 {ticks} 0 0 0 20 0 1 0 77 88 99\n",
            "smaps_rollup": f"0-1 ---p\nPss: 999 kB\nPss_Anon: {kib} kB\nPss_Shmem: 1 kB\nSwapPss: 2 kB\n",
            "io": "rchar: 999\nread_bytes: 10\nwrite_bytes: 20\n",
        }
        write(self.proc / str(pid), files)

    async def cadvisor(self, **labels: str) -> dict[str, float]:
        self.clock.advance(10)
        return values(await self.stats.cadvisor.get(), **labels)

    async def volumes(self, claim: str) -> dict[str, float]:
        self.clock.advance(10)
        found = values(await self.stats.volumes.get(), namespace="default", persistentvolumeclaim=claim)
        return {name.removeprefix("kubelet_volume_stats_"): value for name, value in found.items()}

    async def summary(self) -> Any:
        self.clock.advance(10)
        return json.loads(await self.stats.summary.get())
