"""LocalKV: reads wait for their index, and the answers to requests are those of etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from controlplane.base.errors import Code, CorruptStateError
from controlplane.etcd import kv
from controlplane.etcd.database import hash_kv
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.raft.types import RaftHandle
from controlplane.store.kv import KVStore
from tests.unit.etcd.fakes import Replica, WorkClock, put, refused
from tests.waiting import settle


def test_local_kv_and_the_fake_raft_implement_their_protocols() -> None:
    replica = Replica()
    kv: KVStore = replica.kv
    raft: RaftHandle = replica.raft
    assert kv.revision == 1
    assert raft.status().leader == "r1"


async def test_a_put_can_be_read_back_and_headers_name_the_member(replica: Replica) -> None:
    written = await replica.kv.put(e.PutRequest(key=b"k", value=b"v"))
    read = await replica.kv.range(e.RangeRequest(key=b"k"))
    assert (read.kvs[0].value, read.kvs[0].mod_revision) == (b"v", 2)
    for header in (written.header, read.header):
        assert (header.cluster_id, header.member_id, header.revision, header.raft_term) == (0xC1, 1, 2, 1)


async def test_a_serialized_reply_to_a_put_equals_the_ordinary_reply(replica: Replica) -> None:
    for request in (
        e.PutRequest(key=b"k", value=b"v" * 300),
        e.PutRequest(key=b"k", value=b"w", prev_kv=True),
        e.PutRequest(key=b"new", prev_kv=True),
    ):
        before = await replica.kv.range(e.RangeRequest(key=request.key))
        answer = await replica.kv.write("put", request)
        said = e.PutResponse(header=replica.kv.header())
        if request.prev_kv and before.kvs:
            said.prev_kv.CopyFrom(before.kvs[0])
        assert answer == said.SerializeToString()


async def test_the_reply_to_every_kind_of_write_names_the_member(replica: Replica) -> None:
    put_k = e.RequestOp(request_put=e.PutRequest(key=b"k"))
    kv = replica.kv
    answers = [
        await kv.put(e.PutRequest(key=b"k")),
        await kv.txn(e.TxnRequest(success=[put_k])),
        await kv.delete_range(e.DeleteRangeRequest(key=b"k", prev_kv=True)),
        await kv.lease_grant(e.LeaseGrantRequest(ID=7, TTL=60)),
        await kv.lease_revoke(e.LeaseRevokeRequest(ID=7)),
        await kv.compact(e.CompactionRequest(revision=2)),
        await kv.alarm(e.AlarmRequest.ACTIVATE, 1, e.NOSPACE),
    ]
    headers = [answer.header for answer in answers]
    assert {(header.cluster_id, header.member_id, header.raft_term) for header in headers} == {(0xC1, 1, 1)}
    assert [header.revision for header in headers] == [2, 3, 4, 4, 4, 4, 4]


async def test_headers_follow_the_term(replica: Replica) -> None:
    await put(replica.kv, b"k")
    replica.raft.set_leader("r1")
    assert (await replica.kv.put(e.PutRequest(key=b"k"))).header.raft_term == replica.raft.term == 2


async def test_a_replica_that_is_behind_answers_with_the_term_of_its_state(replica: Replica) -> None:
    """Patroni took a former leader key for the present one, because the answer had the newest term."""
    behind = Replica("r2", join=replica)
    await put(replica.kv, b"k", b"former")
    behind.raft.lags = True
    replica.raft.set_leader("r1")
    await put(replica.kv, b"k", b"present")
    read = e.RangeRequest(key=b"k", serializable=True)
    stale = await behind.kv.range(read)
    in_txn = await behind.kv.txn(e.TxnRequest(success=[e.RequestOp(request_range=read)]))
    assert (behind.raft.term, stale.kvs[0].value, stale.header.raft_term, in_txn.header.raft_term) == (
        2,
        b"former",
        1,
        1,
    )
    assert (await behind.kv.range(e.RangeRequest(key=b"k"))).header.raft_term == 2


async def test_without_a_leader_writes_and_linearizable_reads_fail_with_no_leader(replica: Replica) -> None:
    await put(replica.kv, b"k")
    replica.raft.set_leader(None)
    for call in (replica.kv.put(e.PutRequest(key=b"k")), replica.kv.range(e.RangeRequest(key=b"k"))):
        error = await refused(call)
        assert (error.code, error.message) == (Code.UNAVAILABLE, "etcdserver: no leader")
    stale = await replica.kv.range(e.RangeRequest(key=b"k", serializable=True))
    assert stale.kvs[0].value == b"v"


async def test_a_linearizable_read_waits_for_the_barrier_and_a_serializable_one_does_not(replica: Replica) -> None:
    await put(replica.kv, b"k")
    replica.raft.hold()
    reading = asyncio.ensure_future(replica.kv.range(e.RangeRequest(key=b"k")))
    await replica.kv.range(e.RangeRequest(key=b"k", serializable=True))
    await settle()
    assert not reading.done()
    replica.raft.release()
    assert (await reading).count == 1
    assert replica.raft.barriers == 1


async def test_a_read_only_txn_is_read_not_proposed(replica: Replica) -> None:
    await put(replica.kv, b"k")
    get = e.RequestOp(request_range=e.RangeRequest(key=b"k"))
    response = await replica.kv.txn(e.TxnRequest(success=[get]))
    assert response.succeeded
    assert response.responses[0].response_range.count == 1
    assert len(replica.raft.proposals) == 1
    assert replica.raft.barriers == 1


async def test_a_read_only_txn_with_compares_waits_for_the_barrier_even_if_its_ranges_are_serializable(
    replica: Replica,
) -> None:
    get = e.RequestOp(request_range=e.RangeRequest(key=b"k", serializable=True))
    await replica.kv.txn(e.TxnRequest(success=[get]))
    assert replica.raft.barriers == 0
    await replica.kv.txn(e.TxnRequest(compare=[e.Compare(key=b"k", version=0)], success=[get]))
    assert replica.raft.barriers == 1


async def test_a_txn_with_a_write_is_one_proposal(replica: Replica) -> None:
    operation = e.RequestOp(request_put=e.PutRequest(key=b"k", value=b"v"))
    response = await replica.kv.txn(e.TxnRequest(success=[operation]))
    assert response.header.revision == 2
    assert len(replica.raft.proposals) == 1


async def test_delete_range_returns_the_number_of_deleted_keys(replica: Replica) -> None:
    await put(replica.kv, b"a")
    await put(replica.kv, b"b")
    response = await replica.kv.delete_range(e.DeleteRangeRequest(key=b"a", range_end=b"z", prev_kv=True))
    assert (response.deleted, [kv.key for kv in response.prev_kvs]) == (2, [b"a", b"b"])


async def test_compaction_refuses_older_reads(replica: Replica) -> None:
    for _ in range(4):
        await put(replica.kv, b"k")
    await replica.kv.compact(e.CompactionRequest(revision=4, physical=True))
    error = await refused(replica.kv.range(e.RangeRequest(key=b"k", revision=3)))
    assert error.code is Code.OUT_OF_RANGE
    assert replica.kv.compact_revision == 4


async def test_a_generated_lease_id_is_positive_and_unused(replica: Replica) -> None:
    ids = {(await replica.kv.lease_grant(e.LeaseGrantRequest(TTL=60))).ID for _ in range(20)}
    assert len(ids) == 20
    assert all(0 < lease_id < 1 << 63 for lease_id in ids)


@pytest.mark.parametrize(("asked_s", "granted_s"), [(-5, 2), (0, 2), (1, 2), (2, 2), (3, 3)])
async def test_a_ttl_is_at_least_one_and_a_half_election_timeouts(
    replica: Replica, asked_s: int, granted_s: int
) -> None:
    response = await replica.kv.lease_grant(e.LeaseGrantRequest(ID=1, TTL=asked_s))
    assert granted_s == response.TTL


async def test_a_lease_id_in_use_is_refused(replica: Replica) -> None:
    await replica.kv.lease_grant(e.LeaseGrantRequest(ID=1, TTL=60))
    error = await refused(replica.kv.lease_grant(e.LeaseGrantRequest(ID=1, TTL=60)))
    assert (error.code, error.message) == (Code.FAILED_PRECONDITION, "etcdserver: lease already exists")


async def test_granted_leases_are_listed(replica: Replica) -> None:
    for lease_id in (3, 1):
        await replica.kv.lease_grant(e.LeaseGrantRequest(ID=lease_id, TTL=60))
    assert {status.ID for status in (await replica.kv.lease_leases()).leases} == {1, 3}


async def test_a_long_range_is_the_same_in_steps_and_serialized(replica: Replica) -> None:
    for start in range(0, 1_500, 100):
        keys = range(start, start + 100)
        puts = [e.RequestOp(request_put=e.PutRequest(key=b"long/%05d" % n, value=b"v")) for n in keys]
        await replica.kv.txn(e.TxnRequest(success=puts))
    request = e.RangeRequest(key=b"long/", range_end=b"long0")
    reading = asyncio.ensure_future(replica.kv.range(request))
    await settle_little()
    await put(replica.kv, b"long/zz")
    response = await reading
    assert [kv.key for kv in response.kvs] == [b"long/%05d" % n for n in range(1_500)]
    assert (response.count, response.more) == (1_500, False)
    assert (response.header.member_id, response.header.revision) == (1, 16)
    rest: list[bytes] = []
    again = await replica.kv.range(request, rest=rest)
    assert len(rest) > 1
    parsed = e.RangeResponse.FromString(b"".join((again.SerializeToString(), *rest)))
    assert (parsed.count, parsed.header.revision) == (1_501, 17)
    assert parsed == await replica.kv.range(request)


async def test_compacting_at_revision_0_is_accepted_until_the_first_compaction(replica: Replica) -> None:
    """Regression: the request was refused on a new store, where etcd accepts it."""
    nothing = e.CompactionRequest(revision=0)
    assert (await replica.kv.compact(nothing)).header.revision == 1
    for _ in range(3):
        await put(replica.kv, b"k")
    await replica.kv.compact(nothing)
    assert replica.kv.compact_revision == 0
    await replica.kv.compact(e.CompactionRequest(revision=2))
    assert (await refused(replica.kv.compact(nothing))).code is Code.OUT_OF_RANGE


async def test_compacted_history_is_freed_without_further_writes(replica: Replica) -> None:
    """Regression: after a compaction, the store stayed full until enough had been written, but a full store refuses
    writes."""
    for n in range(1_000):
        await put(replica.kv, b"k", b"%d" % n)
    await replica.kv.compact(e.CompactionRequest(revision=1_001))
    assert replica.store.sweepable
    sweeping = asyncio.create_task(replica.kv.sweep())
    for _ in range(20):
        await settle()
        replica.clock.advance(1)
    assert not replica.store.sweepable
    sweeping.cancel()


@pytest.mark.interpreted  # the test replaces a method
async def test_a_failed_sweep_is_reported(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the failure was not logged, and the store filled up."""
    await put(replica.kv, b"k")
    await put(replica.kv, b"k")
    await replica.kv.compact(e.CompactionRequest(revision=3))

    def broken() -> bool:
        raise CorruptStateError("a key is missing")

    monkeypatch.setattr(type(replica.store), "sweepable", True)
    monkeypatch.setattr(replica.store, "sweep", broken)
    sweeping = asyncio.create_task(replica.kv.sweep())
    await settle()
    replica.clock.advance(1)
    with pytest.raises(CorruptStateError, match="missing"):
        await sweeping


