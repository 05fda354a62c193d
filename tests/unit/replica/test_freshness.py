"""A replica that cannot prove that it is up to date says so in every protocol, but not during an election."""

import asyncio
from contextlib import suppress

import aiohttp
import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.pb.quarterdeck.v1 import api_pb2, api_pb2_grpc
from controlplane.replica import app as app_module
from controlplane.replica.freshness import _prove, follow_freshness
from controlplane.testing.replicas import InProcessReplicas
from tests.unit.node.virtual import VirtualClock
from tests.unit.rest.server_support import MAPS
from tests.waiting import eventually

SERVING = health_pb2.HealthCheckResponse.SERVING


@pytest.mark.parametrize("begins_s", [5.01, 5.5, 5.99])
@pytest.mark.parametrize(("outage_s", "is_noticed"), [(1.0, False), (2.9, False), (4.2, True), (30, True)])
async def test_only_an_outage_that_outlasts_an_election_makes_a_replica_stale(begins_s, outage_s, is_noticed):
    clock, reports = VirtualClock(), []
    zero_s = clock.monotonic()

    async def catch_up(_timeout_ms):
        if 0 <= clock.monotonic() - zero_s - begins_s < outage_s:
            raise StatusError(Code.UNAVAILABLE, "no leader")

    async def report(why):
        reports.append((clock.monotonic() - zero_s - begins_s, why))

    following = asyncio.create_task(follow_freshness(catch_up, report, clock))
    await clock.run_for(begins_s + outage_s + 0.2)
    following.cancel()
    stale_s = [at_s for at_s, why in reports if why]
    assert bool(stale_s) == is_noticed
    assert not is_noticed or (stale_s[0] < 4.2 and not reports[-1][1])


async def test_a_read_that_never_returns_proves_nothing():
    """A hung disk also stops the timers of the store."""
    why = await _prove(lambda _timeout_ms: asyncio.Event().wait(), SystemClock(), 0.01)
    assert why == "no read was confirmed within 0.01 s"


async def test_a_process_that_was_paused_tries_again_before_it_ends_its_watches():
    clock, reports, is_paused = VirtualClock(), [], [True]

    async def catch_up(_timeout_ms):
        if is_paused and is_paused.pop():
            await clock.sleep(40)
            raise StatusError(Code.UNAVAILABLE, "timed out")

    async def report(why):
        reports.append(why)

    following = asyncio.create_task(follow_freshness(catch_up, report, clock))
    await clock.run_for(42)
    following.cancel()
    assert set(reports) == {""}


async def reports_of(durations_s, seconds):
    """Return the times at which the replica was stale, if each proof succeeds after the next of these durations."""
    clock, stale_s, durations = VirtualClock(), [], iter(durations_s)
    zero_s = clock.monotonic()
    due_s = None

    async def catch_up(timeout_ms):
        nonlocal due_s
        due_s = due_s or clock.monotonic() + next(durations, 0)
        await clock.sleep(min(timeout_ms / 1000, due_s - clock.monotonic()))
        if clock.monotonic() < due_s - 0.001:
            raise StatusError(Code.UNAVAILABLE, "timed out")
        due_s = None

    async def report(why):
        if why:
            stale_s.append(clock.monotonic() - zero_s)

    following = asyncio.create_task(follow_freshness(catch_up, report, clock))
    await clock.run_for(seconds)
    following.cancel()
    return stale_s


async def test_the_limit_of_a_proof_grows_with_slow_proofs_and_shrinks_again():
    assert not await reports_of([2, 2, 5, 5, 12], 40)
    assert await reports_of([2, 2, *[0] * 20, 4], 40)


async def test_one_election_does_not_extend_the_limit():
    assert await reports_of([0, 2, 0, 4], 10)


@pytest.mark.slow
async def test_a_replica_without_a_majority_ends_the_watches_of_every_protocol(tmp_path, monkeypatch):
    """Regression: Kubernetes' watches stayed open with bookmarks, and gRPC's health service said SERVING."""
    monkeypatch.setattr(app_module, "PATIENCE_S", 0.0)  # two election timeouts remain
    replicas = InProcessReplicas(2, tmp_path, clock=SystemClock(), agents=None)
    await replicas.start()
    app = replicas.running["r1"].app
    address = app._config.listen_client or app._config.me.client
    try:
        async with (
            asyncio.timeout(60),
            aiohttp.ClientSession(f"http://{address}") as http,
            grpc.aio.insecure_channel(address) as channel,
        ):
            health, resources = health_pb2_grpc.HealthStub(channel), api_pb2_grpc.ResourcesStub(channel)

            async def serves(name):
                return (await health.Check(health_pb2.HealthCheckRequest(service=name))).status == SERVING

            async for answer in health.Watch(health_pb2.HealthCheckRequest(service="quarterdeck.v1.Resources")):
                if answer.status == SERVING:
                    break
            ours = resources.Watch(api_pb2.WatchRequest(resource="secrets"))
            etcd = rpc_pb2_grpc.WatchStub(channel).Watch()
            await etcd.write(rpc_pb2.WatchRequest(create_request={"key": b"k"}))
            await asyncio.gather(ours.read(), etcd.read())
            kubernetes = await http.get(f"{MAPS}?watch=1")
            gateway = await http.post("/v3/watch", json={"create_request": {"key": "aw=="}})
            await replicas.running.pop("r2").kill()

            assert b"ERROR" not in await kubernetes.read()
            assert b"out of date" in await gateway.read()
            for call in (ours, etcd):
                with suppress(grpc.aio.AioRpcError):
                    while await call.read():
                        pass
                assert await call.code() == grpc.StatusCode.UNAVAILABLE
            assert (await serves(""), await serves("quarterdeck.v1.Resources")) == (True, False)
            async with http.get(f"{MAPS}?watch=1&resourceVersion=1") as refused:
                assert (refused.status, refused.headers["Connection"]) == (429, "close")
            assert (await resources.List(api_pb2.ListRequest(resource="namespaces", serializable=True))).items
            await eventually(lambda: app._streams.stale)
    finally:
        await replicas.stop()
