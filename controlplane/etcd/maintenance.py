"""etcdserverpb.Maintenance: status, alarms, hashes, backups, and transfer of leadership.

As in etcd, everything except Alarm and MoveLeader concerns only the replica that is called.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.etcd import metrics
from controlplane.etcd.calls import Authorizer, Context, timeout_ms_of
from controlplane.etcd.cluster import ETCD_VERSION
from controlplane.etcd.kv import DEFAULT_TIMEOUT_MS, LocalKV
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.raft.types import RaftHandle
from controlplane.store.store import Store

if TYPE_CHECKING:  # imported only after the replica has joined the cluster
    from controlplane.etcd.database import Export

#: Size of the data in one Snapshot message, as in etcd.
_CHUNK_BYTES: Final = 32 * 1024


class MaintenanceService(rpc_pb2_grpc.MaintenanceServicer):
    """etcdserverpb.Maintenance."""

    def __init__(
        self, kv: LocalKV, raft: RaftHandle, store: Store, authorizer: Authorizer, clock: Clock, *, tls: bool = False
    ) -> None:
        self._kv = kv
        self._raft = raft
        self._store = store
        self._authorizer = authorizer
        self._clock = clock
        self._tls = tls

    async def Status(self, request: rpc_pb2.StatusRequest, context: Context) -> rpc_pb2.StatusResponse:  # noqa: N802
        """Return this replica's own view of its status, without asking a quorum. The state has no free pages, so
        ``dbSizeInUse`` is equal to ``dbSize``."""
        await self._authorizer.require_user(context)
        status = self._raft.status()
        leader = next((member.id for member in status.members if member.name == status.leader), 0)
        me = next((member for member in status.members if member.id == status.member_id), None)
        size_bytes = self._store.size_bytes
        errors = [] if leader else ["etcdserver: no leader"]
        errors += [_alarm_text(alarm) for alarm in self._store.alarms.raised]
        return rpc_pb2.StatusResponse(
            header=self._kv.header(),
            version=ETCD_VERSION,
            dbSize=size_bytes,
            dbSizeInUse=size_bytes,
            dbSizeQuota=self._kv.quota_bytes,
            leader=leader,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            isLearner=me is not None and me.learner,
            errors=errors,
        )

    async def Alarm(self, request: rpc_pb2.AlarmRequest, context: Context) -> rpc_pb2.AlarmResponse:  # noqa: N802
        """List or change alarms. GET lists the alarms of a member (0: all members) and of a type (NONE: all types), as
        this replica knows them. ACTIVATE and DEACTIVATE go through the log."""
        if request.action == rpc_pb2.AlarmRequest.GET:
            await self._authorizer.require_user(context)
        else:
            await self._authorizer.require_root(context)
            return await self._kv.alarm(
                request.action, request.memberID, request.alarm, timeout_ms=timeout_ms_of(context)
            )
        alarms = [
            alarm
            for alarm in self._store.alarms.raised
            if request.memberID in (0, alarm.memberID) and request.alarm in (rpc_pb2.NONE, alarm.alarm)
        ]
        return rpc_pb2.AlarmResponse(header=self._kv.header(), alarms=alarms)

    async def Defragment(  # noqa: N802
        self, request: rpc_pb2.DefragmentRequest, context: Context
    ) -> rpc_pb2.DefragmentResponse:
        """Free memory now. This frees the rest of the compacted history, and then shrinks tables that are much larger
        than their contents, one at a time. The event loop runs between the steps. Files need no defragmentation,
        because log and snapshots have no unused space."""
        await self._authorizer.require_root(context)
        began_s, turns = self._clock.monotonic(), CooperativeLoop(self._clock)
        while self._store.sweepable:
            self._store.sweep()
            await turns.give()
        for _ in self._store.rebuild():
            await turns.give()
        metrics.DEFRAG_SECONDS.observe(self._clock.monotonic() - began_s)
        return rpc_pb2.DefragmentResponse(header=self._kv.header())

    async def Hash(self, request: rpc_pb2.HashRequest, context: Context) -> rpc_pb2.HashResponse:  # noqa: N802
        """Return a hash of the whole state in the form that etcd would store. It is equal on replicas that have applied
        the same entries."""
        await self._authorizer.require_root(context)
        with self._export() as export:
            return rpc_pb2.HashResponse(header=self._kv.header(export.revision), hash=await export.hash())

    async def HashKV(self, request: rpc_pb2.HashKVRequest, context: Context) -> rpc_pb2.HashKVResponse:  # noqa: N802
        """Return etcd's own hash of the keys' history. An etcd that received the same requests has the same hash."""
        from controlplane.etcd.database import hash_kv

        await self._authorizer.require_root(context)
        found = await hash_kv(self._store, request.revision)
        return rpc_pb2.HashKVResponse(
            header=self._kv.header(),
            hash=found.hash,
            compact_revision=found.compact_revision,
            hash_revision=found.revision,
        )

    async def Snapshot(  # noqa: N802
        self, request: rpc_pb2.SnapshotRequest, context: Context
    ) -> AsyncIterator[rpc_pb2.SnapshotResponse]:
        """Send the state at one revision as an etcd database file, while writes go on. ``etcdutl snapshot restore`` can
        start an etcd from it. The file has users without passwords, and authentication is disabled (see
        ``etcd.database``)."""
        await self._authorizer.require_root(context)
        with self._export() as export:
            began_s = self._clock.monotonic()
            remaining_bytes, chunks = await export.file(_CHUNK_BYTES)
            async for chunk in chunks:
                remaining_bytes = max(0, remaining_bytes - len(chunk))
                yield rpc_pb2.SnapshotResponse(remaining_bytes=remaining_bytes, blob=chunk, version=ETCD_VERSION)
            metrics.SNAPSHOT_SECONDS.observe(self._clock.monotonic() - began_s)

    @contextmanager
    def _export(self) -> Iterator[Export]:
        from controlplane.etcd.database import Export

        export = Export(self._store, self._raft.status(), tls=self._tls, clock=self._clock)
        try:
            yield export
        finally:
            export.close()

    async def MoveLeader(  # noqa: N802
        self, request: rpc_pb2.MoveLeaderRequest, context: Context
    ) -> rpc_pb2.MoveLeaderResponse:
        """Transfer leadership. As in etcd, only the leader can do this. Target 0 lets the leader choose."""
        await self._authorizer.require_root(context)
        timeout_ms = timeout_ms_of(context) or DEFAULT_TIMEOUT_MS
        await self._raft.transfer_leadership(request.targetID or None, timeout_ms=timeout_ms)
        return rpc_pb2.MoveLeaderResponse(header=self._kv.header())


def _alarm_text(alarm: rpc_pb2.AlarmMember) -> str:
    """Format an alarm as etcd does."""
    return f"memberID:{alarm.memberID} alarm:{rpc_pb2.AlarmType.Name(alarm.alarm)} "
