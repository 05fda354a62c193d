"""The mirror on a real etcd, which judges every answer. ``root`` gets one watch, and ``control`` two."""

# ruff: noqa: ASYNC110
from __future__ import annotations

import asyncio
import os
import random
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.api.stored.objects import delete_op, mod_compare, put_op
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SystemRand
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.keys import is_portable
from controlplane.external_etcd.kv import RemoteKV
from controlplane.external_etcd.mirror import Mirror
from controlplane.external_etcd.mirrored_kv import MirroredKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.mirror_log import MirrorLog, portable_keys
from controlplane.store.keyspace import prefix_end
from controlplane.store.store import Store
from tests.integration.guarded_etcd import PASSWORD, connected, guarded_etcd

pytestmark = [pytest.mark.slow, pytest.mark.needs("etcd", "etcd-server"), pytest.mark.needs("etcdctl", "etcd-client")]

OFFSET = 1_000_000
FIRST_SEED = int(os.environ.get("QD_MIRROR_SEED", "0"))
PREFIXES = (b"/quarterdeck/test/", b"/registry/test/")
KEYS = [prefix + b"%d" % number for prefix in (*PREFIXES, b"/other/") for number in range(4)]


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    with guarded_etcd(tmp_path_factory.mktemp("guarded")) as made:
        yield made


@asynccontextmanager
async def mirrored(guarded, user="root"):
    clock, rand = SystemClock(), SystemRand()
    connection = EtcdConnection(guarded.config(user=user, password=PASSWORD), clock=clock, rand=rand)
    connection.offset = OFFSET
    remote = RemoteKV(connection, clock=clock, rand=rand, default_timeout_ms=60_000)
    mirror = Mirror(connection, remote, clock)
    kv, running = MirroredKV(remote, mirror, clock), asyncio.create_task(mirror.run())
    try:
        async with asyncio.timeout(100), connected(guarded.config(user="root", password=PASSWORD)) as etcd:
            await mirror.loaded.wait()
            yield SimpleNamespace(kv=kv, mirror=mirror, connection=connection, etcd=etcd)
        assert not running.done(), running.exception()
    finally:
        running.cancel()
        await asyncio.wait([running])
        await kv.close()
        await connection.close()


def change(chance, keys=KEYS):
    """A transaction that may span both prefixes and foreign keys, or change nothing."""
    chosen = chance.sample(keys, chance.randint(1, 3))
    return e.TxnRequest(
        success=[put_op(key, chance.randbytes(8)) if chance.random() < 0.7 else delete_op(key) for key in chosen]
    )


def listing(prefix, **options):
    return e.RangeRequest(key=prefix, range_end=prefix_end(prefix), **options)


def content(kvs, offset=0):
    return {one.key: (one.value, one.mod_revision + offset, one.create_revision + offset, one.version) for one in kvs}


async def inform(kv, prefix, cache):
    """List and watch as an informer does. Each event must continue the version that the cache has."""
    while True:
        listed = await kv.range(listing(prefix))
        cache.clear()
        cache.update(content(listed.kvs))
        request = e.WatchCreateRequest(
            key=prefix, range_end=prefix_end(prefix), start_revision=listed.header.revision + 1
        )
        async with kv.watch(request) as responses:
            async for response in responses:
                for event in response.events:
                    before = cache.pop(event.kv.key, (0,))[-1]
                    assert event.kv.version == before + 1 or (before and not event.kv.version)
                    cache.update(content([event.kv] * bool(event.kv.version)))


@pytest.mark.parametrize("user", ["root", "control"])
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + int(os.environ.get("QD_MIRROR_SEEDS", "1"))))
async def test_reads_and_watches_agree_with_etcd_under_random_faults(guarded, user, seed):
    chance, caches = random.Random(seed), {prefix: {} for prefix in PREFIXES}
    async with mirrored(guarded, user) as rig, asyncio.TaskGroup() as tasks:
        informers = [tasks.create_task(inform(rig.kv, prefix, cache)) for prefix, cache in caches.items()]
        oldest = rig.mirror.revision - OFFSET
        for _ in range(60):
            if chance.random() < 0.1:
                rig.connection.disconnect()
            await asyncio.gather(*(rig.etcd.txn(change(chance)) for _ in range(chance.randint(1, 6))))
            if chance.random() < 0.15:
                oldest = (await rig.etcd.put(e.PutRequest(key=b"/other/0"))).header.revision
                await rig.etcd.compact(e.CompactionRequest(revision=oldest))
            if chance.random() < 0.15:
                rig.mirror.compact(rig.mirror.revision)
            if has_written := chance.random() < 0.3:
                await rig.kv.txn(change(chance, KEYS[:8]), request_id=os.urandom(16))
            prefix, past = chance.choice(PREFIXES), chance.randint(oldest, max(oldest, rig.etcd.revision))
            ours = await rig.kv.range(listing(prefix, serializable=has_written))
            assert content(ours.kvs) == content((await rig.etcd.range(listing(prefix))).kvs, OFFSET)
            ours = await rig.kv.range(listing(prefix, revision=past + OFFSET))
            assert content(ours.kvs) == content((await rig.etcd.range(listing(prefix, revision=past))).kvs, OFFSET)
        await rig.etcd.put(e.PutRequest(key=KEYS[4], value=b"no reader asks for this revision"))
        for prefix, cache in caches.items():
            while cache != content((await rig.etcd.range(listing(prefix))).kvs, OFFSET):
                await asyncio.sleep(0.02)
        for informer in informers:
            informer.cancel()


