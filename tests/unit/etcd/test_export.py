"""Exporting the state in etcd's own database format: checksums, pages, and a consistent cut."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from hashlib import sha256
from struct import unpack_from

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.base.errors import StatusError
from controlplane.base.limits import AUTH_NAME_CHARS_MAX
from controlplane.etcd.database import PAGE_BYTES, Export, hash_kv
from controlplane.pb.etcd import kv_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from tests.unit.etcd.export_support import Buckets, bolt
from tests.unit.etcd.fakes import Replica, WorkClock, put


def read(data: bytes) -> Buckets:
    """Read the database. This reader was written from the format's description, and follows page IDs from the newest
    meta page."""
    metas = [unpack_from("<IIIIQQQQQ", data, page * PAGE_BYTES + 16) for page in (0, 1)]
    assert all(meta[:3] == (0xED0CDAED, 2, PAGE_BYTES) for meta in metas)
    newest = max(metas, key=lambda meta: meta[8])
    assert newest[7] * PAGE_BYTES == len(data)
    seen: list[int] = [0, 1, newest[6]]
    found: Buckets = {}
    for name, value, is_bucket in walk(data, newest[4], seen):
        assert is_bucket
        (root,) = unpack_from("<Q", value)
        entries = [(key, inner) for key, inner, _ in walk(data, root, seen)]
        assert entries == sorted(entries)
        found[name] = dict(entries)
    assert sorted(seen) == list(range(len(data) // PAGE_BYTES)), "every page is reached, once"
    return found


def walk(data: bytes, page: int, seen: list[int]) -> Iterator[tuple[bytes, bytes, bool]]:
    at = page * PAGE_BYTES
    number, flags, count, overflow = unpack_from("<QHHI", data, at)
    assert number == page
    seen.extend(range(page, page + overflow + 1))
    for element in range(at + 16, at + 16 + 16 * count, 16):
        if flags == 0x01:
            offset, size, below = unpack_from("<IIQ", data, element)
            first = True
            for entry in walk(data, below, seen):
                assert not first or entry[0] == data[element + offset : element + offset + size]
                first = False
                yield entry
        else:
            assert flags == 0x02
            kind, offset, key_bytes, value_bytes = unpack_from("<IIII", data, element)
            key = element + offset
            value = key + key_bytes
            yield data[key:value], data[value : value + value_bytes], kind == 1


entries_st = st.dictionaries(st.binary(max_size=20), st.binary(max_size=3_000) | st.just(bytes(9_000)), max_size=40)


@given(st.dictionaries(st.sampled_from([b"key", b"lease", b"meta"]), entries_st, min_size=1))
def test_a_bolt_file_contains_the_entries_written_to_it(buckets: Buckets) -> None:
    assert read(bolt(buckets)) == buckets


def test_many_entries_create_several_levels_of_branch_pages() -> None:
    buckets = {b"key": {b"%017d" % number: b"v" * 180 for number in range(40_000)}, b"empty": {}}
    assert read(bolt(buckets)) == buckets


def test_keys_that_fill_a_page_make_branch_pages_overflow() -> None:
    """Regression: users with long names in a script of several bytes per character made the snapshot unreadable."""
    names = [(chr(0x20000 + number) * AUTH_NAME_CHARS_MAX).encode() for number in range(9)]
    buckets = {b"authUsers": dict.fromkeys(names, b"user"), b"key": {b"k": b"v"}}
    assert read(bolt(buckets)) == buckets


async def exported(export: Export, chunk_bytes: int = 32 * 1024) -> bytes:
    size, chunks = await export.file(chunk_bytes)
    *pieces, digest = [chunk async for chunk in chunks]
    data = b"".join(pieces)
    assert len(data) == size
    assert sha256(data).digest() == digest
    return data


def revisions(buckets: Buckets) -> list[tuple[int, int, bool]]:
    """(main, sub, tombstone) of each entry in the key bucket."""
    return [(*unpack_from(">qxq", key), key[17:] == b"t") for key in buckets[b"key"]]


async def test_the_key_bucket_has_the_retained_revisions_in_etcds_key_format() -> None:
    replica = Replica()
    await put(replica.kv, b"a")
    await put(replica.kv, b"b")
    ops = [e.RequestOp(request_put=e.PutRequest(key=key)) for key in (b"d", b"c")]
    await replica.kv.txn(e.TxnRequest(success=ops))
    await replica.kv.delete_range(e.DeleteRangeRequest(key=b"a"))
    await replica.kv.lease_grant(e.LeaseGrantRequest(ID=7, TTL=60))
    await put(replica.kv, b"b", lease=7)
    everything = read(await exported(Export(replica.store, replica.raft.status(), tls=False)))
    assert revisions(everything) == [
        (2, 0, False),
        (3, 0, False),
        (4, 0, False),
        (4, 1, False),
        (5, 0, True),
        (6, 0, False),
    ]
    values = [kv_pb2.KeyValue.FromString(value) for value in everything[b"key"].values()]
    assert [kv.key for kv in values] == [b"a", b"b", b"d", b"c", b"a", b"b"]
    assert values[-1].lease == 7
    assert list(everything[b"lease"]) == [(7).to_bytes(8, "big")]
    await replica.kv.compact(e.CompactionRequest(revision=5))
    compacted = read(await exported(Export(replica.store, replica.raft.status(), tls=False)))
    assert revisions(compacted) == [(3, 0, False), (4, 0, False), (4, 1, False), (6, 0, False)]
    assert unpack_from(">q", compacted[b"meta"][b"finishedCompactRev"]) == (5,)
    # Our own snapshots preserve the position of keys within their revision.
    other = Replica()
    other.store.restore(replica.store.snapshot())
    assert read(await exported(Export(other.store, replica.raft.status(), tls=False)))[b"key"] == compacted[b"key"]


async def test_an_export_is_consistent_and_does_not_block_the_event_loop() -> None:
    replica = Replica()
    for number in range(3_000):
        await put(replica.kv, b"k%04d" % (number % 1_500), bytes(100))
    await replica.kv.compact(e.CompactionRequest(revision=2_000))
    export = Export(replica.store, replica.raft.status(), tls=False, clock=WorkClock())
    wanted = read(await exported(export))[b"key"]
    turns = 0

    async def write_on() -> None:
        nonlocal turns
        while True:
            await put(replica.kv, b"k%04d" % (turns % 1_500))
            await replica.kv.compact(e.CompactionRequest(revision=replica.kv.revision, physical=True))
            turns += 1
            await asyncio.sleep(0)

    writing = asyncio.ensure_future(write_on())
    # compared before the assert, because a failure would print megabytes
    same = read(await exported(export))[b"key"] == wanted
    writing.cancel()
    assert same
    assert turns >= 3
    assert not replica.store.sweepable
    before = replica.store.size_bytes
    export.close()
    while replica.store.sweepable:
        replica.store.sweep()
    assert replica.store.size_bytes < before, "a closed cut gives back what it held"


async def test_hash_kv_is_refused_where_there_is_no_history() -> None:
    """Regression: the call failed for the compacted revision itself, which can still be read."""
    replica = Replica()
    for _ in range(5):
        await put(replica.kv, b"k")
    await replica.kv.compact(e.CompactionRequest(revision=3))
    assert (await hash_kv(replica.store, 4)).compact_revision == 3
    assert (await hash_kv(replica.store, 3)).revision == 3
    with pytest.raises(StatusError, match="compacted"):
        await hash_kv(replica.store, 2)
    with pytest.raises(StatusError, match="future"):
        await hash_kv(replica.store, 99)


def castagnoli(data: bytes) -> int:
    """CRC-32C, computed bit by bit. Source: RFC 3720, appendix B.4."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


