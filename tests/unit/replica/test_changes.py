"""A standby manager gets the changes of all kinds, complete up to one revision."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.client.fenced import MANAGER_KEY
from controlplane.kube.kinds import unwrap_any
from controlplane.pb.etcd.rpc_pb2 import CompactionRequest
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import ChangesRequest, ChangesResponse
from controlplane.pb.quarterdeck.v1.api_pb2 import Object
from controlplane.replica import changes
from tests.unit.api.support import Cluster, config_map, node, pod, service


async def until_appointment(cluster: Cluster, **since: int) -> ChangesResponse:
    until = await cluster.put_raw(MANAGER_KEY, b"r2")
    reader = changes.ChangeReader(cluster.kv, cluster.api.served_kinds, cluster.clock)
    return await reader.read(ChangesRequest(since=since, until=until))


def names(answer: ChangesResponse) -> dict[str, list[str]]:
    """The names of the changed objects by resource. Those of deleted objects begin with a minus."""
    return {
        kind.resource: [f"-{one.name}" for one in kind.deleted]
        + [unwrap_any(Object.FromString(one)).metadata.name for one in kind.objects]
        for kind in answer.kinds
    }


async def test_only_the_newest_state_of_each_object_of_the_requested_kinds_is_sent():
    cluster = await Cluster().start()
    start = cluster.kv.revision
    for made in (pod("kept"), pod("gone"), config_map("other"), node("n"), service("s")):
        await cluster.create(made)
    newest = await cluster.patch("pods", "kept", {"metadata": {"labels": {"a": "b"}}})
    await cluster.delete("pods", "gone")
    answer = await until_appointment(cluster, pods=start, nodes=start, services=start, endpoints=start, jobs=start)
    assert names(answer) == {"pods": ["-gone", "kept"], "nodes": ["n"], "services": ["s"]}
    assert [Object.FromString(kind.objects[0]).pod for kind in answer.kinds if kind.resource == "pods"] == [newest]
    assert (answer.revision, answer.more) == (cluster.kv.revision, False)


async def test_each_kind_continues_at_its_own_revision():
    cluster = await Cluster().start()
    start = cluster.kv.revision
    for made in (pod("listed"), config_map("new")):
        await cluster.create(made)
    assert names(await until_appointment(cluster, pods=cluster.kv.revision, configmaps=start)) == {
        "configmaps": ["new"]
    }


async def test_a_value_that_is_no_object_counts_as_a_deletion():
    cluster = await Cluster().start()
    await cluster.create(pod("p"))
    start = cluster.kv.revision
    await cluster.put_raw(b"/registry/pods/default/p", b"garbage")
    assert names(await until_appointment(cluster, pods=start)) == {"pods": ["-p"]}


async def test_kinds_that_are_compacted_unknown_or_ahead_of_the_store_must_be_listed_again():
    cluster = await Cluster().start()
    now = cluster.kv.revision
    await cluster.kv.compact(CompactionRequest(revision=now))
    answer = await until_appointment(cluster, pods=1, nodes=now, gadgets=now, jobs=now + 100)
    assert (sorted(answer.expired), answer.more) == (["gadgets", "jobs", "pods"], True)


async def test_a_standby_that_is_ahead_of_a_restored_store_lists_again():
    cluster = await Cluster().start()
    reader = changes.ChangeReader(cluster.kv, cluster.api.served_kinds, cluster.clock)
    answer = await reader.read(ChangesRequest(since={"pods": cluster.kv.revision + 100}))
    assert answer.expired == ["pods"]


async def test_a_standby_gets_an_empty_answer_if_nothing_changes_for_a_while():
    """Otherwise its watch could go on in a restored store, and miss the revisions that the store uses again."""
    cluster = await Cluster().start()
    reader = changes.ChangeReader(cluster.kv, cluster.api.served_kinds, cluster.clock)
    reading = asyncio.create_task(reader.read(ChangesRequest(since={"pods": cluster.kv.revision})))
    for _ in range(300):
        cluster.clock.advance(0.01)
        await asyncio.sleep(0)
    assert reading.result() == ChangesResponse(revision=cluster.kv.revision)


@pytest.mark.slow
async def test_many_changes_are_sent_in_several_answers():
    cluster = await Cluster().start()
    start = cluster.kv.revision
    for i in range(600):
        await cluster.put_raw(b"/registry/pods/default/%d" % i, b"")
    first = await until_appointment(cluster, pods=start)
    second = await until_appointment(cluster, pods=first.revision)
    assert [(len(one.kinds[0].deleted), one.more) for one in (first, second)] == [(500, True), (100, False)]
