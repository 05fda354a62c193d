"""A cloud that refuses single calls, limits their rate, or lists new machines late."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest

from controlplane.cloud.provider import CloudError, CloudProvider, Instance, NodeGroup
from controlplane.pb.k8s.core_v1_pb2 import Node
from tests.unit.cloud.elastic_support import Cloud, Site, play
from tests.unit.cloud.manager_support import World, at_work
from tests.unit.controllers.objects import node

GROUP = NodeGroup("g", (), 1, 3, scan_interval_s=10)


class Routed(CloudProvider):
    """Fails the calls in ``failing``, and records the times of all calls."""

    name = "x"

    def __init__(self, world, *failing, error=CloudError):
        super().__init__()
        self.world, self.failing, self.error = world, set(failing), error
        self.table, self.calls, self.exists = {}, {}, True

    def _call(self, what):
        self.calls.setdefault(what, []).append(self.world.api.clock.monotonic())
        if what in self.failing:
            raise self.error("refused")

    async def instance(self, node):
        self._call(f"instance {node.metadata.name}")
        return Instance(f"x://{node.metadata.name}") if self.exists else None

    @property
    def routes(self):
        return self

    async def list(self):
        self._call("list")
        return self.table

    async def add(self, node):
        self._call(f"add {node.metadata.name}")
        self.table[node.metadata.name] = node.spec.podCIDR

    async def remove(self, name):
        self._call(f"remove {name}")
        del self.table[name]


def world_with_nodes(count):
    world = World()
    for number in range(count):
        made = node(f"n{number}")
        made.spec.podCIDR = f"10.42.{number}.0/24"
        world.api.put(made)
    return world


async def pass_time(world, seconds):
    for _ in range(seconds):
        world.api.clock.advance(1)
        for _ in range(30):
            await asyncio.sleep(0)


@pytest.mark.parametrize("error", [CloudError, KeyError])
@pytest.mark.provokes("KeyError: 'refused'")
async def test_a_refused_route_gets_an_event_and_delays_no_other_route(error):
    world = world_with_nodes(3)
    cloud = Routed(world, "add n0", "remove gone", error=error)
    cloud.table = {"gone": "10.42.9.0/24", "n2": "10.42.8.0/24"}
    async with at_work(world, lambda: cloud):
        await pass_time(world, 12)
        assert cloud.table == {"gone": "10.42.9.0/24", "n1": "10.42.1.0/24", "n2": "10.42.2.0/24"}
        assert {reason for reason, _ in world.events.said} == {"FailedToCreateRoute", "FailedToDeleteRoute"}
        cloud.failing.clear()
        await pass_time(world, 65)
    assert sorted(cloud.table) == ["n0", "n1", "n2"]


@pytest.mark.parametrize(
    ("call", "reason"),
    [("instance n0", "FailedToGetInstance"), ("list", "FailedToListRoutes"), ("add n0", "FailedToCreateRoute")],
)
async def test_a_failing_call_gets_an_event_and_is_repeated_with_growing_pauses(call, reason):
    world = world_with_nodes(1)
    cloud = Routed(world, call)
    async with at_work(world, lambda: cloud):
        await pass_time(world, 300)
    pauses_s = [later - earlier for earlier, later in pairwise(cloud.calls[call])]
    assert len(pauses_s) < 12
    assert pauses_s[0] < 10 < 55 < pauses_s[-1] < 70
    assert {said for said, _ in world.events.said} == {reason}


def test_failing_groups_are_listed_with_growing_pauses(monkeypatch):
    calls = []

    async def refuse(_cloud):
        calls.append(1)
        raise CloudError("rate limit exceeded")

    async def story(site):
        await asyncio.sleep(200)
        assert len(calls) < 10

    monkeypatch.setattr(Cloud, "list", refuse)
    play(story)


@pytest.mark.parametrize("provider_id", ["", "x://new"])
async def test_a_new_node_is_kept_and_initialized_although_the_cloud_finds_it_late(provider_id):
    world = World()
    made = node("new")
    made.spec.providerID, made.status.conditions[0].status = provider_id, "False"
    made.metadata.creationTimestamp.seconds = world.api.clock.wall_ms() // 1000
    world.api.put(made)
    cloud = Routed(world)
    cloud.exists = False
    async with at_work(world, lambda: cloud):
        await pass_time(world, 300)
        cloud.exists = True
        await pass_time(world, 10)
        assert world.node("new").spec.providerID == "x://new"
        cloud.exists = False
        await pass_time(world, 60)
    assert world.api.peek(Node, "new") is None


def lag(monkeypatch, seconds):
    """Let each list lack the machines that are younger than ``seconds()``."""

    async def late_list(cloud):
        site, lag_s = cloud._site, seconds()
        young = {name for name, at_s in site.added[1:] if site.clock.monotonic() - at_s < lag_s}
        return [replace(GROUP, nodes=tuple(one for one in site.machines if one not in young))]

    monkeypatch.setattr(Cloud, "list", late_list)


@pytest.mark.parametrize("seed", range(4))
def test_only_needed_machines_are_bought_under_random_lag_and_changes_of_the_leader(monkeypatch, seed):
    chance = random.Random(seed)
    pods = 6 if seed == 3 else 2  # each needs a machine

    async def story(site):
        site.boot_s, site.failure_rate = (30, 500, 500, 90)[seed], 0.1
        await site.scale(pods, cpu="3")
        for _ in range(6):
            await asyncio.sleep(chance.uniform(60, 140))
            await site.elect()
        assert len(site.added) == min(pods, GROUP.size_max)
        assert not site.removed

    lag(monkeypatch, lambda: 300 if seed % 2 else chance.choice([0, 300]))
    play(story, seed=seed)


def test_a_machine_is_not_bought_again_after_a_call_without_an_answer(monkeypatch):
    class Silent(Site):
        async def add_machine(self):
            await super().add_machine()
            if len(self.machines) > 1:
                raise CloudError("the cloud does not answer") from TimeoutError()

    async def story(site):
        site.boot_s = 200
        await site.scale(2, cpu="3")
        await asyncio.sleep(150)
        assert site.machines == ["m1", "m2"]
        assert Counter(site.events.reasons())["FailedToScaleUpGroup"] == 1

    lag(monkeypatch, lambda: 300)
    play(story, site_class=Silent)


def test_a_machine_that_the_cloud_never_lists_is_bought_again(monkeypatch):
    async def story(site):
        site.boot_s = None
        await site.scale(2, cpu="3")
        await site.until(lambda: len(site.added) == 3, 420)

    lag(monkeypatch, lambda: 10_000)
    play(story)