def many(**changes: Any) -> e.RangeRequest:
    return e.RangeRequest(key=b"many/", range_end=b"many0", **changes)


@pytest.mark.parametrize(
    "read",
    [
        pytest.param(lambda kv: kv.range(many()), id="range"),
        pytest.param(lambda kv: kv.range(many(sort_order=2, limit=1)), id="sorted"),
        pytest.param(lambda kv: kv.range(many(min_mod_revision=60)), id="filtered-none-left"),
        pytest.param(lambda kv: kv.range(many(revision=2)), id="before-most-were-written"),
        pytest.param(lambda kv: kv.range(many(revision=20, count_only=True)), id="counted"),
        pytest.param(
            lambda kv: kv.txn(e.TxnRequest(success=[e.RequestOp(request_range=many(sort_target=3))] * 3)),
            id="transaction",
        ),
        pytest.param(lambda kv: hash_kv(kv._store, 0), id="hash"),
        pytest.param(lambda kv: hash_kv(kv._store, 2), id="hash-of-a-time-with-few-keys"),
    ],
)
async def test_every_read_of_many_keys_yields_to_other_tasks(
    replica: Replica, read: Callable[[LocalKV], Awaitable[object]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a sorted, filtered or old range, or a hash, blocked the event loop for up to seconds, and another
    leader was elected."""
    monkeypatch.setattr("controlplane.etcd.database.SystemClock", WorkClock)
    monkeypatch.setattr("controlplane.base.event_loop.cooperative._BUSY_SHARE", 0)
    for start in range(0, 5_000, 100):
        puts = [e.RequestOp(request_put=e.PutRequest(key=b"many/%05d" % n)) for n in range(start, start + 100)]
        await replica.kv.txn(e.TxnRequest(success=puts))
    await replica.kv.compact(e.CompactionRequest(revision=2))  # a hash then looks at every key
    reading = asyncio.ensure_future(read(replica.kv))
    turns = 0
    while not reading.done():
        turns += 1
        await asyncio.sleep(0)
    await reading
    assert turns >= 8


async def test_nested_transactions_have_a_limit_for_all_levels(replica: Replica) -> None:
    """Each level has a limit. Regression: all levels together could hold as many operations as fit into a request,
    which blocked every replica for seconds."""

    def nested(width: int, levels: int) -> e.TxnRequest:
        inner = e.RequestOp(request_put=e.PutRequest(key=b"k"))
        if levels > 1:
            inner = e.RequestOp(request_txn=nested(width, levels - 1))
        return e.TxnRequest(success=[inner] * width)

    error = await refused(replica.kv.txn(nested(22, 3)))
    assert error.message == "etcdserver: too many operations in txn request"
    assert (await refused(replica.kv.txn(nested(64, 2)))).message == "etcdserver: duplicate key given in txn request"


@pytest.mark.interpreted  # the test replaces a constant
async def test_a_transaction_that_writes_may_read_only_as_much_as_fits_in_one_step(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: ranges over 100,000 keys in a transaction with one put blocked all replicas at once."""
    monkeypatch.setattr(kv, "_TXN_KEYS_READ_MAX", 3)
    for n in range(4):
        await put(replica.kv, b"many/%d" % n)
    write = e.RequestOp(request_put=e.PutRequest(key=b"k"))

    async def ask(*reads: e.RangeRequest) -> None:
        ops = [e.RequestOp(request_range=each) for each in reads]
        await replica.kv.txn(e.TxnRequest(success=[write, *ops]))

    await ask(many(limit=2), many(count_only=True))
    assert "may read 3 keys, these ranges have 4" in (await refused(ask(many()))).message
    assert "ranges have 4" in (await refused(ask(many(sort_order=2, limit=1)))).message
    assert (await replica.kv.txn(e.TxnRequest(success=[e.RequestOp(request_range=many())]))).succeeded


async def settle_little() -> None:
    """Let a read begin, but not finish."""
    await settle(3)
