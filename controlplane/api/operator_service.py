"""The gRPC service ``quarterdeck.v1.Operator``: status, snapshots and restores of a replica, for operators and tools.

It translates what Raft and the store report into messages.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError, StorageError
from controlplane.base.processes.process import compiled, version
from controlplane.etcd.restore import LiveRestore
from controlplane.pb.quarterdeck.internal.v1 import command_pb2
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.v1 import operator_pb2, operator_pb2_grpc
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.raft.types import RaftHandle, RaftStatus
from controlplane.store.store import Store
from controlplane.transport.tls import caller_of

__all__ = ["OperatorService", "replica_status"]

_CHUNK_BYTES = 256 * 1024
_BARRIER_TIMEOUT_MS = 5_000
_PREFIXES_MAX = 100


class OperatorService(operator_pb2_grpc.OperatorServicer):
    """Serves the operator API of one replica. ``describe`` adds information about the process to the replica's
    status."""

    def __init__(
        self,
        raft: RaftHandle,
        store: Store,
        clock: Clock,
        restoring: LiveRestore | None = None,
        *,
        describe: Callable[[operator_pb2.StatusResponse], None] = lambda _: None,
    ) -> None:
        self._describe = describe
        self._raft = raft
        self._restoring = restoring
        self._store = store
        self._clock = clock
        self._started_s = clock.monotonic()

    async def Status(  # noqa: N802 - the name of gRPC's method
        self, request: operator_pb2.StatusRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> operator_pb2.StatusResponse:
        """The current status of this replica. It needs no other replica, so it is available without a quorum."""
        status = self.status()
        if request.revision and (state_hash := self._store.state_hash(request.revision)):
            status.revision = request.revision
            status.state_hash = state_hash
        return status

    def status(self) -> operator_pb2.StatusResponse:
        """The answer to ``Status``."""
        store, status = self._store, replica_status(self._raft.status(), self._clock, self._started_s)
        status.revision, status.compact_revision = store.hashed_revision, store.compact_revision
        status.keys, status.size_bytes, status.state_hash = store.key_count, store.size_bytes, store.state_hash()
        self._describe(status)
        return status

    async def Snapshot(  # noqa: N802 - the name of gRPC's method
        self, request: operator_pb2.SnapshotRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncIterator[operator_pb2.SnapshotChunk]:
        """Stream the bytes of a snapshot file. A read barrier comes first, so the snapshot contains all writes that
        were acknowledged before the call.

        Raises:
            StatusError: Unavailable: there is no quorum; the caller may ask another replica. PermissionDenied: as for
                ``Restore``.
        """
        _check_administrator(self._store, context, "a snapshot of everything, password hashes included,")
        await self._raft.read_barrier(timeout_ms=_BARRIER_TIMEOUT_MS)
        is_first = True
        async for data in self._part(request.prefixes) if request.prefixes else self._raft.snapshot_file():
            for start in range(0, len(data), _CHUNK_BYTES):
                revision = self._store.revision if is_first else 0  # the snapshot may have waited for a large entry
                is_first = False
                yield operator_pb2.SnapshotChunk(data=data[start : start + _CHUNK_BYTES], revision=revision)

    async def _part(self, prefixes: Sequence[bytes]) -> AsyncIterator[bytes]:
        if len(prefixes) > _PREFIXES_MAX or not all(prefixes):
            raise StatusError(Code.INVALID_ARGUMENT, f"give at most {_PREFIXES_MAX} prefixes, and no empty one")
        store = self._store
        header = SnapshotHeader(cluster_id=store.cluster_id, index=store.applied_index, revision=store.revision)
        for piece in encode_snapshot_file(header, store.snapshot_of(prefixes)):
            yield piece
            await asyncio.sleep(0)

    async def Restore(  # noqa: N802 - the name of gRPC's method
        self, request: operator_pb2.RestoreRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> operator_pb2.RestoreResponse:
        """Execute one step of a restore. If authentication of the etcd API is on, the caller needs an administrator's
        certificate; see ``transport.authorization``.

        Raises:
            StatusError: as raised by :class:`LiveRestore`. PermissionDenied: the caller is no administrator.
                InvalidArgument: the request has no step.
        """
        restoring, restore_id = self._restoring, request.id
        if restoring is None:
            raise StatusError(Code.UNIMPLEMENTED, "this replica cannot restore into a running cluster")
        _check_administrator(self._store, context, "a restore")
        absent: list[str] = []
        match request.WhichOneof("step"):
            case "begin":
                begin = request.begin
                opened = await restoring.begin(_begin_of(restore_id, begin), state_bytes=begin.state_bytes)
                progress, absent = opened.progress, list(opened.absent)
            case "check":
                begin, progress = request.check, command_pb2.RestoreProgress()
                absent = await restoring.check(
                    _begin_of(restore_id, begin), state_bytes=begin.state_bytes, samples=begin.samples
                )
            case "chunk":
                progress = await restoring.chunk(restore_id, request.chunk.number, request.chunk.records)
            case "commit":
                progress = await restoring.commit(restore_id, request.commit.digest)
            case "abort":
                progress = await restoring.abort(restore_id)
            case _:
                raise StatusError(
                    Code.INVALID_ARGUMENT, "a restore has the steps check, begin, chunk, commit and abort"
                )
        return operator_pb2.RestoreResponse(
            next=progress.next,
            digest=progress.digest,
            revision=progress.header.revision,
            keys=progress.staged_keys,
            absent=absent,
        )

    async def CutSnapshot(  # noqa: N802 - the name of gRPC's method
        self, request: operator_pb2.CutSnapshotRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> operator_pb2.CutSnapshotResponse:
        """Save a snapshot of this replica in its data directory now, and remove the log entries before it. It needs the
        same permission as ``Restore``.

        Raises:
            StatusError: ResourceExhausted or Internal: the snapshot could not be written to disk. PermissionDenied.
        """
        _check_administrator(self._store, context, "cutting a snapshot")
        try:
            cut = await self._raft.cut_snapshot()
        except StorageError as error:
            code = Code.RESOURCE_EXHAUSTED if error.errno == errno.ENOSPC else Code.INTERNAL
            raise StatusError(code, f"the snapshot was not saved: {error}") from error
        return operator_pb2.CutSnapshotResponse(
            name=self._raft.status().name,
            index=cut.index,
            term=cut.term,
            revision=cut.revision,
            size_bytes=cut.size_bytes,
            log_first_index=cut.log_first_index,
        )


def _check_administrator(store: Store, context: Any, what: str) -> None:
    identity = caller_of(context)
    if store.auth.enabled and (identity is None or not identity.is_admin):
        raise StatusError(Code.PERMISSION_DENIED, f"authentication is on: {what} needs an administrator's certificate")


def replica_status(group: RaftStatus, clock: Clock, started_s: float) -> operator_pb2.StatusResponse:
    """Return the part of a replica's status that does not describe its store."""
    return operator_pb2.StatusResponse(
        name=group.name,
        member_id=group.member_id,
        cluster_id=group.cluster_id,
        role=group.role,
        leader=group.leader or "",
        term=group.term,
        commit_index=group.commit_index,
        applied_index=group.applied_index,
        members=[
            operator_pb2.MemberStatus(
                name=member.name,
                id=member.id,
                peer_address=member.peer_address,
                client_endpoint=member.client_endpoint,
                metrics_endpoint=member.metrics_endpoint,
                learner=member.learner,
            )
            for member in group.members
        ],
        ready=group.ready and group.leader is not None,
        version=f"v{version()}",
        compiled=compiled(),
        pid=os.getpid(),
        uptime_seconds=clock.monotonic() - started_s,
        torn_bytes=group.torn_bytes,
        wall_ms=clock.wall_ms(),
    )


def _begin_of(restore_id: bytes, begin: operator_pb2.RestoreBegin) -> command_pb2.RestoreBegin:
    try:
        header = SnapshotHeader.FromString(begin.header)
    except DecodeError as error:
        raise StatusError(Code.INVALID_ARGUMENT, "the snapshot's header cannot be decoded") from error
    return command_pb2.RestoreBegin(
        id=restore_id, snapshot=header, file_sha256=begin.file_sha256, total_bytes=begin.total_bytes, force=begin.force
    )
