"""The calls of the etcd API in flow control: their seats, and the status that a refused client gets."""

import asyncio

import grpc
import pytest

from controlplane.api.flow.interceptor import FlowInterceptor
from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.transport.handlers import LocalContext
from controlplane.transport.interceptors import PUSHBACK_KEY
from tests.unit.api.flow.support import NOISY, Replica, slowed_down

PUT, RANGE, TXN = (f"/etcdserverpb.KV/{name}" for name in ("Put", "Range", "Txn"))


def admitted(replica, name, inner, make=grpc.unary_unary_rpc_method_handler):
    return FlowInterceptor(replica.flow, lambda _identity: NOISY).around(name, make(inner), inner)


async def seats_during(replica, name, request, **options):
    """Return the seats that are in use while the handler of a call runs. Then cancel the call."""
    entered = asyncio.Event()

    async def answer_never(_request, _context):
        entered.set()
        await asyncio.Event().wait()

    running = asyncio.ensure_future(admitted(replica, name, answer_never, **options)(request, LocalContext(())))
    await entered.wait()
    seats = replica.flow.levels["workload-low"].seats
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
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
