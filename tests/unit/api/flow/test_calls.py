"""The calls of the etcd API in flow control: their seats, and the status that a refused client gets."""

import asyncio

import pytest

from controlplane.api.flow.calls import AdmittedMethod
from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.transport.handlers import LocalContext
from controlplane.transport.interceptors import PUSHBACK_KEY
from tests.unit.api.flow.support import NOISY, Replica, slowed_down

PUT, RANGE, TXN = (f"/etcdserverpb.KV/{name}" for name in ("Put", "Range", "Txn"))


async def answer_never(_request, _context):
    await asyncio.Event().wait()


def method(replica, name):
    return AdmittedMethod(replica.flow, lambda _identity: NOISY, name, answer_never)


async def seats_during(replica, call):
    running = asyncio.ensure_future(call)
    await replica.settle(10)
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
async def test_only_a_read_of_many_keys_takes_a_whole_seat_and_a_cancelled_call_returns_it(name, request_, seats):
    replica = Replica()
    assert await seats_during(replica, method(replica, name).call(request_, LocalContext(()))) == seats
    assert replica.flow.levels["workload-low"].seats == 0


async def test_a_call_that_waits_for_a_lock_keeps_no_seat():
    replica = Replica()
    assert await seats_during(replica, method(replica, "/v3lockpb.Lock/Lock").call_long(None, LocalContext(()))) == 0


@pytest.mark.parametrize(
    ("name", "request_", "metadata", "code"),
    [
        (RANGE, etcd.RangeRequest(key=b"a"), (), Code.UNAVAILABLE),
        (PUT, etcd.PutRequest(key=b"a"), (("qd-request-id", "7"),), Code.UNAVAILABLE),
        (PUT, etcd.PutRequest(key=b"a"), (), Code.RESOURCE_EXHAUSTED),
    ],
)
async def test_a_refused_client_is_told_to_retry_only_if_a_retry_is_safe(name, request_, metadata, code):
    replica = Replica()
    replica.flow.configure(slowed_down(borrowingLimitPercent=0, limitResponse={"type": "Reject"}))
    with pytest.raises(StatusError) as refusal:
        await method(replica, name).call(request_, LocalContext(metadata))
    assert (refusal.value.code, refusal.value.unknown_outcome) == (code, False)
    assert int(dict(refusal.value.trailing_metadata)[PUSHBACK_KEY]) >= 1_000
