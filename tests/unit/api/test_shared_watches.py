"""Watches share a watch of the store, and report the same events as watches of their own."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import pytest

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import shared_watches, storage, versions
from controlplane.api.stored.changes import ObjectEvent, PartialBatch
from controlplane.api.stored.objects import put_op
from controlplane.api.stored.places import LAYOUT_KEY, MOVED, MOVING
from controlplane.base.rand import SeededRand
from controlplane.kube.errors import ExpiredError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.stored.watch_support import unshared_watch
from tests.unit.api.support import Cluster, config_map, node, pod

PODS = kind_of_resource("pods")
Watch = AbstractAsyncContextManager[AsyncIterator[Sequence[ObjectEvent]]]


async def settle() -> None:
    for _ in range(90):
        await asyncio.sleep(0)


class Client:
    """Reads a watch while ``reading`` is set."""

    def __init__(self, watch: Watch) -> None:
        self.events: list[api_pb2.WatchEvent] = []
        self.reading = asyncio.Event()
        self.reading.set()
        self.task = asyncio.create_task(self._read(watch))

    async def _read(self, watch: Watch) -> None:
        async with watch as events:
            async for batch in events:
                self.events += [api_pb2.WatchEvent.FromString(event.SerializeToString()) for event in batch]
                await self.reading.wait()

    @property
    def names(self) -> list[str]:
        return [event.object.pod.metadata.name for event in self.events if event.HasField("object")]


class Rig:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.clients: list[Client] = []

    def shared(self, node: str, since: int, *, bookmarks: bool = False) -> Client:
        return self.pair("pods", "", "", f"spec.nodeName={node}", since, bookmarks=bookmarks, with_own=False)[0]

    def pair(
        self,
        resource: str,
        namespace: str,
        labels: str,
        fields: str,
        since: int,
        *,
        bookmarks: bool = False,
        with_own: bool = True,
    ) -> list[Client]:
        """A watch through the API, and the same watch without sharing."""
        request = api_pb2.WatchRequest(
            resource=resource,
            namespace=namespace,
            label_selector=labels,
            field_selector=fields,
            resource_version=str(since),
            bookmarks=bookmarks,
        )
        watches, kind, cluster = [self.cluster.api.watch_batches(request)], kind_of_resource(resource), self.cluster
        if with_own:
            watches.append(unshared_watch(cluster.kv, cluster.clock, kind, request))
        self.clients += map(Client, watches)
        return self.clients[-len(watches) :]


@asynccontextmanager
async def rig() -> AsyncIterator[Rig]:
    made = Rig(await Cluster().start())
    yield made
    for client in made.clients:
        client.task.cancel()
    await asyncio.gather(*(client.task for client in made.clients), return_exceptions=True)
    await settle()
    assert len(made.cluster.store.watches) == 0


async def test_the_change_of_a_pod_is_read_for_its_own_node_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every kubelet's watch decoded every change of every pod."""
    async with rig() as r:
        clients = [r.shared(f"n{number}", r.cluster.kv.revision) for number in range(50)]
        await settle()
        reads: list[bytes] = []
        read = versions.read
        monkeypatch.setattr(versions, "read", lambda kind, kv: (reads.append(kv.key), read(kind, kv))[1])
        await r.cluster.create(pod("web", node="n7"))
        await settle()
        assert [client.names for client in clients] == [["web"] if number == 7 else [] for number in range(50)]
        assert reads.count(storage.storage_key(PODS, "default", "web")) == 1
        assert len(r.cluster.store.watches) == 1


