"""gRPC calls in flow control: their seats, the memory of their answers, and the status that a refused client gets."""

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from controlplane.api.flow import queues
from controlplane.api.flow.interceptor import FlowInterceptor
from controlplane.api.server import ApiServer
from controlplane.api.service import add_services
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import MIB
from controlplane.base.rand import SeededRand
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.v1.api_pb2 import ListRequest
from controlplane.store.store import Store
from controlplane.transport.h2 import frames
from controlplane.transport.handlers import LocalContext
from controlplane.transport.interceptors import PUSHBACK_KEY
from tests.fakes.raft import FakeRaft
from tests.unit.api.flow.support import NOISY, Replica, slowed_down
from tests.unit.transport.h2.support import call, request_block, running

PUT, RANGE, TXN = (f"/etcdserverpb.KV/{name}" for name in ("Put", "Range", "Txn"))


def admitted(replica, name, inner, make=grpc.unary_unary_rpc_method_handler):
    return FlowInterceptor(replica.flow, lambda _identity: NOISY).around(name, make(inner), inner)


async def seats_during(replica, name, request, **options):
    """Return the seats that are in use while the handler of a call runs. Then cancel the call."""
    entered = asyncio.Event()

    async def answer_never(_request, _context):
        entered.set()
        await asyncio.Event().wait()

    calling = asyncio.ensure_future(admitted(replica, name, answer_never, **options)(request, LocalContext(())))
    await entered.wait()
    seats = replica.flow.levels["workload-low"].seats
    calling.cancel()
    with pytest.raises(asyncio.CancelledError):
        await calling
    return seats


@pytest.mark.parametrize(
    ("name", "request_", "seats"),
    [
        (PUT, etcd.PutRequest(key=b"a"), 1 / 16),
        (RANGE, etcd.RangeRequest(key=b"a"), 1 / 16),
        (RANGE, etcd.RangeRequest(key=b"a", range_end=b"b", count_only=True), 1 / 16),
        (RANGE, etcd.RangeRequest(key=b"a", range_end=b"b"), 1),
        (TXN, etcd.TxnRequest(success=[{"request_put": {"key": b"a"}}]), 1 / 16),
        (TXN, etcd.TxnRequest(failure=[{"request_range": {"key": b"a", "range_end": b"b"}}]), 1),
    ],
)
async def test_only_a_read_of_many_keys_takes_a_whole_seat_and_a_cancelled_call_frees_it(name, request_, seats):
    replica = Replica()
    assert await seats_during(replica, name, request_) == seats
    assert replica.flow.levels["workload-low"].seats == 0


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("/v3lockpb.Lock/Lock", grpc.unary_unary_rpc_method_handler),
        ("/etcdserverpb.Watch/Watch", grpc.stream_stream_rpc_method_handler),
    ],
)
async def test_locks_and_watches_pass_flow_control_but_keep_no_seat(name, make):
    replica = Replica()
    assert await seats_during(replica, name, None, make=make) == 0
    assert replica.flow.levels["workload-low"].dispatched == 1


@pytest.mark.parametrize(
    ("name", "request_", "metadata", "code"),
    [
        (RANGE, etcd.RangeRequest(key=b"a"), (), Code.UNAVAILABLE),
        (PUT, etcd.PutRequest(key=b"a"), (("qd-request-id", "7"),), Code.UNAVAILABLE),
        (PUT, etcd.PutRequest(key=b"a"), (), Code.RESOURCE_EXHAUSTED),
    ],
)
async def test_a_refused_call_gets_unavailable_only_if_a_retry_is_safe(name, request_, metadata, code):
    replica = Replica()
    replica.flow.configure(slowed_down(borrowingLimitPercent=0, limitResponse={"type": "Reject"}))
    with pytest.raises(StatusError) as refusal:
        await admitted(replica, name, None)(request_, LocalContext(metadata))
    assert (refusal.value.code, refusal.value.unknown_outcome) == (code, False)
    assert int(dict(refusal.value.trailing_metadata)[PUSHBACK_KEY]) >= 1_000


@asynccontextmanager
async def unread_range():
    """Yield the flow of a client that has asked for 2 MiB and reads nothing, and that client."""
    replica = Replica()

    async def answer(_request, _context):
        return bytes(2 * MIB)

    handler = grpc.unary_unary_rpc_method_handler(admitted(replica, RANGE, answer), etcd.RangeRequest.FromString)
    async with running() as rig:
        rig.server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.KV", {"Range": handler}),))
        client = await rig.connect()
        request = etcd.RangeRequest(key=b"a", range_end=b"b").SerializeToString()
        client.send(call(1, request, request_block("/t.KV/Range")))
        await client.until(frames.FrameKind.DATA, 1)
        (flow,) = replica.flow.levels["workload-low"].flows.values()
        yield flow, client


@pytest.mark.interpreted
@pytest.mark.parametrize("cancels", [False, True])
async def test_a_range_counts_for_its_flow_until_the_client_has_read_or_cancelled_it(cancels, monkeypatch):
    monkeypatch.setattr(queues, "_UNSENT_S_MAX", 600)
    async with unread_range() as (flow, client):
        assert (flow.bytes, flow.seats) == (queues.LIST_COPIES * 2 * MIB, 0)
        if cancels:
            client.send(frames.reset(1, frames.ErrorCode.CANCEL), frames.window_update(0, MIB), call(3, b"next"))
            await client.echoed(3)
        else:
            client.send(frames.window_update(0, 4 * MIB), frames.window_update(1, 4 * MIB))
            await client.until(frames.FrameKind.HEADERS, 1)
        assert flow.bytes == 0


async def test_flow_control_releases_the_memory_of_an_unread_range_after_a_timeout():
    async with unread_range() as (flow, _), asyncio.timeout(30):
        while flow.bytes:  # noqa: ASYNC110 - no event tells of it
            await asyncio.sleep(0.05)


@pytest.mark.interpreted
async def test_a_list_of_objects_counts_for_its_flow_until_the_client_has_read_it(monkeypatch):
    monkeypatch.setattr(queues, "_UNSENT_S_MAX", 600)
    store, clock, rand = Store(), SystemClock(), SeededRand(1)
    api = ApiServer(LocalKV(FakeRaft(store), store, clock=clock, rand=rand), clock=clock, rand=rand)
    await api.bootstrap()
    async with running() as rig:
        add_services(rig.server, api)
        client = await rig.connect(hello=False)
        client.hello({frames.Setting.INITIAL_WINDOW_SIZE: 1})
        request = ListRequest(resource="namespaces").SerializeToString()
        client.send(call(1, request, request_block("/quarterdeck.v1.Resources/List")))
        await client.until(frames.FrameKind.DATA, 1)
        (flow,) = (one.flow for one in api.flow.classes() if one.operation == "list namespaces")
        assert (flow.bytes > 0, flow.seats) == (True, 0)
        client.send(frames.window_update(1, MIB))
        await client.until(frames.FrameKind.HEADERS, 1)
        assert flow.bytes == 0
