"""A retry with the same request id gets the result of the first attempt and writes nothing, with both stores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from controlplane.external_etcd.kv import unwrap, wrap
from controlplane.kube.errors import ApiError, NotFoundError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, config_map

ID = b"0123456789abcdef"
OPTIONS = api_pb2.WriteOptions(request_id=ID)
MANIFEST = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "mine"}}


@pytest.fixture(params=["embedded", "etcd"])
async def cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    made = await Cluster().start()
    txn = made.kv.txn

    async def with_marker(sent: etcd.TxnRequest, *, request_id: bytes = b"", **_: Any) -> etcd.TxnResponse:
        return unwrap(sent, await txn(wrap(sent, request_id, 0))) if request_id else await txn(sent)

    if request.param == "etcd":
        monkeypatch.setattr(made.kv, "txn", with_marker)
        monkeypatch.setattr(made.kv, "remembers_failed_transactions", False)
    return made


def before_next_commit(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, rival: Callable[[], Awaitable[Any]]) -> None:
    """Let another write happen between the next write's read and its commit."""
    txn, rivals = cluster.kv.txn, [rival]

    async def late(sent: etcd.TxnRequest, **options: Any) -> etcd.TxnResponse:
        if rivals and options.get("request_id"):
            await rivals.pop()()
        return await txn(sent, **options)

    monkeypatch.setattr(cluster.kv, "txn", late)


@pytest.mark.parametrize("born_index", [0, 1])
@pytest.mark.parametrize("value", ["mine", "theirs"])
async def test_an_apply_that_created_the_object_is_not_applied_again(
    cluster: Cluster, value: str, born_index: int
) -> None:
    """The retry found the object, and overwrote the change of another client."""
    first = await cluster.apply(MANIFEST, request_id=ID, born_index=born_index)
    theirs = await cluster.patch("configmaps", "a", {"data": {"k": value}})
    assert await cluster.apply(MANIFEST, request_id=ID, born_index=born_index) == first
    assert await cluster.get("configmaps", "a") == theirs


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("loses_a_race", [False, True])
async def test_a_repeated_delete_returns_the_object_that_it_removed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, loses_a_race: bool, is_replaced: bool
) -> None:
    """The retry answered NOT_FOUND, or returned a new object of the same name as if it had deleted that."""
    await cluster.create(config_map("a", k="old"))
    if loses_a_race:
        before_next_commit(cluster, monkeypatch, partial(cluster.patch, "configmaps", "a", {"data": {"k": "raced"}}))
    first = await cluster.delete("configmaps", "a", options=OPTIONS)
    if is_replaced:
        await cluster.create(config_map("a", k="new"))
    again = await cluster.delete("configmaps", "a", options=OPTIONS)
    assert again.data == first.data
    assert (again.metadata.uid, again.metadata.resourceVersion) == (first.metadata.uid, first.metadata.resourceVersion)
    assert await cluster.exists("configmaps", "a") == is_replaced


async def test_deleting_a_missing_object_fails_in_every_attempt(cluster: Cluster) -> None:
    for number in range(3):
        await cluster.create(config_map(f"other-{number}"))
        with pytest.raises(NotFoundError):
            await cluster.delete("configmaps", "a", options=OPTIONS)


async def test_a_patch_that_lost_a_race_is_applied_once(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """etcd forgets a failed commit, so the retry succeeded with the id of that commit."""
    made = config_map("a")
    made.metadata.finalizers.append("example.com/first")
    await cluster.create(made)
    before_next_commit(cluster, monkeypatch, partial(cluster.patch, "configmaps", "a", {"data": {"k": "raced"}}))
    append = [{"op": "add", "path": "/metadata/finalizers/-", "value": "example.com/more"}]
    first = await cluster.patch("configmaps", "a", append, json_patch=True, options=OPTIONS)
    assert await cluster.patch("configmaps", "a", append, json_patch=True, options=OPTIONS) == first
    assert await cluster.get("configmaps", "a") == first


async def test_a_create_that_lost_a_race_makes_one_object(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    wanted = config_map("")
    wanted.metadata.generateName = "a-"
    namespace = await cluster.get("namespaces", "default", "")
    namespace.metadata.labels["k"] = "raced"
    before_next_commit(cluster, monkeypatch, partial(cluster.update, namespace))
    first = await cluster.create(wanted, request_id=ID)
    assert await cluster.create(wanted, request_id=ID) == first
    assert await cluster.names("configmaps", namespace="default") == [first.metadata.name]


async def test_a_fenced_retry_may_succeed_after_a_refused_retry(cluster: Cluster) -> None:
    """The store repeated its reply to the refused retry, which lacks the fence's key, and the replica crashed on it."""
    fence = api_pb2.Fence(key=b"/leader", mod_revision=await cluster.put_raw(b"/leader", b""))
    options = api_pb2.WriteOptions(request_id=ID, born_index=1, fence=fence)
    patch = partial(cluster.patch, "configmaps", "a", {"data": {"k": "v"}}, options=options)
    with pytest.raises(ApiError, match="not found"):
        await patch()
    await cluster.create(config_map("a"))
    assert (await patch()).data == {"k": "v"}


async def test_the_answer_to_a_write_does_not_echo_a_field_with_a_wrong_wire_type() -> None:
    cluster, sent = await Cluster().start(), config_map("a")
    sent.metadata.MergeFromString(b"\x08\x01")  # the name as a number
    for write in (cluster.create, cluster.update):
        sent.data["by"] = write.__name__
        assert await write(sent) == await cluster.get("configmaps", "a")