@pytest.mark.parametrize("unread_bytes_max", [1, 1 << 20])
@pytest.mark.parametrize("seed", range(3))
async def test_late_and_slow_readers_get_the_same_events_as_with_their_own_watches(
    seed: int, unread_bytes_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_watches, "_UNREAD_BYTES_MAX", unread_bytes_max)
    rand = SeededRand(seed)

    def one_of(*choices: str) -> str:
        return choices[int(rand.random() * len(choices))]

    async with rig() as r:
        cluster, pairs = r.cluster, []
        for _ in range(200):
            name, node = one_of("a", "b", "c"), one_of("n0", "n1")
            key = storage.storage_key(PODS, "default", name)
            match one_of("put", "put", "put", "delete", "damage", "watch", "pause", "resume", "wait"):
                case "put":
                    changed = pod(name, node=one_of(node, node, ""), labels={one_of("app", "tier"): one_of("x", "")})
                    await cluster.put_raw(key, storage.encode(PODS, changed)[0])
                case "delete":
                    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=key))
                case "damage":
                    await cluster.put_raw(key, b"no pod")
                case "watch":
                    since = cluster.kv.revision + int(one_of("-9", "-1", "0", "3"))
                    labels = one_of("", "app=x", "tier in (x,y),app!=x,tier==x", "app=")
                    fields = one_of("", f"spec.nodeName={node}", f"metadata.name={name}", f"metadata.name!={name}")
                    pairs.append(r.pair("pods", one_of("", "default", "default", "team"), labels, fields, since))
                case "pause" if pairs:
                    pairs[-1][0].reading.clear()
                case "resume" if pairs:
                    pairs[-1][0].reading.set()
                case "wait":
                    cluster.clock.advance(11)
                    await settle()
        for shared, _ in pairs:
            shared.reading.set()
        await settle()
        assert any(own.events for _, own in pairs)
        for shared, own in pairs:
            assert shared.events == own.events


@pytest.mark.parametrize(("has_moved", "store_watches"), [(True, 1), (False, 3)])
async def test_watches_of_single_nodes_are_shared_once_no_node_has_an_old_key(
    has_moved: bool, store_watches: int
) -> None:
    async with rig() as r:
        since = await r.cluster.put_raw(LAYOUT_KEY, MOVED if has_moved else MOVING)
        clients = [r.pair("nodes", "", "", f"metadata.name=n{i}", since, with_own=False)[0] for i in range(3)]
        await settle()
        await r.cluster.create(node("n1"))
        await settle()
        assert [len(client.events) for client in clients] == [0, 1, 0]
        assert len(r.cluster.store.watches) == store_watches


async def test_a_watch_without_a_revision_starts_with_the_existing_pods() -> None:
    async with rig() as r:
        await r.cluster.create(pod("old", node="n1"))
        await r.cluster.create(pod("other", node="n2"))
        client = r.shared("n1", 0)
        await settle()
        await r.cluster.create(pod("new", node="n1"))
        await settle()
        assert client.names == ["old", "new"]


async def test_a_node_without_changes_gets_bookmarks() -> None:
    async with rig() as r:
        client = r.shared("n1", r.cluster.kv.revision, bookmarks=True)
        await settle()
        other = await r.cluster.create(pod("other", node="n2"))
        await settle()
        r.cluster.clock.advance(11)
        await settle()
        (event,) = client.events
        assert (event.type, event.resource_version) == (api_pb2.WatchEvent.BOOKMARK, other.metadata.resourceVersion)


async def test_a_compacted_revision_ends_only_the_watch_that_asks_for_it() -> None:
    async with rig() as r:
        old = r.cluster.kv.revision
        for name in ("a", "b"):
            await r.cluster.create(config_map(name))
        await r.cluster.kv.compact(etcd.CompactionRequest(revision=r.cluster.kv.revision))
        late, current = r.shared("n1", old), r.shared("n1", r.cluster.kv.revision)
        await settle()
        await r.cluster.create(pod("web", node="n1"))
        await settle()
        assert isinstance(late.task.exception(), ExpiredError)
        assert current.names == ["web"]


