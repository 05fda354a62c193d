"""Taint eviction in virtual time: a NoExecute taint evicts the pods that do not tolerate it."""

from __future__ import annotations

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.fakes.world import World, world
from tests.unit.scheduler.objects import pod


def taint(w: World, node: str, *keys: str, effect: str = "NoExecute") -> None:
    """Set exactly these taints on the node, as a user does."""
    stored = w.api.peek(Node, node)
    assert stored is not None
    del stored.spec.taints[:]
    for key in keys:
        stored.spec.taints.add(key=key, value="x", effect=effect)
    w.api.put(stored)


def tolerant(name: str, key: str, seconds: int | None = None) -> Pod:
    made = pod(name, node_name="node-0")
    toleration = made.spec.tolerations.add(key=key, operator="Exists", effect="NoExecute")
    if seconds is not None:
        toleration.tolerationSeconds = seconds
    return made


def left(w: World) -> set[str]:
    return {p.metadata.name for p in w.api.all(Pod)}


async def test_a_taint_evicts_who_does_not_tolerate_it_and_the_others_when_their_time_is_over() -> None:
    """Regression: a NoExecute taint that a user set evicted no pods."""
    async with world(nodes=1) as w:
        await w.lead()
        for each in (
            pod("plain", node_name="node-0"),
            tolerant("always", "repair"),
            tolerant("a-while", "repair", 30),
            tolerant("another", "other"),
        ):
            w.api.put(each)
        await w.settle()
        taint(w, "node-0", "repair", effect="NoSchedule")
        await w.pass_time(1)
        assert left(w) == {"plain", "always", "a-while", "another"}
        taint(w, "node-0", "repair")
        await w.pass_time(1)
        assert left(w) == {"always", "a-while"}
        assert ("delete", "Pod", "default/plain") in w.api.writes
        assert "TaintManagerEviction" in w.events.reasons()
        await w.pass_time(28, step_s=1)
        assert left(w) == {"always", "a-while"}
        await w.pass_time(2, step_s=1)
        assert left(w) == {"always"}


@pytest.mark.quick
async def test_a_taint_that_is_taken_back_in_time_evicts_nobody_and_begins_anew() -> None:
    async with world(nodes=1) as w:
        await w.lead()
        w.api.put(tolerant("a-while", "repair", 30))
        taint(w, "node-0", "repair")
        await w.pass_time(20, step_s=1)
        taint(w, "node-0")
        await w.pass_time(20, step_s=1)
        taint(w, "node-0", "repair")
        await w.pass_time(20, step_s=1)
        assert left(w) == {"a-while"}
        await w.pass_time(11, step_s=1)
        assert left(w) == set()


async def test_of_several_taints_the_one_tolerated_for_the_shortest_time_decides() -> None:
    async with world(nodes=1) as w:
        await w.lead()
        both = tolerant("p", "repair", 100)
        both.spec.tolerations.add(key="other", operator="Equal", value="x", tolerationSeconds=10, effect="NoExecute")
        w.api.put(both)
        taint(w, "node-0", "repair", "other")
        await w.pass_time(9, step_s=1)
        assert left(w) == {"p"}
        await w.pass_time(2, step_s=1)
        assert left(w) == set()


async def test_a_pod_bound_to_a_tainted_node_by_name_goes_too() -> None:
    async with world(nodes=1) as w:
        await w.lead()
        taint(w, "node-0", "repair")
        await w.settle()
        w.api.put(pod("late", node_name="node-0"))
        await w.pass_time(1)
        assert left(w) == set()


async def test_a_pod_that_a_taint_drives_away_is_marked_as_disrupted() -> None:
    async with world(nodes=1) as w:
        await w.lead()
        w.api.put(pod("web", node_name="node-0"))
        await w.settle()
        w.kubelet_runs = False
        taint(w, "node-0", "broken")
        await w.settle()
        (gone,) = w.api.all(Pod)
        assert gone.metadata.HasField("deletionTimestamp")
        (said,) = (c for c in gone.status.conditions if c.type == "DisruptionTarget")
        assert (said.status, said.reason) == ("True", "DeletionByTaintManager")


async def test_a_pod_stays_on_a_node_that_is_not_ready_for_five_minutes_unless_it_says_otherwise() -> None:
    not_ready = "node.kubernetes.io/not-ready"
    async with world(nodes=1) as w:
        await w.lead()
        for each in (pod("plain", node_name="node-0"), tolerant("hasty", not_ready, 10), tolerant("always", not_ready)):
            w.api.put(each)
        taint(w, "node-0", not_ready)
        await w.pass_time(5, step_s=1)
        assert left(w) == {"plain", "hasty", "always"}
        await w.pass_time(290, step_s=5)
        assert left(w) == {"plain", "always"}
        await w.pass_time(10, step_s=1)
        assert left(w) == {"always"}
