"""The streams of the Watch service: order, multiplexing, progress, fragments, back-pressure, loss of the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controlplane.base.errors import StatusError
from controlplane.base.limits import REQUEST_BYTES_MAX
from controlplane.etcd import watch
from controlplane.etcd.watch import fragments
from controlplane.pb.etcd import kv_pb2
from controlplane.pb.etcd import rpc_pb2 as e
from tests.unit.etcd.fakes import Replica, put
from tests.unit.etcd.watch_service_support import Client
from tests.waiting import settle


@pytest.fixture
async def client(replica: Replica) -> AsyncIterator[Client]:
    client = Client(replica)
    yield client
    await client.end()


def values(response: e.WatchResponse) -> list[bytes]:
    return [event.kv.value for event in response.events]


async def test_ids_count_from_zero_and_skip_those_in_use(client: Client) -> None:
    assert await client.created(key=b"a") == 0
    assert await client.created(key=b"a", watch_id=1) == 1
    assert await client.created(key=b"a") == 2


async def test_created_comes_before_the_first_event(client: Client) -> None:
    await put(client.kv, b"k", b"1")
    client.create(key=b"k", start_revision=2)
    first, second = await client.next(), await client.next()
    assert (first.created, values(second)) == (True, [b"1"])


async def test_each_watch_gets_its_own_events(client: Client) -> None:
    a, b = await client.created(key=b"a"), await client.created(key=b"b")
    await put(client.kv, b"b", b"to-b")
    await put(client.kv, b"a", b"to-a")
    seen = {response.watch_id: values(response) for response in (await client.next(), await client.next())}
    assert seen == {a: [b"to-a"], b: [b"to-b"]}


async def test_a_cancelled_watch_is_confirmed_and_sends_no_more_events(client: Client, replica: Replica) -> None:
    watch_id = await client.created(key=b"a")
    client.cancel(watch_id)
    response = await client.next()
    assert (response.watch_id, response.canceled, response.created) == (watch_id, True, False)
    await put(client.kv, b"a")
    assert await client.quiet()
    assert len(replica.store.watches) == 0


async def test_cancelling_an_unknown_watch_is_ignored(client: Client) -> None:
    client.cancel(42)
    assert await client.quiet()


async def test_a_duplicate_id_is_refused_and_the_first_watch_continues(client: Client) -> None:
    await client.created(key=b"a", watch_id=7)
    client.create(key=b"b", watch_id=7)
    refused = await client.next()
    assert (refused.watch_id, refused.created, refused.canceled) == (-1, True, True)
    assert "duplicate watch ID" in refused.cancel_reason
    await put(client.kv, b"a")
    assert (await client.next()).watch_id == 7


async def test_a_negative_start_revision_counts_as_compacted(client: Client) -> None:
    client.create(key=b"a", start_revision=-1)
    refused = await client.next()
    assert (refused.watch_id, refused.created, refused.canceled) == (-1, True, True)
    assert refused.cancel_reason == "etcdserver: mvcc: required revision has been compacted"


async def test_a_compaction_is_reported_after_the_created_response(client: Client) -> None:
    for _ in range(5):
        await put(client.kv, b"k")
    await client.kv.compact(e.CompactionRequest(revision=4))
    watch_id = await client.created(key=b"k", start_revision=2)
    gone = await client.next()
    assert (gone.watch_id, gone.canceled, gone.compact_revision, gone.cancel_reason) == (watch_id, True, 4, "")


async def test_a_client_that_reads_late_loses_nothing(client: Client) -> None:
    await client.created(key=b"k")
    client.context.gate.clear()
    for i in range(3_000):
        await put(client.kv, b"k", b"%d" % i)
    await settle()
    assert client.context.written.empty()
    client.context.gate.set()
    seen: list[bytes] = []
    while len(seen) < 3_000:
        seen += values(await client.next())
    assert seen == [b"%d" % i for i in range(3_000)]


async def test_a_response_is_cached_for_other_streams_unless_it_is_large(replica: Replica) -> None:
    """Regression: large responses were cached too, although streams never share them. 64 of them used up to 200 MB."""
    responses = watch.SharedResponses(replica.kv)
    small, big = (kv_pb2.Event(kv=kv_pb2.KeyValue(key=b"k", value=b"v" * size)) for size in (10, 100_000))
    assert responses.of(1, 7, small) is responses.of(1, 7, small)
    assert responses.of(1, 7, big) is not responses.of(1, 7, big), "64 of the biggest would be 200 MB"
    assert responses.of(1, 7, big) == responses.of(1, 7, big)


async def test_a_client_that_is_overtaken_by_compaction_gets_the_compact_revision(client: Client) -> None:
    watch_id = await client.created(key=b"k")
    client.context.gate.clear()
    for _ in range(10):
        await put(client.kv, b"k")
        await settle()
    await client.kv.compact(e.CompactionRequest(revision=9, physical=True))
    client.context.gate.set()
    last = await client.next()
    while not last.canceled:
        last = await client.next()
    assert (last.watch_id, last.compact_revision) == (watch_id, 9)


async def test_a_revision_is_never_split(client: Client) -> None:
    await client.created(key=b"k", range_end=b"l")
    keys = [b"k%03d" % i for i in range(128)]
    operations = [e.RequestOp(request_put=e.PutRequest(key=key)) for key in keys]
    for _ in range(20):
        await client.kv.txn(e.TxnRequest(success=operations))
    revisions: list[set[int]] = []
    while sum(map(len, revisions)) < 20:
        response = await client.next()
        assert len(response.events) % 128 == 0
        revisions.append({event.kv.mod_revision for event in response.events})


async def test_a_response_is_split_between_revisions_to_fit_the_size_limit_of_clients(client: Client) -> None:
    """Regression: one response contained four transactions of 1.2 MB, which exceeds gRPC's default limit of 4 MiB. The
    watch failed at every resume."""
    for _ in range(4):
        puts = [e.RequestOp(request_put=e.PutRequest(key=b"k%d" % n, value=bytes(100_000))) for n in range(12)]
        await client.kv.txn(e.TxnRequest(success=puts))
    await client.created(key=b"k", range_end=b"l", start_revision=2)
    responses = [await client.next() for _ in range(4)]
    assert [(r.header.revision, len(r.events)) for r in responses] == [(revision, 12) for revision in (2, 3, 4, 5)]
    assert max(r.ByteSize() for r in responses) < 2 * REQUEST_BYTES_MAX
    assert await client.quiet()


async def test_the_header_revision_is_safe_to_resume_after(client: Client) -> None:
    await put(client.kv, b"k", b"1")
    await put(client.kv, b"other")
    await client.created(key=b"k", start_revision=1)
    response = await client.next()
    assert (values(response), response.header.revision) == ([b"1"], 3)


async def test_requested_progress_is_sent_after_all_pending_events(client: Client) -> None:
    await client.created(key=b"k")
    await put(client.kv, b"k", b"1")
    client.ask_progress()
    event, progress = await client.next(), await client.next()
    assert values(event) == [b"1"]
    assert (progress.watch_id, progress.header.revision, list(progress.events)) == (-1, 2, [])


async def test_idle_watches_with_progress_notify_get_the_revision_periodically(
    client: Client, replica: Replica
) -> None:
    asked = await client.created(key=b"k", progress_notify=True)
    await client.created(key=b"k")
    await put(client.kv, b"other")
    await settle()
    replica.clock.advance(watch.PROGRESS_EVERY_S * 1.1)
    progress = await client.next()
    assert (progress.watch_id, progress.header.revision, list(progress.events)) == (asked, 2, [])
    assert await client.quiet()


async def test_a_watch_from_a_future_revision_gets_no_progress_before_that_revision(
    client: Client, replica: Replica
) -> None:
    """Regression: the watch received progress for revisions before its start, from which a client would resume."""
    await client.created(key=b"k", start_revision=4, progress_notify=True)
    for _ in range(2):
        client.ask_progress()
        for _ in range(2):
            await settle()
            replica.clock.advance(watch.PROGRESS_EVERY_S * 1.2)
        assert await client.quiet()
        await put(client.kv, b"k")
    await put(client.kv, b"other")
    client.ask_progress()
    response = await client.next()
    assert (response.watch_id, response.header.revision) == (-1, 4)


async def test_a_busy_watch_needs_no_progress(client: Client, replica: Replica) -> None:
    await client.created(key=b"k", progress_notify=True)
    await put(client.kv, b"k")
    assert (await client.next()).events
    replica.clock.advance(watch.PROGRESS_EVERY_S * 1.1)
    assert await client.quiet()
    replica.clock.advance(watch.PROGRESS_EVERY_S * 1.1)
    assert not (await client.next()).events


async def test_a_half_closed_stream_keeps_delivering(client: Client) -> None:
    await client.created(key=b"k")
    client.half_close()
    await settle()
    await put(client.kv, b"k", b"1")
    assert values(await client.next()) == [b"1"]


async def test_a_stream_that_ends_leaves_no_watch_behind(client: Client, replica: Replica) -> None:
    for _ in range(3):
        await client.created(key=b"k")
    assert len(replica.store.watches) == 3
    client.serving.cancel()
    await asyncio.gather(client.serving, return_exceptions=True)
    assert len(replica.store.watches) == 0


async def test_a_stream_that_requires_a_leader_ends_after_a_long_time_without_one(replica: Replica) -> None:
    patient, demanding = Client(replica), Client(replica, {"hasleader": "true"})
    await patient.created(key=b"k")
    await demanding.created(key=b"k")
    replica.raft.set_leader(None)
    for _ in range(4):
        await settle()
        replica.clock.advance(1)
    with pytest.raises(StatusError, match="etcdserver: no leader"):
        await demanding.serving
    assert not patient.serving.done()
    patient.serving.cancel()
    await asyncio.gather(patient.serving, return_exceptions=True)


async def test_a_short_election_ends_no_stream(replica: Replica) -> None:
    client = Client(replica, {"hasleader": "true"})
    await client.created(key=b"k")
    for _ in range(3):
        replica.raft.set_leader(None)
        replica.clock.advance(1)
        await settle()
        replica.raft.set_leader("r1")
        replica.clock.advance(1)
        await settle()
    assert not client.serving.done()
    client.serving.cancel()
    await asyncio.gather(client.serving, return_exceptions=True)


async def test_an_oversized_response_is_fragmented_only_on_request(client: Client) -> None:
    whole = await client.created(key=b"k", range_end=b"l", prev_kv=True)
    pieces = await client.created(key=b"k", range_end=b"l", prev_kv=True, fragment=True)
    value = b"x" * (REQUEST_BYTES_MAX // 3)
    # The events of one revision exceed the size limit of a request: two puts of a transaction with their previous
    # values.
    for _ in range(2):
        operations = [e.RequestOp(request_put=e.PutRequest(key=key, value=value)) for key in (b"k1", b"k2")]
        await client.kv.txn(e.TxnRequest(success=operations))
    seen: dict[int, list[tuple[int, bool]]] = {whole: [], pieces: []}
    while sum(count for counts in seen.values() for count, _ in counts) < 8:
        response = await client.next()
        seen[response.watch_id].append((len(response.events), response.fragment))
    assert all(not fragment for _, fragment in seen[whole])
    assert any(fragment for _, fragment in seen[pieces])
    assert not seen[pieces][-1][1]


def test_fragments_have_all_events_in_order_and_the_last_one_is_marked() -> None:
    events = [kv_pb2.Event(kv=kv_pb2.KeyValue(key=b"%d" % i, value=b"x" * 100)) for i in range(10)]
    response = e.WatchResponse(watch_id=3, header=e.ResponseHeader(revision=9), events=events)
    pieces = list(fragments(response, 400))
    assert [event.kv.key for piece in pieces for event in piece.events] == [b"%d" % i for i in range(10)]
    assert [piece.fragment for piece in pieces] == [True] * (len(pieces) - 1) + [False]
    assert all(piece.ByteSize() <= 400 and piece.watch_id == 3 and piece.header.revision == 9 for piece in pieces)
    assert len(pieces) > 1


async def test_thousands_of_watches_on_one_stream_do_not_slow_down_writes_to_other_keys(
    client: Client, replica: Replica
) -> None:
    for i in range(5_000):
        client.create(key=b"k%d" % i)
    for _ in range(5_000):
        await client.next()
    assert len(replica.store.watches) == 5_000
    await put(client.kv, b"k42", b"only")
    response = await client.next()
    assert (response.watch_id, values(response)) == (42, [b"only"])
    assert await client.quiet()
