"""A client for the operator API of one replica. It has only one endpoint, because the answers describe that replica."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from http.client import HTTPException
from typing import Any, Final, Self
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import grpc

from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.status import to_api_error
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.pb.quarterdeck.v1.operator_pb2_grpc import OperatorStub
from controlplane.transport.channel import ChannelCache, Credentials

__all__ = ["OperatorClient", "disk_problem", "leader_of", "likely_leader_of"]

_HTTP_TIMEOUT_S: Final = 1.0


def leader_of(answers: Sequence[operator_pb2.StatusResponse], size: int) -> tuple[str | None, int]:
    """The leader that a majority of all ``size`` replicas names in the latest term, or None, and that term. A term
    without a leader does not count, because a replica behind a bad link may start elections that the others ignore."""
    term = max((answer.term for answer in answers if answer.leader), default=0)
    named = Counter(answer.leader for answer in answers if answer.term == term and answer.leader)
    for name, votes in named.most_common(1):
        if votes > size // 2 or answers[0].store_members:  # on etcd, replicas need no majority
            return name, term
    return None, max((answer.term for answer in answers), default=0)


def likely_leader_of(answers: Sequence[operator_pb2.StatusResponse], size: int) -> tuple[str | None, int]:
    """Like :func:`leader_of`, but a leader that does not answer us counts for its own majority if a follower has a link
    to it. Followers need a moment to notice a failure, so this applies only if a majority of the voters answers."""
    leader, term = leader_of(answers, size)
    learners = {member.name for answer in answers for member in answer.members if member.learner}
    voters = [answer for answer in answers if answer.name not in learners]
    if leader is None and len(voters) > size // 2:
        heard = {answer.name for answer in answers}
        for voter in voters:
            linked = {member.name for member in voter.members if not member.unreached}
            if voter.leader and voter.term == term and voter.leader in linked - heard:
                return leader_of([*voters, operator_pb2.StatusResponse(leader=voter.leader, term=term)], size)
    return leader, term


async def disk_problem(metrics_endpoint: str) -> str:
    """Return the problem that a closed replica reports on its HTTP port while its disk does not accept writes. Empty if
    there is none, or if the endpoint is empty."""

    def ask() -> str:
        try:
            with build_opener(ProxyHandler({})).open(f"http://{metrics_endpoint}/readyz/disk", timeout=_HTTP_TIMEOUT_S):
                return ""
        except HTTPError as error:
            with error:
                text = error.read(4_096).decode(errors="replace")
            return text.partition("[-]disk failed: ")[2].partition("\n")[0]

    try:
        return await asyncio.to_thread(ask) if metrics_endpoint else ""
    except OSError, HTTPException:  # the process does not run
        return ""


class OperatorClient:
    """A client for ``quarterdeck.v1.Operator`` of one replica. Methods raise ApiError, or UnavailableError if the
    replica does not answer."""

    def __init__(self, endpoint: str, *, timeout_ms: int = 2_000, credentials: Credentials | None = None) -> None:
        self.endpoint = endpoint
        self._timeout_s = timeout_ms / 1000
        self._channels = ChannelCache(CLIENT_CHANNEL_OPTIONS, credentials)

    async def status(self, *, revision: int = 0) -> operator_pb2.StatusResponse:
        """Get the status of the replica. If it knows the hash of ``revision``, it reports that revision and hash."""
        try:
            response: operator_pb2.StatusResponse = await self._stub().Status(
                operator_pb2.StatusRequest(revision=revision), timeout=self._timeout_s
            )
        except grpc.aio.AioRpcError as error:
            raise to_api_error(error, write=False) from error
        return response

    async def snapshot(self, prefixes: Sequence[bytes] = ()) -> AsyncIterator[operator_pb2.SnapshotChunk]:
        """Stream the snapshot file. The first chunk contains the revision. ``prefixes`` may limit its keys.

        There is no timeout, because a snapshot may take long. Keepalive detects a replica that fails meanwhile.
        """
        call = self._stub().Snapshot(operator_pb2.SnapshotRequest(prefixes=prefixes))
        try:
            async for chunk in call:
                yield chunk
        except grpc.aio.AioRpcError as error:
            raise to_api_error(error, write=False) from error
        finally:
            call.cancel()

    async def restore(self, request: operator_pb2.RestoreRequest, *, timeout_ms: int) -> operator_pb2.RestoreResponse:
        """Execute one step of a restore into the running cluster."""
        try:
            response: operator_pb2.RestoreResponse = await self._stub().Restore(request, timeout=timeout_ms / 1000)
        except grpc.aio.AioRpcError as error:
            raise to_api_error(error, write=True) from error
        return response

    async def cut_snapshot(self, *, timeout_ms: int = 60_000) -> operator_pb2.CutSnapshotResponse:
        """Make the replica save a snapshot now and drop the log entries that the snapshot covers."""
        try:
            response: operator_pb2.CutSnapshotResponse = await self._stub().CutSnapshot(
                operator_pb2.CutSnapshotRequest(), timeout=timeout_ms / 1000
            )
        except grpc.aio.AioRpcError as error:
            raise to_api_error(error, write=True) from error
        return response

    def _stub(self) -> Any:
        return OperatorStub(self._channels.to(self.endpoint))

    async def close(self) -> None:
        """Close the connection."""
        await self._channels.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await self.close()