async def test_hashes_are_the_crc_32c_of_the_content_of_the_database_file() -> None:
    assert castagnoli(b"123456789") == 0xE3069283
    replica = Replica()
    await put(replica.kv, b"a", bytes(70))
    await put(replica.kv, b"b", b"\xff" * 3)
    await replica.kv.delete_range(e.DeleteRangeRequest(key=b"a"))
    export = Export(replica.store, replica.raft.status(), tls=False)
    buckets = read(await exported(export))
    assert (await hash_kv(replica.store, 0)).hash == castagnoli(
        b"key" + b"".join(map(b"".join, buckets[b"key"].items()))
    )
    for local in (b"consistent_index", b"term"):
        del buckets[b"meta"][local]
    everything = (name + b"".join(map(b"".join, entries.items())) for name, entries in buckets.items())
    assert await export.hash() == castagnoli(b"".join(everything))


async def test_hashes_depend_on_the_state_and_not_on_the_replica() -> None:
    replica = Replica()
    other = Replica("r2", join=replica)

    async def hash_of(each: Replica) -> int:
        return await Export(each.store, each.raft.status(), tls=False).hash()

    await put(replica.kv, b"k")
    first = await hash_of(replica)
    assert await hash_of(other) == first
    await replica.kv.lease_grant(e.LeaseGrantRequest(ID=7, TTL=60))
    assert await hash_of(other) == await hash_of(replica) != first
