"""Restore into a running cluster: the snapshot's state goes through the log, and replaces the present state at one
entry.

This module proposes the steps. The store executes them, and the client reads the snapshot file.

* Nothing changes before the commit. The commit changes everything, on every replica at the same entry.
* Any replica accepts any step, and a step may be repeated. Pieces are numbered. The commit has a request id that is
  derived from the restore's id, so it happens only once.
* Before the restore begins, every member that can be reached is asked whether its version, disk and quota allow
  it. The separate step ``check`` also asks whether its encryption keys open some of the snapshot's objects.
* If nothing is added to a restore for :data:`IDLE_S`, the leader gives it up, so that no memory is held for a client
  that is gone.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import MIB, RESTORE_REVISIONS
from controlplane.base.rand import Rand
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import (
    Command,
    RestoreAbort,
    RestoreBegin,
    RestoreChunk,
    RestoreCommit,
    RestoreProgress,
)
from controlplane.pb.quarterdeck.internal.v1.restore_pb2 import RestoreQuery, RestoreReadiness
from controlplane.raft.types import RaftHandle
from controlplane.store.store import Store

log = logging.getLogger("quarterdeck.restore")

#: The peer channel for these questions. Replicas that are too old for a restore do not serve it.
CHANNEL: Final = "restore"
#: A restore is given up if nothing was added to it for this time.
IDLE_S: Final = 60.0
_LOOK_EVERY_S: Final = 5.0
_ASK_TIMEOUT_MS: Final = 2_000
_STEP_TIMEOUT_MS: Final = 10_000
_TOKEN_KEY_BYTES: Final = 32
#: The disk needs space for the pieces twice: in the log, and as a part of the next snapshot.
_DISK_FACTOR: Final = 2
_DISK_SPARE_BYTES: Final = 48 * MIB


@dataclass(frozen=True, slots=True)
class RestoreStarted:
    """A restore has begun. ``absent`` has the names of members that could not be asked. They catch up when they
    return."""

    progress: RestoreProgress
    absent: Sequence[str]


class LiveRestore:
    """The steps of a restore on one replica. It answers peers' questions as soon as it is created.

    Args:
        free_bytes: returns the free space on the disk that has this replica's data.
        why_unreadable: says why this replica cannot decrypt one of some stored objects, or returns an empty text.
    """

    def __init__(
        self,
        kv: LocalKV,
        raft: RaftHandle,
        store: Store,
        clock: Clock,
        rand: Rand,
        free_bytes: Callable[[], int],
        why_unreadable: Callable[[Iterable[KeyValue]], str] = lambda _: "",
    ) -> None:
        self._why_unreadable = why_unreadable
        self._kv = kv
        self._raft = raft
        self._store = store
        self._clock = clock
        self._rand = rand
        self._free_bytes = free_bytes
        raft.serve(CHANNEL, self._answer)

    async def check(self, begin: RestoreBegin, *, state_bytes: int, samples: Sequence[bytes] = ()) -> list[str]:
        """Check everything that can be checked before a change. Return the members that could not be asked.

        Raises:
            StatusError: FailedPrecondition with the reason: the snapshot belongs to another cluster, or a member cannot
                take part.
        """
        status = self._raft.status()
        theirs = begin.snapshot.cluster_id
        if theirs != status.cluster_id and not begin.force:
            raise StatusError(
                Code.FAILED_PRECONDITION,
                f"the file belongs to cluster {theirs:x}, and this is cluster {status.cluster_id:x}; to restore it "
                "nevertheless, add --allow-other-cluster",
            )
        query = RestoreQuery(total_bytes=begin.total_bytes, state_bytes=state_bytes, samples=samples)
        names = [member.name for member in status.members if member.name]
        answers = await asyncio.gather(*(self._ask(name, query.SerializeToString()) for name in names))
        by_obstacle = defaultdict(list)
        for name, obstacle in zip(names, answers, strict=True):
            by_obstacle[obstacle].append(name)
        if found := [f"{', '.join(members)}: {obstacle}" for obstacle, members in by_obstacle.items() if obstacle]:
            raise StatusError(Code.FAILED_PRECONDITION, f"nothing was changed; {'; '.join(found)}")
        return by_obstacle[None]

    async def begin(self, begin: RestoreBegin, *, state_bytes: int) -> RestoreStarted:
        """Call :meth:`check`, then begin the restore. A call with the id of a restore that is under way continues it.

        Raises:
            StatusError: as for :meth:`check`, or another restore is under way. Also the errors of a write.
        """
        if not self._is_staged(begin.id):
            # The restore may have begun through another replica. Then it is in the log, and this replica may be behind.
            await self._raft.read_barrier(timeout_ms=_STEP_TIMEOUT_MS)
        # A restore that continues was checked when it began, and its pieces already use their space.
        absent = [] if self._is_staged(begin.id) else await self.check(begin, state_bytes=state_bytes)
        progress = await self._kv.restore(Command(restore_begin=begin), timeout_ms=_STEP_TIMEOUT_MS)
        log.warning(
            "event=restore-begun id=%s revision=%d bytes=%d", begin.id.hex(), begin.snapshot.revision, begin.total_bytes
        )
        return RestoreStarted(progress, absent)

    def _is_staged(self, id: bytes) -> bool:
        stage = self._store.restoring
        return stage is not None and stage.begin.id == id

    async def chunk(self, id: bytes, number: int, records: bytes) -> RestoreProgress:
        """Add the next piece. Raises StatusError: OutOfRange if another piece is next, and the errors of a write."""
        command = Command(restore_chunk=RestoreChunk(id=id, number=number, records=records))
        return await self._kv.restore(command, timeout_ms=_STEP_TIMEOUT_MS)

    async def commit(self, id: bytes, digest: bytes) -> RestoreProgress:
        """Replace the present state. This happens only once, even if the call is repeated.

        Raises:
            StatusError: Aborted, if the received data differ from the sent data, and nothing was changed.
                Also the errors of a write.
        """
        commit = RestoreCommit(
            id=id, digest=digest, revision_bump=RESTORE_REVISIONS, token_key=self._rand.token(_TOKEN_KEY_BYTES)
        )
        request_id = sha256(b"commit" + id).digest()[:16]
        progress = await self._kv.restore(
            Command(restore_commit=commit), request_id=request_id, timeout_ms=_STEP_TIMEOUT_MS
        )
        log.warning("event=restored id=%s revision=%d", id.hex(), progress.header.revision)
        return progress

    async def abort(self, id: bytes) -> RestoreProgress:
        """Give up the restore. Raises StatusError: NotFound if there is no restore with this id, and the errors of a
        write."""
        return await self._kv.restore(Command(restore_abort=RestoreAbort(id=id)), timeout_ms=_STEP_TIMEOUT_MS)

    # -- housekeeping

    async def run(self) -> None:
        """Run until cancelled. While this replica leads, give up restores that their client has stopped sending."""
        seen: tuple[bytes, int, int] | None = None
        since_s = self._clock.monotonic()
        while True:
            await self._clock.sleep(_LOOK_EVERY_S)
            status, stage, now_s = self._raft.status(), self._store.restoring, self._clock.monotonic()
            found = None if stage is None else (stage.begin.id, stage.progress.next, status.term)
            if stage is None or found != seen or status.leader != status.name:
                seen, since_s = found, now_s
            elif now_s - since_s >= IDLE_S:
                log.warning("event=restore-given-up id=%s next=%d", stage.begin.id.hex(), stage.progress.next)
                try:
                    await self.abort(stage.begin.id)
                except StatusError as error:  # the next check tries again, if the restore still exists
                    log.warning("event=restore-not-given-up reason=%s", error.message)

    # -- questions between peers

    async def _ask(self, name: str, query: bytes) -> str | None:
        """Ask a member what prevents the restore. Returns an empty text if nothing does, or None if the member could
        not be asked."""
        try:
            answer = await self._raft.call(name, CHANNEL, query, timeout_ms=_ASK_TIMEOUT_MS)
        except StatusError as error:
            if error.code is Code.UNIMPLEMENTED:
                return "its version does not support a restore into a running cluster; upgrade it first"
            return None
        return RestoreReadiness.FromString(answer).obstacle

    async def _answer(self, peer: str, payload: bytes) -> bytes:
        query = RestoreQuery.FromString(payload)
        return RestoreReadiness(obstacle=self._obstacle(query)).SerializeToString()

    def _obstacle(self, query: RestoreQuery) -> str:
        quota_bytes = self._kv.quota_bytes
        if quota_bytes and query.state_bytes >= quota_bytes:
            return f"a state of {query.state_bytes} bytes exceeds its quota of {quota_bytes} (--quota-backend-bytes)"
        needed, free = _DISK_FACTOR * query.total_bytes + _DISK_SPARE_BYTES, self._free_bytes()
        if free < needed:
            return f"its disk has {free} bytes free, and the restore needs {needed}"
        try:
            return self._why_unreadable([KeyValue.FromString(one) for one in query.samples])
        except DecodeError:
            return "a sample of the snapshot is not a valid KeyValue"
