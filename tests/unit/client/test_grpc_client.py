"""GrpcClient with real gRPC: the choice of replicas, timeouts, retries and error messages."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS, EndpointPool
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.interface import (
    ApiError,
    ConflictError,
    ExpiredError,
    FencedError,
    FieldCause,
    InvalidError,
    NotFoundError,
    UnavailableError,
    UnreadableError,
    WatchEvent,
    WatchType,
)
from controlplane.kube.kinds import wrap
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.client.fakes import SlowClock, pod
from tests.unit.client.grpc_client_support import FirstRand
from tests.unit.client.replicas import DeafProxy, Replica, Silent, detailed, unavailable

Connect = Callable[..., GrpcClient]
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


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    clients: list[GrpcClient] = []

    def connect(
        *endpoints: str, timeout_ms: int = 60_000, attempt_timeout_ms: int = 60_000, clock: Clock | None = None
    ) -> GrpcClient:
        client = GrpcClient(
            endpoints, timeout_ms=timeout_ms, attempt_timeout_ms=attempt_timeout_ms, clock=clock, rand=FirstRand(1)
        )
        clients.append(client)
        return client

    yield connect
    for client in clients:
        await client.close()


async def test_a_read_returns_the_object(start: Start, connect: Connect) -> None:
    replica = await start()
    assert await connect(replica.endpoint).get(Pod, "a", namespace="default") == pod("a", 7)
    assert replica.requests == [api_pb2.GetRequest(resource="pods", namespace="default", name="a")]


async def test_a_dead_replica_is_skipped_at_once_and_then_avoided(start: Start, connect: Connect) -> None:
    dead, alive = await start(), await start()
    await dead.stop()
    client = connect(dead.endpoint, alive.endpoint)
    await client.get(Pod, "a", namespace="default")
    await client.get(Pod, "a", namespace="default")
    assert client.pool.current == alive.endpoint
    assert len(alive.requests) == 2


async def test_a_replica_that_never_answers_costs_one_attempt(
    start: Start, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    silent, alive = await Silent().start(), await start()
    client = connect(silent.endpoint, alive.endpoint, attempt_timeout_ms=200)
    left, leave = list[str](), client.pool.failed
    monkeypatch.setattr(client.pool, "failed", lambda endpoint: (left.append(endpoint), leave(endpoint)))
    await client.get(Pod, "a", namespace="default")
    # The other replica may also be too slow for one attempt. Then the client tries the silent one again.
    assert left == [silent.endpoint, *[alive.endpoint, silent.endpoint] * (len(left) // 2)]
    await silent.stop()


async def test_a_slow_answer_eventually_gets_enough_time(start: Start, connect: Connect) -> None:
    # An answer takes 0.5 s, and the first attempt lasts 0.2 s. Later rounds get more time, or no attempt would ever
    # succeed.
    replica = await start(*[0.5] * 1_000)
    await connect(replica.endpoint, attempt_timeout_ms=200).get(Pod, "a", namespace="default")


async def test_a_write_with_an_unknown_outcome_is_retried_with_the_same_request_id(
    start: Start, connect: Connect
) -> None:
    first, second = await start(unavailable(unknown=True)), await start()
    client = connect(first.endpoint, second.endpoint)
    await client.create(pod("a", 0))
    await client.create(pod("b", 0))
    ids = [request.options.request_id for request in (*first.requests, *second.requests)]
    assert ids[0] == ids[1]
    assert ids[2] != ids[1]
    assert [len(i) for i in ids] == [16, 16, 16]


async def test_a_retry_on_another_replica_carries_the_log_index_of_the_first_attempt(
    start: Start, connect: Connect
) -> None:
    first, second = await start(0.0, unavailable(unknown=True)), await start()
    first.log_index, second.log_index = 100, 900
    client = connect(first.endpoint, second.endpoint)
    await client.create(pod("a", 0))
    first.log_index = 500
    await client.create(pod("b", 0))
    assert [r.options.born_index for r in (*first.requests, *second.requests)] == [0, 0, 500]


async def test_a_retry_carries_the_log_index_even_if_the_first_replica_never_answered(
    start: Start, connect: Connect
) -> None:
    # on a busy machine, the first replica's log index may arrive later than this
    for attempt_timeout_ms in (200, 2_000, 20_000):
        first, second = await start(3_600.0), await start()
        first.log_index = 500
        await connect(first.endpoint, second.endpoint, attempt_timeout_ms=attempt_timeout_ms).create(pod("a", 0))
        told = [r.options.born_index for r in second.requests[:1]]
        if told == [500]:
            break
    assert told == [500]


async def test_a_retry_carries_an_earlier_log_index_if_the_first_replica_sent_none(
    start: Start, connect: Connect
) -> None:
    first, second = await start(0.0, unavailable(unknown=True)), await start()
    first.log_index = 100
    client = connect(first.endpoint, second.endpoint)
    await client.create(pod("a", 0))
    first.log_index = 0
    await client.create(pod("b", 0))
    assert [r.options.born_index for r in (*first.requests, *second.requests)] == [0, 0, 100]


async def test_when_the_time_is_up_the_error_says_whether_the_write_may_have_happened(
    start: Start, connect: Connect
) -> None:
    for unknown in (False, True):
        replica = await start(*[unavailable(unknown=unknown)] * 1_000)
        with pytest.raises(UnavailableError, match="Create: no answer within 600 s") as caught:
            await connect(replica.endpoint, timeout_ms=600_000, clock=SlowClock()).create(pod("a", 0))
        assert caught.value.unknown_outcome is unknown


async def test_the_error_for_a_replica_that_never_answers_suggests_a_missing_quorum(
    start: Start, connect: Connect
) -> None:
    stuck = await start(*[30.0] * 20)
    with pytest.raises(UnavailableError, match=r"not answered in time.*quorum"):
        await connect(stuck.endpoint, timeout_ms=600, attempt_timeout_ms=200).get(Pod, "a", namespace="default")


async def test_a_write_that_found_no_replica_did_not_happen(start: Start, connect: Connect) -> None:
    replica = await start()
    await replica.stop()
    with pytest.raises(UnavailableError) as caught:
        await connect(replica.endpoint, timeout_ms=600_000, clock=SlowClock()).create(pod("a", 0))
    assert not caught.value.unknown_outcome


async def test_a_write_whose_connection_broke_may_have_happened(start: Start, connect: Connect) -> None:
    replica = await start(30.0)
    with pytest.raises(UnavailableError) as caught:
        await connect(replica.endpoint, timeout_ms=150).create(pod("a", 0))
    assert caught.value.unknown_outcome


async def test_a_refusal_after_an_unknown_outcome_is_marked_as_unknown(start: Start, connect: Connect) -> None:
    replica = await start(unavailable(unknown=True), detailed(ConflictError(Code.ABORTED, "changed")))
    with pytest.raises(ConflictError) as caught:
        await connect(replica.endpoint).create(pod("a", 0))
    assert caught.value.unknown_outcome


@pytest.mark.parametrize(
    "sent",
    [
        NotFoundError(Code.NOT_FOUND, 'pods "a" not found', reason="NotFound"),
        ConflictError(Code.ABORTED, "changed", reason="Conflict"),
        FencedError(Code.FAILED_PRECONDITION, "another leads", reason="Fenced"),
        InvalidError(
            Code.INVALID_ARGUMENT, "bad", reason="Invalid", causes=[FieldCause("spec.x", "required", "Required")]
        ),
        ExpiredError(Code.OUT_OF_RANGE, "compacted", reason="Expired"),
        ApiError(Code.PERMISSION_DENIED, "no", reason="Forbidden"),
        UnreadableError(Code.INTERNAL, "no Pod", reason="StoreReadError"),
    ],
    ids=lambda e: type(e).__name__,
)
async def test_an_api_error_is_not_retried_and_keeps_its_type_reason_and_causes(
    start: Start, connect: Connect, sent: ApiError
) -> None:
    replica = await start(detailed(sent))
    with pytest.raises(ApiError) as caught:
        await connect(replica.endpoint).create(pod("a", 0))
    got = caught.value
    assert (type(got), got.code, got.message, got.reason, got.causes, got.unknown_outcome) == (
        type(sent),
        sent.code,
        sent.message,
        sent.reason,
        sent.causes,
        False,
    )
    assert len(replica.requests) == 1


async def test_a_watch_yields_events_and_after_an_error_the_client_uses_the_next_replica(
    start: Start, connect: Connect
) -> None:
    first, second = await start(), await start()
    client = connect(first.endpoint, second.endpoint)
    first.events.put_nowait(
        api_pb2.WatchEvent(type=api_pb2.WatchEvent.ADDED, object=wrap(pod("a", 9)), resource_version="9")
    )
    first.events.put_nowait(api_pb2.WatchEvent(type=api_pb2.WatchEvent.BOOKMARK, resource_version="10"))
    async with client.watch(Pod, namespace="default", resource_version="8") as events:
        got = [await anext(events), await anext(events)]
        await first.stop()
        with pytest.raises(UnavailableError):
            await anext(events)
    assert got == [WatchEvent(WatchType.ADDED, pod("a", 9), "9"), WatchEvent(WatchType.BOOKMARK, None, "10")]
    assert first.requests[0].resource_version == "8"
    assert first.requests[0].bookmarks
    assert client.pool.current == second.endpoint


async def test_an_expired_watch_raises_expired(start: Start, connect: Connect) -> None:
    replica = await start()
    replica.events.put_nowait(ExpiredError(Code.OUT_OF_RANGE, "compacted"))
    async with connect(replica.endpoint).watch(Pod, resource_version="1") as events:
        with pytest.raises(ExpiredError):
            await anext(events)


@pytest.mark.slow
async def test_a_watch_on_a_silent_replica_ends_within_three_seconds(start: Start, connect: Connect) -> None:
    replica = await start()

    async def measured_s() -> float:
        proxy = await DeafProxy(replica.endpoint).start()
        client = connect(proxy.endpoint)
        await client.get(Pod, "a", namespace="default")
        started = time.monotonic()
        async with client.watch(Pod, resource_version="1") as events:
            proxy.go_deaf()
            with pytest.raises(UnavailableError):
                await anext(events)
        took_s = time.monotonic() - started
        await proxy.stop()
        return took_s

    # These are real pings on a real connection, so the test cannot inject a clock. A busy machine can only make them
    # slower.
    took_s = [await measured_s()]
    while min(took_s) >= 3.0 and len(took_s) < 5:
        took_s.append(await measured_s())
    assert min(took_s) < 3.0


@pytest.mark.slow
async def test_the_keepalive_does_not_end_an_idle_watch(start: Start, connect: Connect) -> None:
    """The client sends frequent pings. The server must not treat them as abuse, which it would do after three."""
    replica = await start()
    client = connect(replica.endpoint)
    # The pings have their usual interval but a longer timeout, because this process must also answer them.
    client.pool.options = dataclasses.replace(CLIENT_CHANNEL_OPTIONS, keepalive_timeout_ms=60_000)
    async with client.watch(Pod, resource_version="1") as events:
        await asyncio.sleep(4.5)  # real pings on a real connection, so the test cannot inject a clock
        replica.events.put_nowait(api_pb2.WatchEvent(type=api_pb2.WatchEvent.BOOKMARK, resource_version="10"))
        assert (await anext(events)).resource_version == "10"


async def test_the_client_lists_kinds_and_streams_logs(start: Start, connect: Connect) -> None:
    client = connect((await start()).endpoint)
    assert [kind.kind for kind in await client.kinds()] == ["Pod"]
    assert b"".join([chunk async for chunk in client.logs(api_pb2.LogsRequest(pod="a"))]) == b"one\ntwo\n"


def test_clients_spread_over_the_replicas() -> None:
    firsts = {EndpointPool(["a:1", "b:1", "c:1"], rand=SeededRand(i)).current for i in range(50)}
    assert firsts == {"a:1", "b:1", "c:1"}
