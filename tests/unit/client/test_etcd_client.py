"""EtcdClient: the three outcomes of a write, and the request ID of its retries."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.client.etcd_client import Acknowledged, EtcdClient, Failed, Unknown, prefix_end
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.pb.etcd import rpc_pb2
from tests.unit.client.fakes import SlowClock
from tests.unit.client.grpc_client_support import FirstRand
from tests.unit.client.replicas import Replica, unavailable

Start = Callable[..., Awaitable[Replica]]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    started: list[Replica] = []

    async def start(*answers: StatusError | float) -> Replica:
        replica = await Replica(*answers).start()  # type: ignore[abstract]  # only what the tests call
        started.append(replica)
        return replica

    yield start
    for replica in started:
        await replica.stop()


def connect(
    *replicas: Replica,
    timeout_ms: int = 60_000,
    attempt_timeout_ms: int = 60_000,
    retry_writes: bool = True,
    clock: Clock | None = None,
) -> EtcdClient:
    return EtcdClient(
        [replica.endpoint for replica in replicas],
        timeout_ms=timeout_ms,
        attempt_timeout_ms=attempt_timeout_ms,
        retry_writes=retry_writes,
        clock=clock,
        rand=FirstRand(1),
    )


async def test_an_acknowledged_write_has_its_revision_and_the_replica_that_answered(start: Start) -> None:
    replica = await start()
    async with connect(replica) as client:
        outcome = await client.put(b"k", b"v")
    assert isinstance(outcome, Acknowledged)
    assert (outcome.revision, outcome.endpoint) == (12, replica.endpoint)


async def test_a_refused_write_failed_and_is_not_repeated(start: Start) -> None:
    replica = await start(StatusError(Code.INVALID_ARGUMENT, "etcdserver: key is not provided"))
    async with connect(replica) as client:
        outcome = await client.put(b"", b"v")
    assert outcome == Failed(Code.INVALID_ARGUMENT, "etcdserver: key is not provided", replica.endpoint)
    assert len(replica.requests) == 1


async def test_a_write_with_an_unknown_outcome_is_retried_on_another_replica_with_the_same_id(start: Start) -> None:
    first, second = await start(unavailable(unknown=True)), await start()
    async with connect(first, second) as client:
        assert isinstance(await client.put(b"k", b"v"), Acknowledged)
        assert isinstance(await client.put(b"k", b"v"), Acknowledged)
    ids = [m["qd-request-id"] for m in (*first.metadata, *second.metadata)]
    assert ids[0] == ids[1] != ids[2]
    assert all(len(i) == 32 and int(i, 16) >= 0 for i in ids)


async def test_a_retry_on_another_replica_carries_the_log_index_of_the_first_attempt(start: Start) -> None:
    first, second = await start(0.0, unavailable(unknown=True)), await start(unavailable(unknown=True))
    first.log_index, second.log_index = 100, 900
    async with connect(first, second) as client:
        await client.put(b"k", b"v")
        first.log_index = 500
        await client.put(b"k", b"v")
    assert [m.get("qd-log-index") for m in first.metadata] == [None, None, "500"]
    assert [m.get("qd-log-index") for m in second.metadata] == ["500"]


async def test_a_retry_carries_the_log_index_even_if_the_first_replica_never_answered(start: Start) -> None:
    # on a busy machine, the first replica's log index may arrive later than this
    for attempt_timeout_ms in (200, 2_000, 20_000):
        first, second = await start(3_600.0), await start()
        first.log_index = 500
        async with connect(first, second, attempt_timeout_ms=attempt_timeout_ms) as client:
            await client.put(b"k", b"v")
        told = [m.get("qd-log-index") for m in second.metadata[:1]]
        if told == ["500"]:
            break
    assert told == ["500"]


async def test_a_retry_carries_an_earlier_log_index_if_the_first_replica_sent_none(start: Start) -> None:
    first, second = await start(0.0, unavailable(unknown=True)), await start()
    first.log_index = 100
    async with connect(first, second) as client:
        await client.put(b"k", b"v")
        first.log_index = 0
        await client.put(b"k", b"v")
    assert [m.get("qd-log-index") for m in second.metadata] == ["100"]


async def test_without_retries_an_unknown_outcome_is_returned(start: Start) -> None:
    first, second = await start(unavailable(unknown=True)), await start()
    async with connect(first, second, retry_writes=False) as client:
        outcome = await client.put(b"k", b"v")
    assert isinstance(outcome, Unknown)
    assert second.requests == []


async def test_without_retries_a_write_that_certainly_failed_is_still_tried_on_another_replica(start: Start) -> None:
    first, second = await start(unavailable(unknown=False)), await start()
    async with connect(first, second, retry_writes=False) as client:
        assert isinstance(await client.put(b"k", b"v"), Acknowledged)


@pytest.mark.parametrize("unknown", [False, True])
async def test_after_a_timeout_the_outcome_is_unknown_only_if_an_attempt_was(start: Start, unknown: bool) -> None:
    replica = await start(
        *[unavailable(unknown=False)] * 3, unavailable(unknown=unknown), *[unavailable(unknown=False)] * 999
    )
    async with connect(replica, timeout_ms=1_800_000, clock=SlowClock()) as client:
        outcome = await client.put(b"k", b"v")
    assert isinstance(outcome, Unknown if unknown else Failed)


async def test_a_refusal_after_an_unknown_outcome_leaves_the_outcome_unknown(start: Start) -> None:
    replica = await start(
        unavailable(unknown=True), StatusError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    )
    async with connect(replica) as client:
        outcome = await client.put(b"k", b"v")
    assert isinstance(outcome, Unknown)


async def test_reads_fail_over_to_the_next_replica(start: Start) -> None:
    first, second = await start(unavailable(unknown=False)), await start()
    async with connect(first, second) as client:
        assert await client.get(b"k") is None
        assert (await client.get_prefix(b"a")).header.revision == 12
    assert second.requests[1] == rpc_pb2.RangeRequest(key=b"a", range_end=b"b")


async def test_a_failed_read_raises(start: Start) -> None:
    replica = await start(StatusError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"))
    async with connect(replica) as client:
        with pytest.raises(ApiError, match="compacted"):
            await client.get(b"k")


async def test_status_of_a_replica_that_is_gone_raises_at_once(start: Start) -> None:
    replica = await start()
    await replica.stop()
    async with connect(replica) as client:
        with pytest.raises(UnavailableError):
            await client.status(replica.endpoint)


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"ab", b"ac"), (b"\xff", b"\0"), (b"", b"\0")]
)
def test_the_range_end_of_a_prefix_is_computed(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


async def test_a_grant_with_an_unknown_outcome_is_retried_with_the_same_lease_and_request_id(start: Start) -> None:
    first, second = await start(unavailable(unknown=True)), await start()
    async with connect(first, second) as client:
        outcome = await client.lease_grant(77, 5)
    assert isinstance(outcome, Acknowledged)
    assert (outcome.response.ID, outcome.response.TTL) == (77, 5)
    assert [request.ID for request in (*first.requests, *second.requests)] == [77, 77]
    assert first.metadata[0]["qd-request-id"] == second.metadata[0]["qd-request-id"]


async def test_a_renewal_is_not_retried_and_its_failure_has_an_unknown_outcome(start: Start) -> None:
    replica = await start(0.0, unavailable(unknown=True))
    async with connect(replica) as client:
        assert (await client.lease_keep_alive(77)).TTL == 9
        with pytest.raises(UnavailableError) as raised:
            await client.lease_keep_alive(77)
    assert raised.value.unknown_outcome
    assert len(replica.requests) == 2


async def test_a_progress_request_fails_once_the_watch_stream_has_ended(start: Start) -> None:
    replica = await start()
    async with connect(replica) as client, client.watch(b"k", prev_kv=True) as stream:
        responses = aiter(stream)
        assert (await anext(responses)).created
        with pytest.raises(UnavailableError):
            await anext(responses)
        with pytest.raises(UnavailableError):
            await stream.request_progress()
    assert replica.requests[0].create_request.prev_kv