@pytest.mark.parametrize("user", ["root", "control"])
async def test_the_mirror_serves_the_watch_of_a_standby_manager_across_both_prefixes(guarded, user, monkeypatch):
    """Regression: etcd read and sent every change again for each standby, or refused a user with only our prefixes."""
    monkeypatch.delattr(RemoteKV, "watch")
    async with mirrored(guarded, user) as rig:
        written = await rig.kv.txn(e.TxnRequest(success=[put_op(key, b"") for key in (KEYS[0], KEYS[4])]))
        request = e.WatchCreateRequest(key=KEYS[0], range_end=b"/registry0", start_revision=written.header.revision)
        async with rig.kv.watch(request) as responses:
            assert {event.kv.key for event in (await anext(responses)).events} == {KEYS[0], KEYS[4]}


async def test_etcd_answers_while_the_mirror_is_stuck(guarded, monkeypatch):
    monkeypatch.setattr("controlplane.external_etcd.mirror._WAIT_S", 0)
    async with mirrored(guarded) as rig:
        monkeypatch.setattr(rig.mirror, "_apply", AsyncMock())
        await rig.kv.put(e.PutRequest(key=KEYS[0], value=b"own"))
        assert (await rig.kv.range(e.RangeRequest(key=KEYS[0], serializable=True))).kvs[0].value == b"own"
        await rig.etcd.put(e.PutRequest(key=KEYS[0], value=b"foreign"))
        assert (await rig.kv.range(e.RangeRequest(key=KEYS[0]))).kvs[0].value == b"foreign"


async def test_a_stuck_mirror_answers_no_read_with_an_older_state_than_etcd_has_shown(guarded, monkeypatch):
    monkeypatch.setattr("controlplane.external_etcd.mirror._WAIT_S", 0)
    async with mirrored(guarded) as rig:
        monkeypatch.setattr(rig.mirror, "_apply", AsyncMock())
        await rig.etcd.put(e.PutRequest(key=KEYS[0], value=(value := os.urandom(8))))
        for serializable in (False, True):
            answer = await rig.kv.range(e.RangeRequest(key=KEYS[0], serializable=serializable))
            assert [one.value for one in answer.kvs] == [value]


async def test_revisions_from_before_the_offset_are_expired_and_match_no_key(guarded):
    async with mirrored(guarded) as rig:
        revision = (await rig.kv.put(e.PutRequest(key=KEYS[0]))).header.revision
        for key, expected, matches in (
            (KEYS[0], revision - OFFSET, False),
            (b"/registry/none", OFFSET, False),
            (KEYS[0], revision, True),
        ):
            answer = await rig.kv.txn(e.TxnRequest(compare=[mod_compare(key, expected)], success=[put_op(key, b"")]))
            assert answer.succeeded is matches
        async with rig.kv.watch(e.WatchCreateRequest(key=KEYS[0], start_revision=revision - OFFSET)) as responses:
            assert (await anext(responses)).compact_revision
        with pytest.raises(StatusError) as expired:
            await rig.kv.range(e.RangeRequest(key=KEYS[0], revision=revision - OFFSET))
        assert expired.value.code is Code.OUT_OF_RANGE


async def test_large_values_pass_flow_control_and_leave_the_history(guarded, monkeypatch):
    monkeypatch.setattr("controlplane.external_etcd.mirror._HISTORY_BYTES", 2 << 20)
    values = {b"/registry/large/%02d" % number: os.urandom(1 << 20) for number in range(18)}
    async with mirrored(guarded) as rig:
        await asyncio.gather(*(rig.kv.put(e.PutRequest(key=key, value=value)) for key, value in values.items()))
        for store in (rig.kv, rig.etcd):
            assert {one.key: one.value for one in (await store.range(listing(b"/registry/large/"))).kvs} == values
        for key in values:
            await rig.kv.delete_range(e.DeleteRangeRequest(key=key))
        while rig.mirror.keyspace.size_bytes > 4 << 20:
            await asyncio.sleep(0.05)


async def test_a_snapshot_and_the_log_replay_every_revision(guarded, tmp_path):
    chance, store = random.Random(1), Store()
    async with mirrored(guarded, "control") as rig:
        log = MirrorLog(rig.mirror, rig.kv, lambda: SimpleNamespace(cluster_id=7), SystemClock())
        for key in KEYS[:2]:
            (tmp_path / "saved").write_bytes(b"".join([piece async for piece in log.snapshot_file()]))
            lease = await rig.kv.lease_grant(e.LeaseGrantRequest(TTL=600))
            await rig.kv.put(e.PutRequest(key=key, lease=lease.ID))
        for _ in range(50):
            await rig.etcd.txn(change(chance))
        await rig.kv.put(e.PutRequest(key=KEYS[0]))
        store.restore(read_snapshot_file(tmp_path / "saved")[1])
        entries = log.tail(store.applied_index, entries_max=1_000, bytes_max=1 << 20).entries
        assert len(entries) > 40
        for index, term, batch in entries:
            store.apply(index, term, Batch.FromString(batch).proposals)
            replayed = [one for one in store.range(listing(b"/")).kvs if is_portable(one.key)]
            assert store.revision == log.note(index).revision
            assert content(replayed) == content((await portable_keys(rig.etcd, index - OFFSET))[0], OFFSET)


@pytest.mark.parametrize("start", [5, OFFSET + 2])
async def test_a_client_that_resumes_at_the_revision_of_a_refusal_gets_the_later_events(guarded, start):
    async with mirrored(guarded) as rig:
        for _ in range(3):
            newest = (await rig.kv.put(e.PutRequest(key=KEYS[0]))).header.revision
        await rig.kv.compact(e.CompactionRequest(revision=newest - 1))
        while True:
            async with rig.kv.watch(e.WatchCreateRequest(key=KEYS[0], start_revision=start)) as responses:
                if not (response := await anext(responses)).canceled:
                    break
            assert response.compact_revision > start
            start = response.compact_revision
        assert [event.kv.mod_revision for event in response.events] == [newest]
