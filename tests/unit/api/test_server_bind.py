"""Binding pods to nodes: each pod is checked and written on its own."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from controlplane.api.binding import _COMMITS_MAX
from controlplane.kube.errors import ApiError, InvalidError, UnavailableError
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.server_bind_support import bind, binding
from tests.unit.api.support import Cluster, node, pod


async def test_a_bound_pod_has_its_node_and_the_condition(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    assert await bind(cluster, binding("a")) == ["bound"]
    bound = await cluster.get("pods", "a")
    assert bound.spec.nodeName == "n1"
    condition = bound.status.conditions[0]
    assert (condition.type, condition.status) == ("PodScheduled", "True")
    assert condition.lastTransitionTime.seconds == cluster.clock.wall_ms() // 1000


async def test_a_bound_pod_loses_its_nomination_and_gets_the_zone_if_it_reads_it(cluster: Cluster) -> None:
    zoned = node("n1")
    zoned.metadata.labels.update({"topology.kubernetes.io/zone": "north", "disk": "fast"})
    await cluster.create(zoned)
    reader, other = pod("a"), await cluster.create(pod("b"))
    variable = reader.spec.containers[0].env.add(name="ZONE")
    variable.valueFrom.fieldRef.fieldPath = "metadata.labels['topology.kubernetes.io/zone']"
    nominated = await cluster.create(reader)
    nominated.status.nominatedNodeName = "n2"
    await cluster.api.update_status(api_pb2.UpdateRequest(object=api_pb2.Object(pod=nominated)))
    await bind(cluster, binding("a"), binding("b"))
    assert (await cluster.get("pods", "b")).metadata.labels == other.metadata.labels
    bound = await cluster.get("pods", "a")
    assert bound.metadata.labels == {**nominated.metadata.labels, "topology.kubernetes.io/zone": "north"}
    assert not bound.status.nominatedNodeName


async def test_each_failed_binding_has_its_own_reason(cluster: Cluster) -> None:
    made = await cluster.create(pod("ok"))
    await cluster.create(pod("taken", node="n2"))
    leaving = pod("leaving")
    leaving.metadata.finalizers.append("example.com/a")
    await cluster.create(leaving)
    await cluster.delete("pods", "leaving")
    changed = await cluster.create(pod("changed"))
    await cluster.patch("pods", "changed", {"metadata": {"labels": {"a": "b"}}})
    assert await bind(
        cluster,
        binding("ok", uid=made.metadata.uid, resource_version=made.metadata.resourceVersion),
        binding("taken"),
        binding("leaving"),
        binding("changed", resource_version=changed.metadata.resourceVersion),
        binding("missing"),
    ) == ["bound", "AlreadyBound", "Deleted", "Conflict", "NotFound"]
    assert (await cluster.get("pods", "taken")).spec.nodeName == "n2"


async def test_another_pod_of_the_same_name_is_not_bound(cluster: Cluster) -> None:
    old = await cluster.create(pod("a"))
    await cluster.delete("pods", "a")
    await cluster.create(pod("a"))
    assert await bind(cluster, binding("a", uid=old.metadata.uid)) == ["NotFound"]


async def test_a_pod_is_bound_once(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    results = await asyncio.gather(*(bind(cluster, binding("a", f"n{i}")) for i in range(5)))
    assert sorted(r[0] for r in results) == ["AlreadyBound"] * 4 + ["bound"]
    assert await bind(cluster, binding("a", (await cluster.get("pods", "a")).spec.nodeName)) == ["bound"]


async def test_a_pod_that_changes_during_its_binding_is_bound_in_its_new_state(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    bound, _ = await asyncio.gather(
        bind(cluster, binding("a")), cluster.patch("pods", "a", {"metadata": {"labels": {"x": "y"}}})
    )
    assert bound == ["bound"]
    after = await cluster.get("pods", "a")
    assert (after.spec.nodeName, dict(after.metadata.labels)) == ("n1", {"x": "y"})


async def test_a_watch_that_breaks_after_one_binding_gets_the_others_when_it_resumes(cluster: Cluster) -> None:
    for name in "abc":
        await cluster.create(pod(name))
    await bind(cluster, *map(binding, "abc"))
    seen = (await cluster.get("pods", "a")).metadata.resourceVersion
    await cluster.create(pod("later"))
    await cluster.create(pod("last"))
    async with cluster.api.watch(api_pb2.WatchRequest(resource="pods", resource_version=seen)) as events:
        assert [(await anext(events)).object.pod.metadata.name for _ in range(2)] == ["b", "c"]


async def test_bindings_do_not_wait_for_each_other_so_that_they_can_share_a_log_entry(cluster: Cluster) -> None:
    names = [f"p{index}" for index in range(_COMMITS_MAX + 1)]
    for name in names:
        await cluster.create(pod(name))
    cluster.raft.hold()
    with mock.patch.object(cluster.raft, "propose", wraps=cluster.raft.propose) as propose:
        bound = asyncio.create_task(bind(cluster, *map(binding, names)))
        for _ in range(len(names)):
            await asyncio.sleep(0)
        assert propose.call_count == _COMMITS_MAX
    cluster.raft.release()
    assert await bound == ["bound"] * len(names)


@pytest.mark.parametrize(("names", "is_unknown"), [("a", False), ("ab", True)])
async def test_a_failure_says_whether_some_pods_may_be_bound(cluster: Cluster, names: str, is_unknown: bool) -> None:
    for name in names:
        await cluster.create(pod(name))
    cluster.raft.fail_next()
    with pytest.raises(UnavailableError) as failure:
        await bind(cluster, *map(binding, names))
    assert failure.value.unknown_outcome == is_unknown


async def test_a_dry_run_binds_nothing(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    response = await cluster.api.bind(
        api_pb2.BindRequest(bindings=[binding("a"), binding("b")], options=api_pb2.WriteOptions(dry_run=True))
    )
    assert [r.bound for r in response.results] == [True, False]
    assert not (await cluster.get("pods", "a")).spec.nodeName


@pytest.mark.parametrize(
    ("bindings", "said"),
    [
        ([binding("a", "")], r"bindings\[0\].node_name: Required value"),
        ([binding("")], r"bindings\[0\].name: Invalid value"),
        ([binding("a"), binding("a", "n2")], r'bindings\[1\]: Duplicate value: "default/a"'),
    ],
)
async def test_a_malformed_binding_is_named(cluster: Cluster, bindings: list[api_pb2.Binding], said: str) -> None:
    with pytest.raises(ApiError, match=said):
        await bind(cluster, *bindings)


async def test_a_bound_pod_stays_on_its_node(cluster: Cluster) -> None:
    made = await cluster.create(pod("a", node="n1"))
    made.spec.nodeName = "n2"
    with pytest.raises(InvalidError, match=r"changed: spec\.nodeName"):
        await cluster.update(made)
