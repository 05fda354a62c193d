"""etcdserverpb.Cluster: lists and changes the members of the cluster.

etcd's members have URLs, and Raft's members have addresses. Raft decides which changes are allowed, and when. Changes
go through the log one at a time, and each returns the new members.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final
from urllib.parse import urlsplit

from controlplane.base.errors import Code, StatusError
from controlplane.etcd.calls import Authorizer, Context, timeout_ms_of
from controlplane.etcd.kv import DEFAULT_TIMEOUT_MS, LocalKV
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.raft.types import (
    AddMember,
    Member,
    MemberChange,
    PromoteMember,
    RaftHandle,
    RemoveMember,
    UpdateMember,
)

#: The etcd release whose API this is. Clients enable features by this version: from 3.5.13 on, a kube-apiserver
#: requests watch progress on demand.
ETCD_VERSION: Final = "3.5.17"
#: The channel on which a replica learns that it is about to be removed, or with :data:`STAY` that it is not.
LEAVE_CHANNEL: Final = "leave"
STAY: Final = b"stay"
_LEAVING_MS: Final = 1_500


def peer_address(urls: Sequence[str], *, tls: bool) -> str:
    """Convert a member's peer URL to ``host:port``. A member must have exactly one.

    Raises:
        StatusError: InvalidArgument, if there is no URL, or peers cannot connect to it.
    """
    if len(urls) != 1:
        raise (
            _bad_urls()
            if not urls
            else StatusError(Code.INVALID_ARGUMENT, f"quarterdeck: a member has exactly one peer URL, not {len(urls)}")
        )
    try:
        url = urlsplit(urls[0])
        port = url.port
    except ValueError as error:
        raise _bad_urls() from error
    host = url.hostname or ""
    if url.scheme not in ("http", "https") or not host or not port or url.path or url.query or url.username:
        raise _bad_urls()
    if (url.scheme == "https") is not tls:
        wanted = "https" if tls else "http"
        raise StatusError(
            Code.INVALID_ARGUMENT, f"quarterdeck: the peers of this cluster use {wanted}, not {url.scheme}"
        )
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _bad_urls() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid")


class ClusterService(rpc_pb2_grpc.ClusterServicer):
    """etcdserverpb.Cluster. ``tls`` means that peers and clients use TLS, so URLs start with https."""

    def __init__(self, kv: LocalKV, raft: RaftHandle, authorizer: Authorizer, *, tls: bool = False) -> None:
        self._kv = kv
        self._authorizer = authorizer
        self._raft = raft
        self._tls = tls

    async def MemberList(  # noqa: N802
        self, request: rpc_pb2.MemberListRequest, context: Context
    ) -> rpc_pb2.MemberListResponse:
        """List the members as this replica knows them. With ``linearizable``, the replica first applies everything that
        is committed.

        The caller must be a user. But while an added member has not started yet, any caller may list the members,
        because the new replica calls this before it knows any user.
        """
        try:
            await self._authorizer.require_user(context)
        except StatusError:
            if all(member.name for member in self._raft.status().members):
                raise
        if request.linearizable:
            await self._kv.barrier(timeout_ms_of(context))
        return rpc_pb2.MemberListResponse(header=self._kv.header(), members=self._wire(self._raft.status().members))

    async def MemberAdd(  # noqa: N802
        self, request: rpc_pb2.MemberAddRequest, context: Context
    ) -> rpc_pb2.MemberAddResponse:
        """Add a member. It gets an id, and a replica must then be started under this id.

        Until the new member has caught up, it is listed as a learner, even if a voter was requested. A learner does not
        vote, so a member that is never started does not affect the quorum.
        """
        address = peer_address(request.peerURLs, tls=self._tls)
        members = await self._change(AddMember(address, learner=request.isLearner), context)
        added = next((member for member in members if member.peer_address == address), None)
        if added is None:  # the member was removed again before this check
            raise StatusError(Code.NOT_FOUND, "etcdserver: member not found")
        return rpc_pb2.MemberAddResponse(
            header=self._kv.header(), member=self._wire([added])[0], members=self._wire(members)
        )

    async def MemberRemove(  # noqa: N802
        self, request: rpc_pb2.MemberRemoveRequest, context: Context
    ) -> rpc_pb2.MemberRemoveResponse:
        """Remove a member. The member is told of its removal and stops. If it is this replica, it stops after it has
        answered."""
        await self._authorizer.require_root(context)
        async with announced_removal(self._raft, request.ID, context):
            members = await self._change(RemoveMember(request.ID), context)
        return rpc_pb2.MemberRemoveResponse(header=self._kv.header(), members=self._wire(members))

    async def MemberUpdate(  # noqa: N802
        self, request: rpc_pb2.MemberUpdateRequest, context: Context
    ) -> rpc_pb2.MemberUpdateResponse:
        """Change a member's peer address. This does not make the member listen on the new address."""
        address = peer_address(request.peerURLs, tls=self._tls)
        members = await self._change(UpdateMember(request.ID, peer_address=address), context)
        return rpc_pb2.MemberUpdateResponse(header=self._kv.header(), members=self._wire(members))

    async def MemberPromote(  # noqa: N802
        self, request: rpc_pb2.MemberPromoteRequest, context: Context
    ) -> rpc_pb2.MemberPromoteResponse:
        """Make a learner that has caught up a voter."""
        members = await self._change(PromoteMember(request.ID), context)
        return rpc_pb2.MemberPromoteResponse(header=self._kv.header(), members=self._wire(members))

    async def _change(self, change: MemberChange, context: Context) -> tuple[Member, ...]:
        await self._authorizer.require_root(context)
        return await self._raft.change_members(change, timeout_ms=timeout_ms_of(context) or DEFAULT_TIMEOUT_MS)

    def _wire(self, members: Iterable[Member]) -> list[rpc_pb2.Member]:
        return wire_members(members, tls=self._tls)


def wire_members(members: Iterable[Member], *, tls: bool) -> list[rpc_pb2.Member]:
    scheme = "https" if tls else "http"
    return [
        rpc_pb2.Member(
            ID=member.id,
            name=member.name,
            peerURLs=[f"{scheme}://{member.peer_address}"],
            clientURLs=[f"{scheme}://{member.client_endpoint}"] if member.client_endpoint else [],
            isLearner=member.learner,
        )
        for member in members
    ]


@asynccontextmanager
async def announced_removal(group: Any, member_id: int, context: Context) -> AsyncIterator[None]:
    """Let a member send its clients away before the block removes it, because it cannot finish their requests
    afterwards. ``group`` is a ``ReplicaGroup``. A member that is down, or too old for this, is removed all the same."""
    members = group.status().members
    name = next((one.name for one in members if one.id == member_id and len(members) > 1), "")

    async def tell(payload: bytes) -> None:
        timeout_ms = min(_LEAVING_MS, (timeout_ms_of(context) or DEFAULT_TIMEOUT_MS) // 3)
        with suppress(StatusError):
            if name:
                await group.call(name, LEAVE_CHANNEL, payload, timeout_ms=timeout_ms)

    await tell(b"")
    try:
        yield
    except StatusError as error:
        if not error.unknown_outcome:
            await tell(STAY)
        raise
