"""The etcd v3 API of one replica: adds all its gRPC services to a server.

KV, Lease and Watch call the guard themselves, because its decision depends on the request, or because their methods
write to their context. The methods of all other services are wrapped (:func:`guard_calls`), so that no method can omit
the check.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection
from contextlib import aclosing
from functools import wraps
from typing import Any, Final

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.rand import Rand, SystemRand
from controlplane.etcd.auth import AuthService, Passwords
from controlplane.etcd.calls import Authorizer, AuthTokens, Context, LeaderGuard
from controlplane.etcd.cluster import ClusterService
from controlplane.etcd.kv import KVService, LocalKV
from controlplane.etcd.lease import LeaseService
from controlplane.etcd.locks import ElectionService, LockService
from controlplane.etcd.maintenance import MaintenanceService
from controlplane.etcd.streams import served
from controlplane.etcd.watch import WatchService
from controlplane.pb.etcd import rpc_pb2_grpc, v3election_pb2_grpc, v3lock_pb2_grpc
from controlplane.raft.types import RaftHandle
from controlplane.store.store import Store

#: Full names of the services, for the health and reflection services.
SERVICE_NAMES: Final = (
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
)


def add_services(
    server: Any,
    kv: LocalKV,
    raft: RaftHandle,
    store: Store,
    *,
    clock: Clock | None = None,
    rand: Rand | None = None,
    election_timeout_ms: int = 1_000,
    passwords: Passwords | None = None,
    tls: bool = False,
    non_voting: bool = False,
) -> None:
    """Serve the etcd v3 API on ``server``, which may be any object that accepts gRPC services, such as a handler table.
    The caller starts and stops ``kv``. ``tls`` means that members' URLs start with https. With ``non_voting``,
    a learner serves all calls."""
    clock = clock or SystemClock()
    rand = rand or SystemRand()
    tokens = AuthTokens(store.auth, clock)
    authorizer = Authorizer(store.auth, kv.barrier, tokens)
    auth = AuthService(kv, store.auth, authorizer, tokens, passwords or Passwords(rand), rand)
    guard = LeaderGuard(raft, clock, election_timeout_ms=election_timeout_ms, non_voting=non_voting)
    cluster = ClusterService(kv, raft, authorizer, tls=tls)
    maintenance = MaintenanceService(kv, raft, store, authorizer, clock, tls=tls)
    rpc_pb2_grpc.add_AuthServicer_to_server(guard_calls(auth, guard), server)
    rpc_pb2_grpc.add_ClusterServicer_to_server(guard_calls(cluster, guard), server)
    # As in etcd, a learner serves its status and its backup. It also serves reads of its own state (KVService.Range).
    rpc_pb2_grpc.add_MaintenanceServicer_to_server(
        guard_calls(maintenance, guard, local=("Status", "Snapshot")), server
    )
    v3lock_pb2_grpc.add_LockServicer_to_server(guard_calls(LockService(kv, authorizer, clock), guard), server)
    v3election_pb2_grpc.add_ElectionServicer_to_server(
        guard_calls(ElectionService(kv, authorizer, clock), guard), server
    )
    rpc_pb2_grpc.add_KVServicer_to_server(KVService(kv, guard, authorizer), server)
    rpc_pb2_grpc.add_LeaseServicer_to_server(LeaseService(kv, guard, authorizer), server)
    rpc_pb2_grpc.add_WatchServicer_to_server(WatchService(kv, store, guard, authorizer, clock, rand), server)


def guard_calls[ServicerT](servicer: ServicerT, guard: LeaderGuard, *, local: Collection[str] = ()) -> ServicerT:
    """Wrap all calls of a servicer, and return it. The guard checks each call first, and ends streams when a required
    leader is lost. ``local`` names the calls that a learner serves, too."""
    for name, method in inspect.getmembers(servicer, inspect.ismethod):
        # gRPC methods are named as in the proto file, with a capital letter.
        if name[0].isupper():
            guarding = _stream if inspect.isasyncgenfunction(method) else _unary
            setattr(servicer, name, guarding(method, guard, name in local))
    return servicer


def _unary(
    method: Callable[[Any, Context], Awaitable[Any]], guard: LeaderGuard, local: bool
) -> Callable[[Any, Context], Any]:
    @wraps(method)
    async def call(request: Any, context: Context) -> Any:
        guard.check(context, local_read=local)
        return await method(request, context)

    return call


def _stream(
    method: Callable[[Any, Context], AsyncGenerator[Any]], guard: LeaderGuard, local: bool
) -> Callable[[Any, Context], Any]:
    @wraps(method)
    async def call(request: Any, context: Context) -> AsyncIterator[Any]:
        guard.check(context, local_read=local, stream=True)
        async with aclosing(served(guard, context, method(request, context))) as responses:
            async for response in responses:
                yield response

    return call