async def test_readers_continue_after_the_shared_watch_has_ended() -> None:
    async with rig() as r:
        client = r.shared("n1", r.cluster.kv.revision)
        await settle()
        (shared,) = r.cluster.api.operations._watches._shared._watches.values()
        shared.task.cancel()
        for name in ("a", "b"):
            await r.cluster.create(pod(name, node="n1"))
            await settle()
        assert client.names == ["a", "b"]
        assert len(r.cluster.store.watches) == 1


async def test_a_reader_that_does_not_read_holds_a_limited_number_of_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_watches, "_UNREAD_BYTES_MAX", 10_000)
    async with rig() as r:
        _, slow, fast = (r.pair("pods", "", "", "", r.cluster.kv.revision, with_own=False)[0] for _ in range(3))
        slow.reading.clear()
        await settle()
        (shared,) = r.cluster.api.operations._watches._shared._watches.values()
        names = [f"pod-{number}" for number in range(30)]
        for name in names:
            await r.cluster.create(pod(name))
            await settle()
            assert all(len(reader.unread) <= 5 for reader in shared.readers[None])
        assert (slow.names, fast.names) == (names[:1], names)
        slow.reading.set()
        await settle()
        assert slow.names == names


async def test_a_reader_that_is_dropped_within_a_large_transaction_gets_all_its_events() -> None:
    async with rig() as r:
        client = r.shared("n1", r.cluster.kv.revision)
        client.reading.clear()
        await settle()
        names = [f"pod-{number}" for number in range(40)]
        values = {storage.storage_key(PODS, "default", name): pod(name, node="n1") for name in names}
        puts = [put_op(key, storage.encode(PODS, obj)[0]) for key, obj in values.items()]
        await r.cluster.kv.txn(etcd.TxnRequest(success=puts))
        await settle()
        (shared,) = r.cluster.api.operations._watches._shared._watches.values()
        shared.task.cancel()
        await settle()
        client.reading.set()
        await settle()
        assert client.names == names


async def test_a_reader_that_joins_while_events_are_passed_on_misses_none(monkeypatch: pytest.MonkeyPatch) -> None:
    async with rig() as r:
        since, names = r.cluster.kv.revision, ["a", "b", "c"]
        r.shared("n1", since)
        await settle()
        late: list[Client] = []

        async def give(_turns: object) -> None:
            if reads and not late:
                late.extend(r.pair("pods", "", "app=x", "", since, with_own=False))
                await settle()

        reads, read = [], versions.read
        monkeypatch.setattr(versions, "read", lambda kind, kv: (reads.append(kv.key), read(kind, kv))[1])
        monkeypatch.setattr(shared_watches.CooperativeLoop, "give", give)
        pods = {storage.storage_key(PODS, "default", name): pod(name, labels={"app": "x"}) for name in names}
        puts = [put_op(key, storage.encode(PODS, obj)[0]) for key, obj in pods.items()]
        await r.cluster.kv.txn(etcd.TxnRequest(success=puts))
        await settle()
        await settle()
        assert late[0].names == names


async def test_the_events_of_one_large_revision_come_in_small_batches() -> None:
    """An expired lease deletes many Events in one revision. A reader encoded all of them in one step."""
    async with rig() as r:
        for number in range(60):
            await r.cluster.create(pod(f"pod-{number}", node="n1"))
        asked = api_pb2.WatchRequest(
            resource="pods", field_selector="spec.nodeName=n1", resource_version=str(r.cluster.kv.revision)
        )
        async with r.cluster.api.watch_batches(asked) as batches:
            waiting = asyncio.ensure_future(anext(batches))
            await settle()
            prefix = storage.prefix_of(PODS)
            await r.cluster.kv.delete_range(etcd.DeleteRangeRequest(key=prefix, range_end=storage.prefix_end(prefix)))
            got = [await waiting]
            while sum(map(len, got)) < 60:
                got.append(await anext(batches))
        assert max(map(len, got)) <= 16
        assert [isinstance(batch, PartialBatch) for batch in got] == [True] * (len(got) - 1) + [False]
