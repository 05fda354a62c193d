"""Relocation moves objects from the keys of earlier releases to those of Kubernetes. Clients never see an object
disappear."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import relocation
from controlplane.api.stored.encrypted_store import EncryptedStore
from controlplane.api.stored.objects import ObjectStore, Stale, put_op
from controlplane.api.stored.places import LAYOUT_KEY, MOVED
from controlplane.api.stored.relocation import Relocation
from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import OBJECT_BYTES_MAX
from controlplane.client.fence import acquire_fence
from controlplane.etcd.kv import LocalKV
from controlplane.kube.errors import AlreadyExistsError, ExpiredError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Service
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.api_pb2 import WatchEvent, WatchRequest
from controlplane.store.kv import KVStore
from tests.unit.api.stored.encryption_at_rest_support import IDENTITY, KEY, OTHER, encryption, provider, rule
from tests.unit.api.stored.watch_support import unshared_watch
from tests.unit.api.support import Cluster, node, service
from tests.waiting import settle

#: Namespaces whose names also occur in other keys.
NAMESPACES = ("default", "endpoints", "specs")
NODES = ["n0", "n1", "n2"]


def service_in(namespace: str, name: str) -> Service:
    made = service(name)
    made.metadata.namespace = namespace
    return made


async def filled(cluster: Cluster | None = None) -> Cluster:
    """A cluster whose objects are at the keys of earlier releases."""
    cluster = await (cluster or Cluster()).start()
    for name in NAMESPACES[1:]:
        made = Namespace()
        made.metadata.name = name
        await cluster.create(made)
    for name in NODES:
        await cluster.create(node(name))
    for namespace in NAMESPACES:
        await cluster.create(service_in(namespace, "web"))
    endpoints = api_pb2.Unstructured(api_version="v1", kind="Endpoints")
    endpoints.metadata.namespace, endpoints.metadata.name = "specs", "web"
    await cluster.api.create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=endpoints)))
    return cluster


async def keys(cluster: Cluster) -> list[str]:
    """Keys of nodes, Services and Endpoints, without the common prefix."""
    found = await cluster.kv.range(etcd.RangeRequest(key=b"/registry/", range_end=b"/registry0", keys_only=True))
    names = [kv.key.decode(errors="replace").removeprefix("/registry/") for kv in found.kvs]
    return [name for name in names if name.split("/")[0] in ("minions", "nodes", "services", "endpoints")]


OLD_KEYS = [
    "endpoints/specs/web",
    *(f"nodes/{name}" for name in NODES),
    *(f"services/{namespace}/web" for namespace in NAMESPACES),
]
NEW_KEYS = [
    *(f"minions/{name}" for name in NODES),
    "services/endpoints/specs/web",
    *(f"services/specs/{namespace}/web" for namespace in NAMESPACES),
]


async def begin_term(cluster: Cluster, term: int = 1) -> api_pb2.Fence:
    return await acquire_fence(cluster.kv, name="r1", term=term, clock=cluster.clock)


async def relocate(cluster: Cluster, kv: Any = None, *, term: int = 1) -> None:
    """Run the relocation until it is complete."""
    work = Relocation(kv or cluster.kv, cluster.raft, cluster.clock)
    await work._run(await begin_term(cluster, term))


async def everything(cluster: Cluster) -> dict[str, list[str]]:
    """Names by kind and namespace that clients see. The function also reads each object."""
    seen = {"nodes": await cluster.names("nodes")}
    for namespace in NAMESPACES:
        seen[namespace] = await cluster.names("services", namespace=namespace)
        assert (await cluster.get("services", "web", namespace)).spec.clusterIP
    seen["services"] = await cluster.names("services")
    seen["endpoints"] = await cluster.names("endpoints")
    for name in NODES:
        await cluster.get("nodes", name)
    return {what: sorted(names) for what, names in seen.items()}


ALL = {
    "nodes": NODES,
    **{namespace: ["web"] for namespace in NAMESPACES},
    "services": ["web"] * 3,
    "endpoints": ["web"],
}


@asynccontextmanager
async def watched(cluster: Cluster, resource: str, **request: Any) -> AsyncIterator[list[str]]:
    """A list that grows by one line for each watch event, such as ``MODIFIED n1``."""
    lines: list[str] = []

    async def read() -> None:
        request.setdefault("resource_version", str(cluster.kv.revision))
        async with cluster.api.watch(api_pb2.WatchRequest(resource=resource, **request)) as events:
            async for event in events:
                held = getattr(event.object, event.object.WhichOneof("kind") or "", None)
                if held is not None:
                    lines.append(f"{WatchEvent.Type.Name(event.type)} {held.metadata.name}")

    task = asyncio.create_task(read())
    await settle()
    yield lines
    await settle()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_all_objects_move_to_the_keys_of_kubernetes() -> None:
    cluster = await filled()
    assert await keys(cluster) == OLD_KEYS
    assert await everything(cluster) == ALL
    before = await cluster.get("nodes", "n1")
    await relocate(cluster)
    assert await keys(cluster) == NEW_KEYS
    assert await everything(cluster) == ALL
    after = await cluster.get("nodes", "n1")
    assert (after.metadata.uid, after.metadata.name) == (before.metadata.uid, "n1")
    revision = cluster.kv.revision
    await relocate(cluster)  # the same leader runs it again: nothing is left to do
    assert cluster.kv.revision == revision


@pytest.mark.parametrize("resource", ["nodes", "services", "endpoints"])
async def test_a_watch_sees_each_object_changed_once_and_none_deleted(resource: str) -> None:
    cluster = await filled()
    before = str(cluster.kv.revision)
    async with watched(cluster, resource) as lines:
        await relocate(cluster)
    expected = [f"MODIFIED {name}" for name in ALL[resource]]
    assert lines == expected
    async with watched(cluster, resource, resource_version=before) as lines:  # a watch that resumes after the move
        pass
    assert lines == expected


async def test_a_watch_of_a_namespace_sees_its_own_services_only() -> None:
    cluster = await filled()
    async with watched(cluster, "services", namespace="specs") as lines:
        await relocate(cluster)
        await cluster.create(service_in("specs", "new"))
        await cluster.create(service_in("default", "other"))
        await cluster.delete("services", "web", "specs")
    assert lines == ["MODIFIED web", "ADDED new", "DELETED web"]


async def test_a_watch_continues_on_the_new_prefix_when_all_objects_have_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.api.stored.watching._WIDE_EVENTS", 5)
    cluster = await filled()
    async with watched(cluster, "nodes") as lines:
        await relocate(cluster)
        for name in "abcdef":  # events at keys between the old and the new prefix
            made = Namespace()
            made.metadata.name = name
            await cluster.create(made)
            await settle()
        await cluster.create(node("n4"))
        await settle()
        (watcher,) = cluster.store.watches._all
        assert (watcher.keys.low, watcher.keys.high) == (b"/registry/minions/", b"/registry/minions0")
    assert lines == [*(f"MODIFIED {name}" for name in NODES), "ADDED n4"]


async def test_paged_lists_cover_both_prefixes_at_one_revision() -> None:
    cluster = await filled()
    first = await cluster.api.list(api_pb2.ListRequest(resource="nodes", limit=1))
    await relocate(cluster)
    names, token = [item.node.metadata.name for item in first.items], first.continue_token
    while token:
        page = await cluster.api.list(api_pb2.ListRequest(resource="nodes", limit=1, continue_token=token))
        names += [item.node.metadata.name for item in page.items]
        token = page.continue_token
    assert names == NODES


async def test_a_page_at_a_compacted_revision_is_refused_as_for_other_kinds() -> None:
    cluster = await filled()
    first = await cluster.api.list(api_pb2.ListRequest(resource="nodes", limit=1))
    await relocate(cluster)
    await cluster.kv.compact(etcd.CompactionRequest(revision=cluster.kv.revision))
    with pytest.raises(ExpiredError, match="The provided continue parameter is too old"):
        await cluster.api.list(api_pb2.ListRequest(resource="nodes", limit=1, continue_token=first.continue_token))


async def test_a_name_is_unique_across_the_old_and_the_new_prefix() -> None:
    cluster = await filled()
    with pytest.raises(AlreadyExistsError):
        await cluster.create(node("n1"))
    await cluster.kv.put(etcd.PutRequest(key=LAYOUT_KEY, value=relocation.MOVING))
    with pytest.raises(AlreadyExistsError):
        await cluster.create(node("n1"))
    await cluster.create(node("n3"))
    assert "minions/n3" in await keys(cluster)
    assert await cluster.names("nodes") == ["n3", *NODES]
    await relocate(cluster)
    with pytest.raises(AlreadyExistsError):
        await cluster.create(node("n1"))


async def test_a_retry_of_a_create_from_before_the_move_is_answered_as_the_first_attempt() -> None:
    cluster = await filled()
    made = await cluster.create(node("n3"), request_id=b"same")
    await relocate(cluster)
    again = await cluster.create(node("n3"), request_id=b"same")
    assert (again.metadata.uid, again.metadata.resourceVersion) == (made.metadata.uid, made.metadata.resourceVersion)


class Dying:
    """The KVStore of a leader that dies at its Nth transaction, either before or after the transaction is applied."""

    def __init__(self, kv: LocalKV, at: int, *, applied: bool) -> None:
        self._kv, self._left, self._applied = kv, at, applied
        self.range = kv.range

    async def txn(self, request: etcd.TxnRequest) -> etcd.TxnResponse:
        self._left -= 1
        if self._left < 0 and not self._applied:
            raise StatusError(Code.UNAVAILABLE, "died")
        answer = await self._kv.txn(request)
        if self._left < 0:
            raise StatusError(Code.UNAVAILABLE, "died")
        return answer


@pytest.mark.parametrize("applied", [False, True])
async def test_a_move_interrupted_at_any_step_is_finished_by_the_next_leader(
    monkeypatch: pytest.MonkeyPatch, applied: bool
) -> None:
    monkeypatch.setattr(relocation, "_OBJECTS_AT_ONCE", 2)
    for at in range(20):
        cluster = await filled()
        async with watched(cluster, "nodes") as lines:
            try:
                await relocate(cluster, Dying(cluster.kv, at, applied=applied))
            except StatusError:
                assert await everything(cluster) == ALL
            else:
                assert at > 5
                return
            await cluster.update(await cluster.get("nodes", "n1"))
            await relocate(cluster, term=2)
        assert await keys(cluster) == NEW_KEYS
        assert await everything(cluster) == ALL
        assert lines == [f"MODIFIED {name}" for name in NODES]
    pytest.fail("it never ended")


async def test_a_deposed_leader_moves_nothing() -> None:
    cluster = await filled()
    old = await begin_term(cluster, 1)
    await begin_term(cluster, 2)
    task = asyncio.create_task(Relocation(cluster.kv, cluster.raft, cluster.clock).run(old))
    await settle()
    assert await keys(cluster) == OLD_KEYS
    task.cancel()


@pytest.mark.parametrize("channel", ["both-places", "snapshot-before-relocation"])
async def test_a_replica_serves_the_relocation_channels_for_a_leader_of_0_9_0(channel: str) -> None:
    leader = Cluster()
    other = Cluster(join=leader, name="r2")
    Relocation(other.kv, other.raft, other.clock)
    assert await leader.raft.call("r2", channel, b"", timeout_ms=700) == b""


async def test_a_later_write_to_an_old_key_is_moved_or_left_but_never_listed_twice() -> None:
    """``etcdctl make-mirror`` from an old cluster writes such keys, for instance."""
    cluster = await filled()
    (n1,) = (await cluster.kv.range(etcd.RangeRequest(key=b"/registry/nodes/n1"))).kvs
    await relocate(cluster)
    await cluster.put_raw(b"/registry/nodes/n1", n1.value)
    await cluster.put_raw(b"/registry/nodes/n9", n1.value.replace(b"n1", b"n9"))
    assert await cluster.names("nodes") == NODES
    seen: list[list[str]] = []

    class Reading:
        """A KVStore that lists the nodes as a client before each write of the leader."""

        range = cluster.kv.range

        async def txn(self, request: etcd.TxnRequest) -> etcd.TxnResponse:
            seen.append(await cluster.names("nodes"))
            return await cluster.kv.txn(request)

    async with watched(cluster, "nodes") as lines:
        await relocate(cluster, Reading(), term=2)
    assert seen == [NODES] * len(seen)
    assert seen
    assert lines == ["ADDED n9"]
    assert await cluster.names("nodes") == [*NODES, "n9"]
    assert "nodes/n1" in await keys(cluster)


async def test_an_object_that_cannot_be_moved_does_not_block_others() -> None:
    cluster = await filled()
    odd = {b"/registry/nodes/\xff": b"x", b"/registry/nodes/n1/more": b"x"}
    odd[b"/registry/nodes/large"] = bytes(OBJECT_BYTES_MAX + 1)
    for key, value in odd.items():
        await cluster.put_raw(key, value)
    await cluster.put_raw(b"/registry/nodes/junk", b"hello")
    await relocate(cluster)
    assert await cluster.names("nodes") == NODES
    there = await cluster.kv.range(etcd.RangeRequest(key=b"/registry/nodes/", range_end=b"/registry/nodes0"))
    assert {kv.key: kv.value for kv in there.kvs} == odd
    await cluster.delete("nodes", "junk")
    assert "minions/junk" not in await keys(cluster)


async def test_encrypted_objects_are_encrypted_again_and_wait_for_their_keys(tmp_path: Path) -> None:
    """Encryption binds a value to its etcd key."""
    cluster = await filled()
    nodes = rule("nodes", provider("aesgcm", k=KEY))
    inner = cluster.kv
    sealing = EncryptedStore(inner, encryption(tmp_path, nodes))
    (n1,) = (await inner.range(etcd.RangeRequest(key=b"/registry/nodes/n1"))).kvs
    await sealing.put(etcd.PutRequest(key=n1.key, value=n1.value))
    other_key = EncryptedStore(inner, encryption(tmp_path, rule("nodes", provider("aesgcm", k=OTHER), IDENTITY)))
    # the second store has no encryption configuration at all
    for term, without_key in enumerate((other_key, inner), 1):
        with pytest.raises(StatusError, match="1 encrypted values cannot be decrypted"):
            await relocate(cluster, without_key, term=term)
        assert [key for key in await keys(cluster) if key in OLD_KEYS] == ["nodes/n1"]
    await relocate(cluster, sealing, term=3)
    (moved,) = (await sealing.range(etcd.RangeRequest(key=b"/registry/minions/n1"))).kvs
    assert moved.value == n1.value
    (stored,) = (await inner.range(etcd.RangeRequest(key=b"/registry/minions/n1"))).kvs
    assert stored.value.startswith(b"k8s:enc:aesgcm:")


@settings(max_examples=60)
@given(
    st.lists(st.tuples(st.sampled_from(["create", "update", "delete", "move"]), st.sampled_from("abc")), max_size=12)
)
def test_a_watch_reports_the_right_event_type_for_every_change_during_the_move(steps: list[tuple[str, str]]) -> None:
    async def play() -> None:
        cluster = await Cluster().start()
        old, expected = set[str](), []
        there = set[str]()
        async with watched(cluster, "nodes") as lines:
            for step, name in steps:
                if step == "create" and name not in there:
                    there.add(name)
                    old.add(name)
                    await cluster.create(node(name))
                    expected.append(f"ADDED {name}")
                elif step == "update" and name in there:
                    changed = await cluster.get("nodes", name)
                    changed.metadata.labels["n"] = str(len(expected))
                    await cluster.update(changed)
                    expected.append(f"MODIFIED {name}")
                elif step == "delete" and name in there:
                    there.remove(name)
                    old.discard(name)
                    await cluster.delete("nodes", name)
                    expected.append(f"DELETED {name}")
                elif step == "move" and name in old:
                    old.remove(name)
                    (kv,) = (await cluster.kv.range(etcd.RangeRequest(key=f"/registry/nodes/{name}".encode()))).kvs
                    await cluster.kv.txn(etcd.TxnRequest(success=[relocation._move_op(relocation._KINDS[0], kv)]))
                    expected.append(f"MODIFIED {name}")
                assert sorted(await cluster.names("nodes")) == sorted(there)
        assert lines == expected

    asyncio.run(play())


async def test_a_restore_to_a_state_before_the_move_is_detected() -> None:
    """A restore can bring back a state from before the move, so a replica must not rely on having seen the end of the
    move."""
    cluster = await filled()
    before = (await cluster.kv.range(etcd.RangeRequest(key=b"/registry/", range_end=b"/registry0"))).kvs
    await relocate(cluster)
    assert (await cluster.kv.range(etcd.RangeRequest(key=LAYOUT_KEY))).kvs[0].value == MOVED
    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=b"/registry/", range_end=b"/registry0"))
    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=LAYOUT_KEY))
    for kv in before:
        await cluster.put_raw(kv.key, kv.value)
    assert await everything(cluster) == ALL


class Lagging:
    """The store of a replica that has applied entries only up to ``revision``."""

    def __init__(self, kv: LocalKV, revision: int) -> None:
        self._kv, self.revision = kv, revision
        self.watch, self.txn = kv.watch, kv.txn

    async def range(self, request: etcd.RangeRequest) -> etcd.RangeResponse:
        if request.serializable and not request.revision:
            request.revision = self.revision
        return await self._kv.range(request)


async def restored() -> tuple[Cluster, KVStore]:
    """A cluster that was restored to a state from before the move, and the store of a replica that has not applied the
    restore."""
    cluster = await filled()
    before = (await cluster.kv.range(etcd.RangeRequest(key=b"/registry/", range_end=b"/registry0"))).kvs
    await relocate(cluster)
    lagging = Lagging(cluster.kv, cluster.kv.revision)
    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=b"/registry/", range_end=b"/registry0"))
    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=LAYOUT_KEY))
    for kv in before:
        await cluster.put_raw(kv.key, kv.value)
    return cluster, cast(KVStore, lagging)


async def test_a_replica_that_missed_a_restore_cannot_overwrite_a_restored_object() -> None:
    _, kv = await restored()
    store, kind = ObjectStore(kv), kind_of_resource("nodes")
    key, layout = await store.new_key(kind, "", "n1", serializable=True)
    assert isinstance(await store.commit({key: 0}, [put_op(key, b"x")], unless_changed=layout), Stale)


async def test_a_replica_that_missed_a_restore_sees_every_deletion_after_it() -> None:
    cluster, kv = await restored()
    since = str(cluster.kv.revision)
    await cluster.delete("nodes", "n1")
    kind = kind_of_resource("nodes")
    async with unshared_watch(kv, cluster.clock, kind, WatchRequest(resource_version=since)) as events:
        event = WatchEvent.FromString((await asyncio.wait_for(anext(events), 60))[0].SerializeToString())
    assert (event.type, event.object.node.metadata.name) == (WatchEvent.DELETED, "n1")
