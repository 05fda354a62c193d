# ruff: noqa: N802 - the methods have gRPC's names
"""The gRPC services of a replica on etcd. ``qd`` and the machines make the same calls as with the built-in store.

Of etcd's API, a replica serves only the cluster's own keys, and lists the replicas as members. Every other method is
refused with a reason.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, TypeVar

import grpc

from controlplane.base.clock import run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.etcd.calls import Context, first_attempt_index_of, request_id_of, timeout_ms_of
from controlplane.etcd.cluster import ETCD_VERSION, announced_removal, wire_members
from controlplane.external_etcd.group import ExternalGroup
from controlplane.external_etcd.keys import is_own_txn
from controlplane.external_etcd.mirrored_kv import MirroredKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd import rpc_pb2_grpc, v3election_pb2_grpc, v3lock_pb2_grpc
from controlplane.pb.quarterdeck.v1 import operator_pb2, operator_pb2_grpc

ResponseT = TypeVar("ResponseT", bound=Any)

_CHUNK_BYTES: Final = 256 * 1024
_USE_ETCD: Final = "send this request to etcd itself; `qd status` shows its addresses"
_NO_VOTES: Final = "replicas do not vote there, and a replica registers itself with its addresses when it starts"
_REFUSALS: Final = {
    "MemberAdd": f"{_NO_VOTES}. Use `qd join`, or start the replica with --store",
    "MemberPromote": _NO_VOTES,
    "MemberUpdate": _NO_VOTES,
    "CutSnapshot": "etcd shortens its own log (--snapshot-count)",
    "Restore": (
        "etcd cannot replace the whole state in one step. Restore a namespace (`qd backup restore -n`), restore etcd "
        "from its own snapshot, or first run `qd store move embedded`"
    ),
}


def _refusal(advice: str) -> StatusError:
    return StatusError(Code.UNIMPLEMENTED, f"this cluster keeps its state in an external etcd: {advice}")


class _Refusing:
    """A servicer that refuses every method that it does not define."""

    def __getattr__(self, method: str) -> Callable[[Any, Context], Awaitable[None]]:
        async def refuse(_request: Any, _context: Context) -> None:
            raise _refusal(_REFUSALS.get(method, _USE_ETCD))

        return refuse


class EtcdServices(_Refusing):
    """All services of etcd's API. With ``tls``, the members' URLs start with https."""

    def __init__(self, kv: MirroredKV, group: ExternalGroup, *, tls: bool) -> None:
        self._kv = kv
        self._group = group
        self._tls = tls

    def add_to(self: Any, server: grpc.aio.Server) -> None:
        for name in ("KV", "Watch", "Lease", "Cluster", "Maintenance", "Auth"):
            getattr(rpc_pb2_grpc, f"add_{name}Servicer_to_server")(self, server)
        v3lock_pb2_grpc.add_LockServicer_to_server(self, server)
        v3election_pb2_grpc.add_ElectionServicer_to_server(self, server)

    async def Range(self, request: e.RangeRequest, context: Context) -> e.RangeResponse:
        _check_keys(request_range=request)
        return self._stamped(await self._kv.range(request, timeout_ms=timeout_ms_of(context)))

    async def Put(self, request: e.PutRequest, context: Context) -> e.PutResponse:
        _check_keys(request_put=request)
        return self._stamped(await self._kv.put(request, **_options(context)))

    async def DeleteRange(self, request: e.DeleteRangeRequest, context: Context) -> e.DeleteRangeResponse:
        _check_keys(request_delete_range=request)
        return self._stamped(await self._kv.delete_range(request, **_options(context)))

    async def Txn(self, request: e.TxnRequest, context: Context) -> e.TxnResponse:
        _check_keys(request_txn=request)
        return self._stamped(await self._kv.txn(request, **_options(context)))

    async def Watch(self, requests: AsyncIterator[e.WatchRequest], context: Context) -> None:
        """Serve one watch on a stream. Like etcd while it catches up, ignore requests for progress."""
        create = (await anext(aiter(requests), e.WatchRequest())).create_request
        _check_keys(request_range=e.RangeRequest(key=create.key, range_end=create.range_end))
        revision = await self._kv.barrier()
        create.start_revision = create.start_revision or revision + 1

        async def send(response: e.WatchResponse) -> None:
            response.watch_id = create.watch_id
            await context.write(self._stamped(response))

        async def relay() -> None:
            async with self._kv.watch(create) as responses:
                async for response in responses:
                    await send(response)

        async def read() -> None:
            async for request in requests:
                if not request.HasField("progress_request"):
                    raise _refusal(f"a replica serves only one watch on each stream; {_USE_ETCD}")
            await asyncio.Event().wait()

        await send(e.WatchResponse(header=e.ResponseHeader(revision=revision), created=True))
        await run_until_first(relay(), read())

    async def LeaseGrant(self, request: e.LeaseGrantRequest, context: Context) -> e.LeaseGrantResponse:
        return self._stamped(await self._kv.lease_grant(request, **_options(context)))

    async def LeaseRevoke(self, request: e.LeaseRevokeRequest, context: Context) -> e.LeaseRevokeResponse:
        return self._stamped(await self._kv.lease_revoke(request, **_options(context)))

    async def LeaseKeepAlive(self, requests: AsyncIterator[e.LeaseKeepAliveRequest], context: Context) -> None:
        async for request in requests:
            await context.write(self._stamped(await self._kv.lease_keep_alive(request)))

    async def Status(self, request: e.StatusRequest, context: Context) -> e.StatusResponse:
        status = self._group.status()
        leader = next((one.id for one in status.members if one.name == status.leader), 0)
        return self._stamped(e.StatusResponse(version=ETCD_VERSION, leader=leader, raftTerm=status.term))

    async def MemberList(self, request: e.MemberListRequest, context: Context) -> e.MemberListResponse:
        if request.linearizable:
            await self._group.refresh()
        return self._stamped(e.MemberListResponse(members=wire_members(self._group.status().members, tls=self._tls)))

    async def MemberRemove(self, request: e.MemberRemoveRequest, context: Context) -> e.MemberRemoveResponse:
        name = self._name_of(request.ID)
        async with announced_removal(self._group, request.ID, context):
            await self._group.remove(name)
        left = [one for one in self._group.status().members if one.id != request.ID]
        return self._stamped(e.MemberRemoveResponse(members=wire_members(left, tls=self._tls)))

    async def MoveLeader(self, request: e.MoveLeaderRequest, context: Context) -> e.MoveLeaderResponse:
        others = self._group.replicas.running.keys() - {self._group.status().name}
        if not others:
            raise StatusError(Code.FAILED_PRECONDITION, "no other replica runs, so none can take over")
        await self._group.election.hand_over(self._name_of(request.targetID) if request.targetID else min(others))
        await self._group.refresh()
        return self._stamped(e.MoveLeaderResponse())

    def _name_of(self, member_id: int) -> str:
        for member in self._group.status().members:
            if member.id == member_id:
                return member.name
        raise StatusError(Code.NOT_FOUND, "etcdserver: member not found")

    def _stamped(self, response: ResponseT) -> ResponseT:
        status = self._group.status()
        header = response.header
        header.cluster_id = status.cluster_id
        header.member_id = status.member_id
        header.raft_term = self._kv.term
        header.revision = header.revision or self._kv.revision
        return response


def _options(context: Context) -> dict[str, Any]:
    return {
        "request_id": request_id_of(context),
        "first_attempt_index": first_attempt_index_of(context),
        "timeout_ms": timeout_ms_of(context),
    }


def _check_keys(**op: Any) -> None:
    """A replica must not lend its credentials for the keys of etcd's other users."""
    if not is_own_txn(e.TxnRequest(success=[e.RequestOp(**op)])):
        raise _refusal(f"for keys outside /registry/ and /quarterdeck/, {_USE_ETCD}")


class ExternalOperator(_Refusing):
    """``quarterdeck.v1.Operator``. ``snapshot`` yields the pieces of a snapshot file, each with its revision."""

    def __init__(
        self,
        status: Callable[[], operator_pb2.StatusResponse],
        snapshot: Callable[[], AsyncIterator[tuple[int, bytes]]],
    ) -> None:
        self._status = status
        self._snapshot = snapshot

    def add_to(self: Any, server: grpc.aio.Server) -> None:
        operator_pb2_grpc.add_OperatorServicer_to_server(self, server)

    async def Status(self, request: operator_pb2.StatusRequest, context: Context) -> operator_pb2.StatusResponse:
        return self._status()

    async def Snapshot(
        self, request: operator_pb2.SnapshotRequest, context: Context
    ) -> AsyncIterator[operator_pb2.SnapshotChunk]:
        async for revision, data in self._snapshot():
            for start in range(0, len(data), _CHUNK_BYTES):
                yield operator_pb2.SnapshotChunk(data=data[start : start + _CHUNK_BYTES], revision=revision)
