"""The users of the autoscaled application, and its manifests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from chaos.history import Header, Recorder
from chaos.workload import demand as module
from chaos.workload.demand import Demand
from chaos.workload.demand_app import NAMESPACE, PODS_FIRST, autoscaler, manifests
from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.fakes.api import FakeApi


class Rig:
    """A load whose requests are answered after ``answer_s`` of virtual time."""

    def __init__(self, recorder: Recorder, clock: ManualClock) -> None:
        self.clock, self.api = clock, FakeApi(clock)
        self.demand = Demand(self.api, recorder, clock, SeededRand(1), timeout_s=15)
        self.answer_s = 0.25
        self.marks: list[tuple[str, dict[str, Any]]] = []
        self.node_changes = 0

    async def fetch(self, host: str, port: int, *, timeout_s: float) -> str | None:
        await self.clock.sleep(min(self.answer_s, timeout_s))
        return "no answer" if self.answer_s > timeout_s else None

    def mark(self, name: str, **detail: Any) -> None:
        self.marks.append((name, detail))

    def nodes_changed(self) -> None:
        self.node_changes += 1

    async def send(self, per_s: float, for_s: float) -> None:
        await self.demand.set_rate(per_s, ("127.0.0.1", 1), self.mark, self.nodes_changed)
        await self.wait(for_s)

    async def wait(self, seconds: float) -> None:
        for _ in range(round(seconds * 10)):
            for _ in range(25):
                await asyncio.sleep(0)
            self.clock.advance(0.1)


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    clock = ManualClock()
    with Recorder(tmp_path / "history.jsonl", Header("run", "/", "now", []), clock) as recorder:
        made = Rig(recorder, clock)
        monkeypatch.setattr(module, "fetch", made.fetch)
        yield made
        await made.demand.close()


async def test_slow_answers_do_not_lower_the_rate(rig: Rig) -> None:
    rig.answer_s = 10
    await rig.send(50, for_s=4)
    assert len(rig.demand.waiting) == pytest.approx(200, abs=6)
    assert not rig.demand.timed_out


async def test_a_request_without_an_answer_fails_after_the_timeout_and_is_not_retried(rig: Rig) -> None:
    rig.answer_s = 20
    await rig.send(1, for_s=15.5)
    assert [(op.outcome, op.attempts_failed) for op in rig.demand.requests] == [("fail", 1)]
    assert rig.demand.timed_out


async def test_requests_beyond_the_limit_fail_instead_of_being_skipped(rig: Rig) -> None:
    rig.answer_s = 10
    await rig.send(100, for_s=9)
    assert len(rig.demand.waiting) == 800
    assert {op.error for op in rig.demand.requests} == {"not sent, because 800 requests were waiting"}


async def test_stopping_waits_for_the_outstanding_answers(rig: Rig) -> None:
    rig.answer_s = 2
    await rig.send(10, for_s=1)
    await asyncio.gather(rig.demand.stop(rig.mark), rig.wait(3))
    assert [op.outcome for op in rig.demand.requests] == ["ok"] * 11
    assert (rig.marks[-1], rig.demand.tasks) == (("rate", {"per_s": 0}), [])


async def test_each_change_of_pods_and_nodes_is_recorded_once(rig: Rig) -> None:
    await rig.send(1, for_s=1)
    pod = Pod(metadata=ObjectMeta(name="app-1", namespace=NAMESPACE))
    pod.status.conditions.add(type="PodScheduled", status="False", reason="Unschedulable")
    rig.api.put(pod)
    rig.api.put(Node(metadata=ObjectMeta(name="node-4")))
    await rig.wait(1)
    assert [detail for name, detail in rig.marks if name == "size"] == [
        {"pods": 0, "ready": 0, "unschedulable": 0, "nodes": [], "serving": []},
        {"pods": 1, "ready": 0, "unschedulable": 1, "nodes": ["node-4"], "serving": []},
    ]
    assert rig.node_changes == 1


@pytest.mark.parametrize("count", [1, 2, 3, 4, 20])
@pytest.mark.parametrize("memory_mib", [1024, 7_777, 2**20])
def test_the_first_nodes_hold_six_pods_and_two_more_nodes_hold_the_rest(count: int, memory_mib: int) -> None:
    nodes = [Node(metadata=ObjectMeta(name=f"node-{n}")) for n in range(count + 1)]
    nodes[0].spec.unschedulable = True
    for node in nodes:
        node.status.allocatable["memory"].string = f"{memory_mib}Mi"
        node.status.allocatable["cpu"].string = "2"
    pod = manifests(nodes, has_images=False)[1]["spec"]["template"]["spec"]
    per_node = memory_mib // int(pod["containers"][0]["resources"]["requests"]["memory"].removesuffix("Mi"))
    usable = [node for node in nodes[1:] if f"'{node.metadata.name}'" not in str(pod.get("affinity"))]
    assert PODS_FIRST < len(usable) * per_node == 6 < autoscaler()["spec"]["maxReplicas"] <= 6 + 2 * per_node


def test_the_node_group_may_evict_pods_that_borrow_the_hosts_python() -> None:
    """With images, the last added node stayed for ever, because its pod had hostPath volumes."""
    node = Node(metadata=ObjectMeta(name="node-1"))
    node.status.allocatable["memory"].string = "1Gi"
    node.status.allocatable["cpu"].string = "2"
    template = manifests([node], has_images=True)[1]["spec"]["template"]
    assert all(mount["readOnly"] for mount in template["spec"]["containers"][0]["volumeMounts"])
    assert template["metadata"]["annotations"] == {"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"}
