"""Snapshots: equal states give equal bytes, the store keeps running, and damaged snapshots are refused. Also disaster
recovery."""

from __future__ import annotations

from hashlib import sha256
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.base.errors import CorruptStateError
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import DedupRecord, StateHeader
from controlplane.raft.snapshots import encode_snapshot_file, read_snapshot_file
from controlplane.store.errors import CompactedError
from controlplane.store.snapshot import MAGIC, load, record, restored_state
from controlplane.store.store import Store
from tests.unit.store.support import Driver, put_op


def filled(keys: int = 40) -> Driver:
    driver = Driver(Store(cluster_id=0xC1))
    driver.grant(7, 30)
    driver.checkpoint(7, 12)
    for number in range(keys):
        driver.put(b"key%03d" % number, b"v" * number, lease=7 if number % 3 == 0 else 0)
    driver.delete(b"key005", b"key008")
    driver.compact(20)
    driver.put(b"key006", b"again")
    driver.txn(e.TxnRequest(success=[put_op(b"z"), put_op(b"y")]))
    return driver


def restored(stream: bytes) -> Store:
    store = Store()
    store.restore([stream])
    return store


def test_a_restored_store_is_the_same_store() -> None:
    driver = filled()
    store, other = driver.store, restored(driver.snapshot())
    for name in ("applied_index", "revision", "compact_revision", "key_count", "cluster_id"):
        assert getattr(other, name) == getattr(store, name), name
    assert other.state_hash() == store.state_hash()
    everything = e.RangeRequest(key=b"\0", range_end=b"\0")
    for revision in range(store.compact_revision, store.revision + 1):
        everything.revision = revision
        assert other.range(everything) == store.range(everything)
    lease = other.leases.get(7)
    assert lease is not None
    assert (lease.ttl_s, lease.remaining_ttl_s) == (30, 12)
    original = store.leases.get(7)
    assert original is not None
    assert lease.keys == original.keys
    assert driver.snapshot() == b"".join(other.snapshot())


def test_loading_only_the_final_state_gives_the_same_keys_without_history() -> None:
    driver = filled()
    loaded = load([driver.snapshot()])
    everything = e.RangeRequest(key=b"\0", range_end=b"\0")
    present = Store()
    present.take(loaded)
    assert present.range(everything) == driver.store.range(everything)
    assert present.compact_revision == present.revision == driver.store.revision
    assert present.state_hash() == driver.store.state_hash()
    lease, original = present.leases.get(7), driver.store.leases.get(7)
    assert lease is not None
    assert original is not None
    assert sorted(lease.keys) == sorted(original.keys)


def test_a_restored_store_applies_further_entries_like_the_original() -> None:
    driver = filled()
    other = Driver(restored(driver.snapshot()))
    for each in (driver, other):
        each.put(b"key001", b"more")
        each.revoke(7)
        each.compact(30)
    assert driver.snapshot() == other.snapshot()
    assert driver.store.state_hash() == other.store.state_hash()


def test_a_snapshot_in_progress_is_not_affected_by_writes_and_compaction() -> None:
    driver = filled(600)
    wanted = driver.snapshot()
    cut = driver.store.snapshot()
    got = bytearray(next(cut))
    for number in range(0, 600, 2):
        driver.delete(b"key%03d" % number)
        driver.put(b"new%03d" % number)
    driver.revoke(7)
    driver.compact(driver.store.revision)
    while not driver.store.sweep(1_000) and (chunk := next(cut, None)) is not None:
        got += chunk
        driver.put(b"key%03d" % (len(got) % 600), b"later")
    got += b"".join(cut)
    assert bytes(got) == wanted


def test_an_abandoned_snapshot_no_longer_blocks_compaction() -> None:
    driver = filled(600)
    cut = driver.store.snapshot()
    next(cut)
    driver.compact(driver.store.revision)
    assert not driver.store.sweep(10_000)
    size = driver.store.size_bytes
    del cut
    assert driver.store.sweep(10_000)
    assert driver.store.size_bytes < size


def test_the_bytes_of_a_snapshot_do_not_depend_on_the_progress_of_the_sweep() -> None:
    driver = filled(400)
    driver.compact(350)
    before = driver.snapshot()
    while not driver.store.sweep(10):
        assert driver.snapshot() == before
    assert driver.snapshot() == before


@given(cuts=st.lists(st.integers(0, 10_000), max_size=12))
def test_chunks_may_be_split_anywhere(cuts: list[int]) -> None:
    stream = filled(20).snapshot()
    at = [0, *sorted(min(cut, len(stream)) for cut in cuts), len(stream)]
    store = Store()
    store.restore(stream[low:high] for low, high in pairwise(at))
    assert b"".join(store.snapshot()) == stream


def test_a_chunk_stays_small_however_much_one_revision_changed() -> None:
    """Regression: after one command that changed a million keys, no replica could write a snapshot. Each replica
    stopped, and again at every start."""
    driver = Driver(Store(cluster_id=0xC1))
    for number in range(2_000):
        driver.put(b"%0512d" % number)
    before = driver.store.revision
    driver.delete(b"0", b"\0")
    assert driver.store.revision == before + 1
    chunks = list(driver.store.snapshot())
    assert max(map(len, chunks)) < 256 * 1024
    assert b"".join(restored(b"".join(chunks)).snapshot()) == b"".join(chunks)


