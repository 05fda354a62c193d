"""Manage the members of a cluster and move its leadership, with the Cluster and Maintenance services of etcd.

Every replica accepts changes, so the endpoints are tried in turn until one answers. A change with an unknown outcome is
not repeated, because a second attempt could add a second member. The caller can list the members to find out.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Self
from urllib.parse import urlsplit

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.client.status import to_api_error
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.rpc_pb2_grpc import ClusterStub, MaintenanceStub
from controlplane.transport.channel import ChannelCache, ChannelOptions, Credentials

__all__ = ["MembersClient"]

#: Error codes of a promotion that may succeed a moment later.
_NOT_YET: Final = (Code.FAILED_PRECONDITION, Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED)
_NO_LEARNER: Final = "etcdserver: can only promote a learner member"
_AGAIN_S: Final = 0.5


class MembersClient:
    """A client for changing the members of a cluster. Every method raises ApiError, or UnavailableError if no replica
    answers. Close the client after use.

    Args:
        endpoints: ``host:port`` of replicas.
        timeout_ms: the timeout for a call to one replica.
        credentials: TLS credentials. With these, the peer URLs start with https.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_ms: int = 10_000,
        credentials: Credentials | None = None,
        options: ChannelOptions = CLIENT_CHANNEL_OPTIONS,
    ) -> None:
        self._endpoints = list(endpoints)
        self._timeout_s = timeout_ms / 1000
        self._credentials = credentials
        self._channels = ChannelCache(options, credentials)

    async def members(self) -> list[e.Member]:
        """All members, as read from a quorum."""
        request = e.MemberListRequest(linearizable=True)
        answer = await self._ask(lambda channel: ClusterStub(channel).MemberList(request, timeout=self._timeout_s))
        return list(answer.members)

    async def leader(self) -> int:
        """The id of the leader, or 0 if the replica that answered knows none."""
        answer = await self._ask(
            lambda channel: MaintenanceStub(channel).Status(e.StatusRequest(), timeout=self._timeout_s)
        )
        return int(answer.leader)

    async def add(self, peer: str, *, learner: bool) -> e.Member:
        """Add a member that its peers will reach at ``host:port``."""
        request = e.MemberAddRequest(peerURLs=[self._url(peer)], isLearner=learner)
        answer = await self._ask(
            lambda channel: ClusterStub(channel).MemberAdd(request, timeout=self._timeout_s), write=True
        )
        added: e.Member = answer.member
        return added

    async def update(self, member_id: int, peer: str) -> None:
        """Change the address at which peers reach a member. The member must be configured separately to listen
        there."""
        request = e.MemberUpdateRequest(ID=member_id, peerURLs=[self._url(peer)])
        await self._ask(lambda channel: ClusterStub(channel).MemberUpdate(request, timeout=self._timeout_s), write=True)

    def _url(self, peer: str) -> str:
        return f"{'http' if self._credentials is None else 'https'}://{peer}"

    async def remove(self, member_id: int) -> None:
        """Remove a member. It learns of the removal and stops."""
        request = e.MemberRemoveRequest(ID=member_id)
        await self._ask(lambda channel: ClusterStub(channel).MemberRemove(request, timeout=self._timeout_s), write=True)

    async def promote(self, member_id: int) -> None:
        """Promote a learner that has caught up to a voter."""
        request = e.MemberPromoteRequest(ID=member_id)
        await self._ask(
            lambda channel: ClusterStub(channel).MemberPromote(request, timeout=self._timeout_s), write=True
        )

    async def promote_within(self, member_id: int, within_s: float, clock: Clock) -> None:
        """Like :meth:`promote`, but retry for up to ``within_s`` seconds while the learner has not started or caught
        up, or while no healthy quorum answers. With 0, there is one attempt.

        Raises:
            ApiError: the last error after the time has expired, or an error that a retry cannot resolve.
        """
        deadline = clock.monotonic() + within_s
        in_doubt = False  # whether an earlier attempt may have succeeded
        while True:
            try:
                await self.promote(member_id)
            except ApiError as error:
                if in_doubt and error.message == _NO_LEARNER:
                    return
                in_doubt = in_doubt or (isinstance(error, UnavailableError) and error.unknown_outcome)
                hopeless = error.message == _NO_LEARNER or error.code not in _NOT_YET
                if hopeless or clock.monotonic() >= deadline:
                    raise
            else:
                return
            await clock.sleep(_AGAIN_S)

    async def move_leader(self, target_id: int = 0) -> None:
        """Transfer the leadership to a member, or to one that the leader chooses if ``target_id`` is 0. Returns when
        the transfer is complete."""
        leader_id = await self.leader()
        leader = next((member for member in await self.members() if leader_id == member.ID), None)
        if leader is None or not leader.clientURLs:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: no leader")
        request = e.MoveLeaderRequest(targetID=target_id)
        endpoint = urlsplit(leader.clientURLs[0]).netloc
        try:
            await MaintenanceStub(self._channels.to(endpoint)).MoveLeader(request, timeout=self._timeout_s)
        except grpc.aio.AioRpcError as error:
            raise to_api_error(error, write=True) from error

    async def _ask(self, call: Callable[[grpc.aio.Channel], Awaitable[Any]], *, write: bool = False) -> Any:
        failure: StatusError | None = None
        for endpoint in self._endpoints:
            try:
                return await call(self._channels.to(endpoint))
            except grpc.aio.AioRpcError as error:
                failure = to_api_error(error, write=write)
                if not isinstance(failure, UnavailableError) or failure.unknown_outcome:
                    raise failure from error
        if failure is None:
            raise StatusError(Code.UNAVAILABLE, "no endpoint is given")
        raise failure

    async def close(self) -> None:
        """Close all connections."""
        await self._channels.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await self.close()
