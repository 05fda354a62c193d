"""Counts the failed calls of a plain gRPC client while all members of a store restart, one after the other."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from typing import Any, Final

import grpc

from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.transport.channel import credentials_now
from tools.bench.context import BenchContext
from tools.bench.peers import BenchCluster

__all__ = ["restarts"]

_CALLERS: Final = 8
_ROUNDS_PER_TRIAL: Final = 4
_CALL_S: Final = 15.0
#: The client's longest wait between two attempts to connect, and a pause after each restart that outlasts it. Otherwise
#: a store that stops slowly would lose calls only because the client has not yet returned to the other members.
_BACKOFF_MS, _REST_S = 1_000, 1.3
_OK: Final = "OK"


async def restarts(context: BenchContext) -> None:
    """Only one store runs at a time, because the load uses the processors fully."""
    for kind in context.settings.sides:
        async with context.store(kind, tls=True) as store:
            outcomes = await _restart_under_load(context, store)
        failed = outcomes.total() - outcomes[_OK]
        context.note(store, "rolling restarts: failed calls", failed, "calls")
        context.note(store, "rolling restarts: all calls", outcomes.total(), "calls", more_is_better=True)
        for text, count in outcomes.most_common(4):
            context.say(f"{kind}: {count} calls ended with {text}")


async def _restart_under_load(context: BenchContext, store: BenchCluster) -> Counter[str]:
    outcomes, done = Counter[str](), asyncio.Event()
    options = [
        ("grpc.lb_policy_name", "round_robin"),
        ("grpc.max_reconnect_backoff_ms", _BACKOFF_MS),
        ("grpc.default_authority", "127.0.0.1"),
        ("grpc.enable_http_proxy", 0),
    ]
    tls = credentials_now(store.cluster.credentials())
    assert tls is not None
    async with grpc.aio.secure_channel(f"ipv4:{','.join(store.clients)}", tls, options) as channel, TaskGroup() as load:
        for number in range(_CALLERS):
            load.create_task(_call(rpc_pb2_grpc.KVStub(channel), b"restarts/%d" % number, outcomes, done))
        for _ in range(_ROUNDS_PER_TRIAL * context.settings.trials):
            context.step(f"rolling restart: {store.kind}")
            for name in store.endpoints:
                await store.stop(name)
                await store.restart(name)
                await asyncio.sleep(_REST_S)
        done.set()
    return outcomes


async def _call(stub: Any, key: bytes, outcomes: Counter[str], done: asyncio.Event) -> None:
    calls = (stub.Put, rpc_pb2.PutRequest(key=key, value=bytes(256))), (stub.Range, rpc_pb2.RangeRequest(key=key))
    for method, request in itertools.cycle(calls):
        if done.is_set():
            return
        try:
            await method(request, timeout=_CALL_S)
        except grpc.aio.AioRpcError as error:
            outcomes[f"{error.code().name}: {(error.details() or '')[:60]}"] += 1
        else:
            outcomes[_OK] += 1