def test_a_record_in_very_many_pieces_is_joined_only_once() -> None:
    driver = Driver(Store(cluster_id=0xC1))
    driver.put(b"key", b"v" * 1_000_000)
    stream = driver.snapshot()
    store = Store()
    store.restore(stream[at : at + 20] for at in range(0, len(stream), 20))
    assert b"".join(store.snapshot()) == stream


def test_a_duplicate_request_id_in_a_snapshot_is_damage() -> None:
    def stream(*request_ids: bytes) -> bytes:
        header = StateHeader(format_version=2, revision=1)
        body = MAGIC + record(b"H", header.SerializeToString())
        body += b"".join(record(b"D", DedupRecord(request_id=r, index=1).SerializeToString()) for r in request_ids)
        return body + record(b"Z", sha256(body).digest())

    load([stream(b"one", b"two")])
    with pytest.raises(CorruptStateError, match="remembered twice"):
        load([stream(b"one", b"one")])


def test_every_damage_is_refused_and_changes_nothing() -> None:
    stream = filled(8).snapshot()
    victim = Driver(Store(cluster_id=0xC1))
    victim.put(b"mine", b"1")
    before = victim.snapshot()
    damaged = [stream[:size] for size in range(0, len(stream), 7)]
    damaged += [stream[:at] + bytes([stream[at] ^ 0x10]) + stream[at + 1 :] for at in range(0, len(stream), 3)]
    damaged += [stream + b"x", stream + stream, b"", stream[:-1]]
    for each in damaged:
        with pytest.raises(CorruptStateError):
            victim.store.restore([each])
    assert victim.snapshot() == before


def test_another_clusters_snapshot_is_refused() -> None:
    with pytest.raises(CorruptStateError, match="cluster"):
        Store(cluster_id=0xC2).restore([filled().snapshot()])


def test_recovery_keeps_the_keys_at_a_higher_revision_with_history_compacted() -> None:
    driver = filled()
    revision = driver.store.revision
    stream = b"".join(restored_state(load([driver.snapshot()]), revision_bump=1_000, applied_index=3, cluster_id=0xC2))
    store = restored(stream)
    assert (store.revision, store.compact_revision) == (revision + 1_000, revision + 1_000)
    assert (store.applied_index, store.cluster_id) == (3, 0xC2)
    everything = e.RangeRequest(key=b"\0", range_end=b"\0")
    assert store.range(everything).kvs == driver.store.range(everything).kvs
    lease = store.leases.get(7)
    assert lease is not None
    assert (lease.ttl_s, lease.remaining_ttl_s) == (30, 0)
    assert b"".join(store.snapshot()) == stream
    watcher = store.watches.create(b"a", b"\0", revision + 1, wake=lambda: None)
    with pytest.raises(CompactedError) as caught:
        watcher.poll(10)
    assert caught.value.compact_revision == revision + 1_000
    after = Driver(store)
    after.index = 1_000  # the driver derives request IDs from the index, and the store still remembers the earlier IDs
    assert after.put(b"key001", b"new life") == revision + 1_001
    assert after.get(b"key001", revision + 1_000) == driver.get(b"key001")


def test_the_hash_differs_when_anything_applied_differs() -> None:
    def hash_of(value: bytes, ttl_s: int) -> str:
        driver = Driver()
        driver.grant(7, ttl_s)
        driver.put(b"a", value)
        return driver.store.state_hash()

    assert hash_of(b"1", 30) == hash_of(b"1", 30)
    assert len({hash_of(b"1", 30), hash_of(b"2", 30), hash_of(b"1", 31)}) == 3


def test_the_hash_of_a_recent_revision_is_kept() -> None:
    driver = Driver()
    driver.put(b"a")
    at_2 = driver.store.state_hash()
    driver.grant(7)
    # a change without a new revision affects only the hash of the next revision
    assert driver.store.state_hash() == at_2
    driver.put(b"b")
    assert driver.store.state_hash(2) == at_2
    assert driver.store.state_hash(3) == driver.store.state_hash() != at_2
    assert driver.store.state_hash(4) == ""


def through_a_file(store: Store, path: Path) -> Store:
    path.write_bytes(b"".join(encode_snapshot_file(SnapshotHeader(), store.snapshot())))
    return restored(b"".join(read_snapshot_file(path)[1]))


@pytest.mark.parametrize("limit", ["raft.snapshots.CHUNK_BYTES_MAX", "store.snapshot._RECORD_BYTES_MAX"])
def test_a_huge_remembered_reply_is_saved_and_loaded(
    limit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: after a large delete with prev_kv, the next snapshot stopped the replica."""
    monkeypatch.setattr(f"controlplane.{limit}", 5 << 20)
    driver = Driver()
    for number in range(6):
        driver.put(b"k%d" % number, bytes(1 << 20))
    driver.run(Command(delete_range=e.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)))
    assert b"".join(through_a_file(driver.store, tmp_path / "file").snapshot()) == driver.snapshot()


@pytest.mark.interpreted  # the test replaces a constant
def test_a_file_may_contain_empty_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.store.snapshot._CHUNK_BYTES", 1)
    driver = filled()
    assert b"" in driver.store.snapshot()
    assert b"".join(through_a_file(driver.store, tmp_path / "file").snapshot()) == driver.snapshot()
