"""Presents the mirror as the built-in store's log and snapshots, so that backups have one format for both stores.

Each revision is one log entry, whose index is the revision. Its command repeats the changes of that revision. These
entries carry no state hash, so a replay can compare only its revisions.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Final

from controlplane.api.stored.objects import delete_op, put_op
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import in_steps
from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION
from controlplane.external_etcd.keys import TICK_KEYS, is_portable, own_pages
from controlplane.external_etcd.mirror import Mirror
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Command, Proposal
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.raft.types import LogTail, RaftStatus
from controlplane.recovery.recording import AppliedEntryNote
from controlplane.recovery.snapshot_file import state_of_keys
from controlplane.store.keyspace import KeyEvent
from controlplane.store.kv import KVStore
from controlplane.store.snapshot import FORMAT_VERSION
from controlplane.store.wire import value_of

_TERM: Final = 1
#: Events do not tell the TTL of a lease. After a restore, keys such as join tokens end early rather than late.
_LEASE_TTL_S: Final = 60
#: Entries are encoded on the event loop, so a segment has fewer of them than with the built-in store.
_ENTRIES_MAX: Final = 1_000


async def portable_keys(kv: KVStore, revision: int = 0) -> tuple[list[KeyValue], int]:
    """Return the keys that belong in a copy of the cluster, and their revision. Raises StatusError."""
    found: list[KeyValue] = []
    async for page in own_pages(kv, revision):
        revision = revision or page.header.revision
        found += [one for one in page.kvs if is_portable(one.key)]
        await asyncio.sleep(0)
    return found, revision


async def lease_ttls(kv: KVStore, keys: Iterable[KeyValue]) -> Mapping[int, int]:
    """Return the remaining seconds of these keys' leases. Raises StatusError."""
    leases = sorted({one.lease for one in keys} - {0})
    return {one: max(1, (await kv.lease_time_to_live(e.LeaseTimeToLiveRequest(ID=one))).TTL) for one in leases}


class MirrorLog:
    """A ``RaftLogReader`` and a ``Recording`` for a replica on etcd."""

    def __init__(self, mirror: Mirror, kv: KVStore, status: Callable[[], RaftStatus], clock: Clock) -> None:
        self._mirror = mirror
        self._kv = kv
        self._status = status
        self._clock = clock

    @property
    def leads(self) -> bool:
        return self._status().role == "leader"

    @property
    def durable_index(self) -> int:
        return self._mirror.revision

    @property
    def revision(self) -> int:
        return self._mirror.revision

    def tail(self, after: int, *, entries_max: int, bytes_max: int) -> LogTail | None:
        keyspace, entries = self._mirror.keyspace, []
        if not keyspace.compact_revision <= after <= self.revision:
            return None
        for revision in range(after + 1, min(self.revision, after + min(entries_max, _ENTRIES_MAX)) + 1):
            entries.append((revision, _TERM, batch := _batch_of(keyspace.events(revision))))
            if (bytes_max := bytes_max - len(batch)) <= 0:
                break
        # A compaction during a pause in a large revision may have emptied later revisions.
        return LogTail(_TERM, tuple(entries if keyspace.compact_revision <= after else entries[:1]))

    async def snapshot_file(self) -> AsyncIterator[bytes]:
        """Yield a snapshot with every write that was acknowledged before. Raises StatusError."""
        async for _, piece in self.snapshot_pieces():
            yield piece

    async def snapshot_pieces(self) -> AsyncIterator[tuple[int, bytes]]:
        """Like :meth:`snapshot_file`, with the snapshot's revision before each piece."""
        keys, revision = await portable_keys(self._kv)
        header = SnapshotHeader(
            cluster_id=self._status().cluster_id, index=revision, term=_TERM, revision=revision,
            created_at_ms=self._clock.wall_ms(), state_format_version=FORMAT_VERSION,
        )  # fmt: skip
        state = await asyncio.to_thread(state_of_keys, keys, await lease_ttls(self._kv, keys), header)
        for piece in encode_snapshot_file(header, state):
            yield revision, piece
            await asyncio.sleep(0)

    def start(self) -> None:
        """The mirror always records."""

    def state_hash(self, revision: int) -> str:
        return ""

    def note(self, index: int) -> AppliedEntryNote | None:
        if not self._mirror.keyspace.compact_revision < index <= self.revision:
            return None
        return AppliedEntryNote(self._mirror.applied_at_ms(index), index, b"")


def _batch_of(events: Sequence[KeyEvent]) -> bytes:
    commands, change = [], Command()
    for key, version, _ in (event for event in in_steps(events) if is_portable(event.key)):
        if version.lease:  # the replay refuses this command if the lease exists, which does no harm
            commands.append(Command(lease_grant=e.LeaseGrantRequest(ID=version.lease, TTL=_LEASE_TTL_S)))
        if version.version:
            change.txn.success.add(
                request_put=e.PutRequest(key=key, value=value_of(version.frame), lease=version.lease)
            )
        else:
            change.txn.success.append(delete_op(key))
    if not change.txn.success:  # the replay must count this revision too
        change.txn.success.append(put_op(TICK_KEYS[0], b""))
    proposals = [Proposal(payload=one.SerializeToString()) for one in (*commands, change)]
    return Batch(format_version=BATCH_FORMAT_VERSION, proposals=proposals).SerializeToString()
