"""Evictions on a node in virtual time. The test sets the node's free resources."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace

import pytest

from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments
from node import metrics
from node.kubelet.eviction import Evictions, observe
from node.layout import Layout
from node.rules.pressure import Observation, parse_soft_thresholds, parse_thresholds
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod

MIB = 1 << 20


class SmallNode:
    """A node with 1 GiB of memory. The test sets what its pods use; the rest is free."""

    def __init__(self, layout: Layout) -> None:
        self.machine = Machine(layout)
        self.used_mib: dict[str, int] = {}
        self.layers_mib: dict[str, int] = {}
        self.evictions = Evictions(
            self.machine.pods,
            layout,
            self,  # type: ignore[arg-type]
            self.machine.clock,
            thresholds=(
                *parse_thresholds("memory.available<100Mi"),
                *parse_soft_thresholds("memory.available<200Mi", "memory.available=30s"),
            ),
            transition_s=60,
            pod_grace_s_max=20,
            look=self._look,
            runtime=self,  # type: ignore[arg-type]
        )
        self._running = asyncio.create_task(self.evictions.run())

    async def run(self, limit: str = "", **used_mib: int) -> None:
        """Run pods with these names, each with a container of the same name."""
        self.used_mib = used_mib
        pods = [make_pod(name) for name in used_mib]
        for pod in pods:
            pod.spec.containers[0].name = pod.metadata.name
            if limit:
                pod.spec.containers[0].resources.limits["ephemeral-storage"].string = limit
        await self.machine.assigned(*pods)

    def _look(self, _state_dir: object) -> dict[str, Observation]:
        # This runs in a thread, so pods may come and go meanwhile.
        running = [one.pod.metadata.name for one in list(self.machine.pods.workers.values()) if one.running]
        free = 1024 - sum(self.used_mib.get(name, 0) for name in running)
        return {"memory.available": Observation(free * MIB, 1024 * MIB)}

    async def usage(self, _node: str) -> SimpleNamespace:
        said = [
            SimpleNamespace(namespace="default", pod=name, container=name, memory_bytes=mib * MIB)
            for name, mib in self.used_mib.items()
        ]
        return SimpleNamespace(containers=said)

    async def layer_bytes(self, container_id: str) -> int:
        return self.layers_mib.get(container_id, 0) * MIB

    def ended(self) -> dict[str, str]:
        """Messages of the evicted pods, by name."""
        said = self.machine.reports.values()
        return {one.name: one.status.message for one in said if one.status.reason == "Evicted"}

    async def until(self, holds: Callable[[], object]) -> None:
        """Advance the clock until the condition holds. The agent reads the disk in real threads."""
        async with asyncio.timeout(60):
            while not holds():
                await self.machine.clock.run_for(1)
                await asyncio.sleep(0.002)

    def has_stopped(self) -> bool:
        return self._running.done()

    async def stop(self) -> None:
        self._running.cancel()
        await asyncio.gather(self._running, return_exceptions=True)
        await self.machine.pods.abandon()


@pytest.fixture
async def node(layout: Layout) -> AsyncIterator[SmallNode]:
    made = SmallNode(layout)
    yield made
    await made.stop()


async def test_the_largest_pod_goes_and_the_others_stay_when_that_is_enough(node: SmallNode) -> None:
    before = metrics.EVICTIONS.by_signal["memory.available"]
    await node.run(small=100, large=500, middle=400)
    await node.until(node.ended)
    assert node.evictions.pressures == ["MemoryPressure"]
    late = make_pod("late")
    late.status.qosClass = "BestEffort"
    node.machine.pods.assigned(Assignments(upserts=[late]))
    await node.until(lambda: "late" in node.ended())
    assert node.ended()["late"] == "The node had condition: [MemoryPressure]. "
    await node.until(lambda: not node.evictions.pressures)  # takes a minute
    assert ("main", 0) not in node.machine.starts()
    node.machine.reports.pop("uid-late")
    (message,) = node.ended().values()
    assert message.startswith("The node was low on resource: memory. Threshold quantity: 100Mi, available: 24Mi. ")
    assert "Container large was using 500Mi" in message
    assert metrics.EVICTIONS.by_signal["memory.available"] == before + 1, "a refused pod is not counted"


async def test_a_node_that_is_a_little_short_for_long_asks_a_pod_to_end_in_its_time(node: SmallNode) -> None:
    began_s = node.machine.clock.monotonic()
    await node.run(large=850)
    await node.until(lambda: node.evictions.pressures)
    assert node.ended() == {}
    await node.until(node.ended)
    assert node.machine.clock.monotonic() - began_s >= 30
    assert "Threshold quantity: 200Mi" in node.ended()["large"]
    await node.until(lambda: node.machine.runtime.stopped)
    assert [grace_s for _, grace_s in node.machine.runtime.stopped] == [5], "its own is less than the longest"


async def test_a_pod_that_writes_more_than_its_limit_goes_and_what_it_wrote_too(
    node: SmallNode, layout: Layout
) -> None:
    before = metrics.EVICTIONS.by_signal["ephemeralcontainerfs.limit"]
    await node.run(limit="1Mi", modest=1, greedy=1)
    for name, size in (("modest", MIB // 2), ("greedy", 2 * MIB)):
        folder = layout.container_dir(f"uid-{name}", name)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "data").write_bytes(b"x" * size)
    await node.until(lambda: node.ended() and not layout.container_dir("uid-greedy", "greedy").exists())
    assert node.ended() == {"greedy": 'Container greedy exceeded its local ephemeral storage limit "1Mi". '}
    assert layout.container_dir("uid-modest", "modest").exists()
    assert metrics.EVICTIONS.by_signal["ephemeralcontainerfs.limit"] == before + 1


async def test_a_pod_that_is_deleted_while_it_is_measured_does_not_end_the_agent(
    node: SmallNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the agent ended with a KeyError."""
    measure = node.usage

    async def slowly(name: str) -> SimpleNamespace:
        said = await measure(name)
        if "short-lived" in node.used_mib:
            node.machine.pods.assigned(Assignments(full=True))
            await node.machine.clock.sleep(5)
        return said

    monkeypatch.setattr(node, "usage", slowly)
    await node.run(**{"short-lived": 1000})
    await node.until(lambda: not node.machine.pods.workers)
    await node.run(large=1000)
    await node.until(lambda: node.ended() or node.has_stopped())
    assert list(node.ended()) == ["large"]


