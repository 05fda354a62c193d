"""The mirror and its archive take a large revision in slices, and nobody sees a part of it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.base.rand import SeededRand
from controlplane.etcd.kv import LocalKV
from controlplane.external_etcd.mirror import Mirror
from controlplane.external_etcd.mirrored_kv import MirroredKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Command
from controlplane.recovery.mirror_log import MirrorLog
from controlplane.store.store import Store
from tests.fakes.etcd_connection import as_on_etcd
from tests.fakes.raft import FakeRaft
from tests.unit.store.slices_support import shrink_slices
from tests.unit.store.support import put_op

_KEYS = [b"/registry/things/%02d" % number for number in range(40)]
_ALL: dict[str, Any] = {"key": b"/registry/things/", "range_end": b"/registry/things0"}


class _Replica(NamedTuple):
    etcd: LocalKV
    kv: MirroredKV
    mirror: Mirror
    ends_stream: asyncio.Event


@pytest.fixture
async def replica(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[_Replica]:
    """A replica whose mirror has all keys. Sliced work pauses after each key."""
    shrink_slices(monkeypatch)
    monkeypatch.setattr(CooperativeLoop, "are_over", True)
    ends_stream = asyncio.Event()

    async def until_ended(_mirror: Mirror, _stream: object) -> None:
        await ends_stream.wait()
        ends_stream.clear()

    monkeypatch.setattr(Mirror, "_until_member_changes", until_ended)
    store = Store()
    etcd = LocalKV(FakeRaft(store), store)
    await etcd.txn(e.TxnRequest(success=[put_op(key, b"v") for key in _KEYS]))
    kv, following = as_on_etcd(etcd, SystemClock(), SeededRand(1))
    await kv._mirror.loaded.wait()
    yield _Replica(etcd, kv, kv._mirror, ends_stream)
    following.cancel()
    await asyncio.wait([following])


async def _begin_delete(replica: _Replica) -> int:
    """Delete all keys in etcd, and wait until the mirror has deleted a part of them. Return the revision."""
    deleted = await replica.etcd.delete_range(e.DeleteRangeRequest(**_ALL))
    while not replica.mirror.keyspace.changed:
        assert replica.mirror.revision < deleted.header.revision
        await asyncio.sleep(0)
    return deleted.header.revision


async def _count(replica: _Replica) -> int:
    found = await replica.kv.range(e.RangeRequest(**_ALL, serializable=True))
    assert found.count == len(found.kvs)
    return found.count


async def test_readers_and_watchers_see_a_large_revision_only_as_a_whole(replica: _Replica) -> None:
    revision = await _begin_delete(replica)
    async with replica.kv.watch(e.WatchCreateRequest(**_ALL)) as responses:
        first = asyncio.ensure_future(anext(responses))
        while replica.mirror.keyspace.changed:
            assert await _count(replica) == len(_KEYS)
            assert not first.done()
            await asyncio.sleep(0)
        assert [(one.kv.key, one.kv.mod_revision) for one in (await first).events] == [(key, revision) for key in _KEYS]
    assert await _count(replica) == 0


async def test_a_stream_that_ends_within_a_large_revision_makes_the_mirror_load_again(replica: _Replica) -> None:
    half_applied = replica.mirror.keyspace
    revision = await _begin_delete(replica)
    replica.ends_stream.set()
    while replica.mirror.revision < revision:
        assert await _count(replica) == len(_KEYS)
        await asyncio.sleep(0)
    assert half_applied.changed
    assert await _count(replica) == 0


async def test_the_archive_gets_no_entry_that_was_compacted_during_a_pause(replica: _Replica) -> None:
    revision = await _begin_delete(replica)
    for _ in range(2):
        await replica.kv.put(e.PutRequest(key=_KEYS[0], value=b"again"))
    log = MirrorLog(replica.mirror, replica.kv, replica.etcd._raft.status, SystemClock())
    reading = asyncio.create_task(call_cooperatively(1 << 20, log.tail, revision - 1, entries_max=9, bytes_max=1 << 20))
    for _ in range(10):
        await asyncio.sleep(0)
    replica.mirror.compact(revision + 2)
    replica.mirror.keyspace.sweep(1_000)
    tail = await reading
    assert tail is not None
    ((index, _, batch),) = tail.entries
    operations = Command.FromString(Batch.FromString(batch or b"").proposals[0].payload).txn.success
    assert (index, [one.request_delete_range.key for one in operations]) == (revision, _KEYS)
