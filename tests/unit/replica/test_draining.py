"""A planned stop or removal of a replica fails no call of a client without retries."""

import asyncio
import itertools
from collections import Counter
from contextlib import asynccontextmanager

import aiohttp
import grpc
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.processes.options import split_address
from controlplane.etcd.cluster import LEAVE_CHANNEL, STAY
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.testing.replicas import InProcessReplicas
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def address_of(replica):
    return replica.app._config.listen_client or replica.app._config.me.client


@pytest.fixture
async def replicas(tmp_path):
    made = InProcessReplicas(3, tmp_path, clock=SystemClock(), agents=None)
    await made.start()
    yield made
    await made.stop()


@asynccontextmanager
async def plain_load(replicas):
    outcomes, done = Counter(), asyncio.Event()
    target = "ipv4:" + ",".join(map(address_of, replicas.running.values()))

    async def call(stub):
        for method, request in itertools.cycle([(stub.Put, rpc_pb2.PutRequest), (stub.Range, rpc_pb2.RangeRequest)]):
            if done.is_set():
                return
            try:
                await method(request(key=b"k"), timeout=60)
                outcomes["OK"] += 1
            except grpc.aio.AioRpcError as error:
                outcomes[error.details()] += 1

    async with grpc.aio.insecure_channel(target, [("grpc.lb_policy_name", "round_robin")]) as channel:
        callers = asyncio.gather(*(call(rpc_pb2_grpc.KVStub(channel)) for _ in range(8)))
        try:
            await eventually(lambda: outcomes.total() > 100)
            yield channel
        finally:
            done.set()
            await callers
    assert list(outcomes) == ["OK"]


@pytest.mark.parametrize("is_leader", [False, True])
async def test_a_stop_fails_no_call(replicas, is_leader):
    """Regression: the store stopped before the server did."""
    name = next(name for name in replicas.running if (name == replicas._leader()) == is_leader)
    async with plain_load(replicas):
        replica, stop = replicas.running.pop(name), asyncio.Event()
        stop.set()
        await replica.app.wait(stop)
        await replica.kill()


async def test_a_stop_ends_a_watch_on_the_http_port_cleanly(replicas):
    replica, stop = replicas.running.pop("r1"), asyncio.Event()
    stop.set()
    await eventually(lambda: replica.app._http is not None)
    url = f"http://{replica.app._config.me.metrics}/api/v1/namespaces?watch=1"
    async with aiohttp.ClientSession() as http, http.get(url) as watch:
        await replica.app.wait(stop)
        assert not replica.app._kubernetes._open
        await replica.kill()
        await watch.read()


async def test_the_removal_of_a_member_fails_no_call(replicas):
    replica = replicas.running[replicas._leader()]
    async with plain_load(replicas) as channel:
        request = rpc_pb2.MemberRemoveRequest(ID=replica.app.group.status().member_id)
        await rpc_pb2_grpc.ClusterStub(channel).MemberRemove(request, timeout=60)
        await replica.app.backend.failed
        await replicas.running.pop(replica.app._config.name).kill()


async def test_a_replica_serves_again_if_its_removal_is_refused(replicas):
    group, replica = replicas.running["r1"].app.group, replicas.running["r2"]
    await group.call("r2", LEAVE_CHANNEL, b"", timeout_ms=60_000)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(*split_address(address_of(replica)))
    await group.call("r2", LEAVE_CHANNEL, STAY, timeout_ms=60_000)
    await eventually(lambda: not replica.app._drain.is_active)
    async with grpc.aio.insecure_channel(address_of(replica)) as channel:
        watch = rpc_pb2_grpc.WatchStub(channel).Watch()
        await watch.write(rpc_pb2.WatchRequest(create_request={"key": b"k"}))
        assert (await watch.read()).created
        await rpc_pb2_grpc.KVStub(channel).Put(rpc_pb2.PutRequest(key=b"k"))
        assert (await watch.read()).events