def test_a_real_machine_can_be_measured(layout: Layout) -> None:
    seen = observe(layout.root)
    assert {"memory.available", "nodefs.available", "pid.available"} <= seen.keys()
    assert all(0 <= one.available <= one.capacity for one in seen.values())


@pytest.mark.parametrize("main_limit", ["", "1Gi"])
async def test_a_pod_is_evicted_for_the_limit_of_a_sidecar(node: SmallNode, main_limit: str) -> None:
    pod = make_pod("a")
    sidecar = pod.spec.initContainers.add(name="sidecar", image="host", command=["true"], restartPolicy="Always")
    sidecar.resources.limits["ephemeral-storage"].string = "1Mi"
    if main_limit:
        pod.spec.containers[0].resources.limits["ephemeral-storage"].string = main_limit
    await node.machine.assigned(pod)
    (directory := node.machine.layout.container_dir("uid-a", "sidecar")).mkdir(parents=True, exist_ok=True)
    (directory / "file").write_bytes(b"x" * 2 * MIB)
    await node.until(lambda: "a" in node.ended())
    assert node.ended()["a"].startswith("Container sidecar exceeded")


async def test_the_writable_layer_of_containerd_counts_for_the_limit(node: SmallNode) -> None:
    node.layers_mib["layered-0"] = 2
    await node.run("1Mi", layered=1)
    await node.until(lambda: "layered" in node.ended())
    assert node.ended()["layered"].startswith("Container layered exceeded")
