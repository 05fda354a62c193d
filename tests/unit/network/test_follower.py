"""The pod network follows the Nodes, and reports those that it cannot reach."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.network.follower import PodNetwork
from controlplane.network.plan import ADDRESS_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import Node
from tests.fakes.api import FakeApi
from tests.fakes.threads import run_thread_jobs_inline
from tests.unit.network.follower_support import FakeMachine
from tests.unit.network.plan_support import CLUSTER, node


class Rig:
    def __init__(self, folder: Path, **options: Any) -> None:
        self.api, self.clock, self.machine = FakeApi(), ManualClock(), FakeMachine(folder)
        #: The results of the next probes. Later probes are answered.
        self.results: list[bool] = []
        self.network = PodNetwork(
            self.api, self.machine, "10.0.1.1", str(CLUSTER), clock=self.clock, rand=SeededRand(1), probe=self._probe,
            **options,
        )  # fmt: skip

    async def _probe(self, _source: IPv4Address, _target: IPv4Address) -> bool:
        return self.results.pop(0) if self.results else True

    async def live(self, seconds: int = 0) -> None:
        for second in range(seconds + 1):
            self.clock.advance(min(second, 1))
            for _ in range(40):
                await asyncio.sleep(0)

    def peers(self) -> dict[str, str]:
        return {peer.name: str(peer.address) for peer in self.machine.plans[-1].peers}


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    run_thread_jobs_inline(monkeypatch)
    monkeypatch.setattr("controlplane.network.follower._PAUSE_S", 0)
    made = Rig(tmp_path)
    running = asyncio.create_task(made.network.run())
    await made.live()
    assert made.machine.plans == [], "the settings of the previous agent stay until the ranges are known"
    made.network.assign("240.42.1.0/24", "10.43.0.0/16")
    await made.live()
    yield made
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_nodes_join_change_their_address_and_leave(rig: Rig) -> None:
    await rig.api.create(node(2, "10.0.2.2/24"))
    await rig.live()
    assert rig.peers() == {"m2": "10.0.2.2"}
    moved = await rig.api.get(Node, "m2")
    moved.metadata.annotations[ADDRESS_ANNOTATION] = "10.0.3.2/24"
    await rig.api.update(moved)
    await rig.live()
    assert rig.peers() == {"m2": "10.0.3.2"}
    await rig.api.delete(Node, "m2")
    await rig.live()
    assert rig.peers() == {}


async def test_other_changes_of_a_node_wait_for_the_regular_repair(rig: Rig) -> None:
    labeled = await rig.api.create(node(2, "10.0.2.2/24"))
    await rig.live()
    count = len(rig.machine.plans)
    labeled.metadata.labels["a"] = "b"
    await rig.api.update(labeled)
    await rig.live(29)
    assert len(rig.machine.plans) == count
    await rig.live(1)
    assert len(rig.machine.plans) == count + 1


@pytest.mark.parametrize(("address", "advice"), [("10.0.2.2/24", "UDP port 7409"), ("10.0.1.2/24", "--always-tunnel")])
async def test_a_node_that_misses_two_probes_is_reported_until_it_answers(rig: Rig, address: str, advice: str) -> None:
    rig.results = [False, False]
    await rig.api.create(node(2, address))
    await rig.live()
    assert (rig.results, rig.network.problem) == ([False], "")
    await rig.live(5)
    assert rig.network.problem.startswith("the pods of m2 are unreachable")
    assert advice in rig.machine.recorded_problem()
    await rig.live(5)
    assert (rig.network.problem, rig.machine.recorded_problem()) == ("", "")


async def test_a_node_that_is_down_is_no_problem_of_the_network(rig: Rig) -> None:
    rig.results = [False] * 9
    down = node(2, "10.0.2.2/24")
    down.status.conditions[0].status = "Unknown"
    await rig.api.create(down)
    await rig.live(11)
    assert (rig.peers(), rig.network.problem) == ({"m2": "10.0.2.2"}, "")


async def test_a_node_without_a_tunnel_in_another_subnet_is_reported(rig: Rig) -> None:
    await rig.api.create(node(2, "10.0.2.2"))
    await rig.live()
    assert "needs a tunnel" in rig.network.problem


async def test_settings_that_failed_are_reported_and_tried_again(rig: Rig) -> None:
    rig.machine.problems = ["no VXLAN"]
    await rig.api.create(node(2, "10.0.2.2/24"))
    await rig.live()
    assert rig.network.problem == "no VXLAN"
    rig.machine.problems = []
    await rig.live(5)
    assert rig.network.problem == ""


async def test_a_node_that_changes_all_the_time_causes_one_update_per_pause(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.network.follower._PAUSE_S", 1)
    count = len(rig.machine.plans)
    for number in range(2, 6):
        await rig.api.create(node(number, f"10.0.2.{number}/24"))
        await rig.live()
    await rig.live(1)
    assert (len(rig.machine.plans) - count, len(rig.peers())) == (2, 4)


@pytest.mark.parametrize("pods", ["0.0.0.0/0", "10.0.1.0/24"])
async def test_an_own_range_outside_the_cluster_is_refused_and_reported(rig: Rig, pods: str) -> None:
    with pytest.raises(ValueError, match="outside"):
        rig.network.assign(pods, "10.43.0.0/16")
    await rig.live(30)
    assert str(rig.machine.plans[-1].pods) == "240.42.1.0/24"
    assert pods in rig.network.problem
    rig.network.assign("240.42.1.0/24", "10.43.0.0/16")
    assert rig.network.problem == ""


async def test_a_node_with_an_address_of_the_service_range_is_reported(rig: Rig) -> None:
    await rig.api.create(node(2, "10.43.0.7/24"))
    await rig.live()
    assert rig.network.problem.startswith("the pods of m2 are unreachable: the Service range")


def test_a_node_that_always_tunnels_publishes_no_subnet(tmp_path: Path) -> None:
    assert Rig(tmp_path).network.annotations == {ADDRESS_ANNOTATION: "10.0.1.1/24"}
    assert Rig(tmp_path, always_tunnel=True).network.annotations == {ADDRESS_ANNOTATION: "10.0.1.1/32"}


async def test_a_replica_without_a_node_leaves_the_settings_to_an_agent_on_its_machine(
    rig: Rig, tmp_path: Path
) -> None:
    replica = Rig(tmp_path, is_node=False)
    await replica.api.create(node(1, "10.0.1.1/24"))
    running = asyncio.create_task(replica.network.run())
    await replica.live()
    assert replica.machine.plans == []
    await replica.api.delete(Node, "m1")
    await replica.live()
    running.cancel()
    assert str(replica.machine.plans[-1].pods).startswith("240.42.0.")
