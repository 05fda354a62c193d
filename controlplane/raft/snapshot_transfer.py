"""Cuts snapshots of this replica, sends them to followers that need entries which the log no longer holds, and installs
received ones.

File operations go through ``io``. The replica runs them in a helper thread, and the simulator runs them directly.
Everything else happens on the event loop, between steps.

- Cutting: the state machine pins its state at one entry, and the chunks are written while writes go on. The log is
  compacted only when the file has its final name and is durable. A tail of the log is kept for followers that were away
  briefly.
- Sending: the follower controls the transfer. Each of its answers names the next offset that it needs. If the follower
  is silent, the leader offers the snapshot again. A broken link or a restart of either side therefore costs one chunk:
  the received part is kept, and the transfer continues if the same file is offered. Only one chunk at a time is on its
  way to a follower, and it is read only when it is requested, so a slow follower does not delay the others. All
  followers together share a limit of bytes per second, in the order of their requests, so that writes and heartbeats
  can go on.
- Installing: the chunks are written to a file, which is then verified and made durable. Its state is built in steps
  while the present state stays in use. Then state and log are replaced at the same moment. The snapshot is acknowledged
  only with the step that makes the log's restart durable. A damaged file is dropped and requested again from the start.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol, TypeVar

from controlplane.base import failpoints
from controlplane.base.clock import Clock
from controlplane.base.errors import CorruptStateError, StoppedError, StorageError
from controlplane.base.timing.rate import TokenBucket
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage, SnapshotAck, SnapshotChunk
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft import metrics
from controlplane.raft.core import Core
from controlplane.raft.membership import Membership, membership_of, to_wire
from controlplane.raft.snapshots import SnapshotEncoder, SnapshotReceiver, SnapshotRef, SnapshotSource, SnapshotStore
from controlplane.raft.storage import RaftJournal
from controlplane.raft.types import SnapshotCut, StateMachine

_log = logging.getLogger("quarterdeck.snapshotting")

#: If a peer does not answer a chunk, the snapshot is offered again after this time. It grows with Raft's timeouts.
_OFFER_PERIOD_S = 0.5
#: After this time without an answer, a peer's snapshot, and the log after it, may be dropped.
_SENDING_SILENCE_S = 30.0
#: The burst size of the rate limit for snapshots, in seconds of its rate.
_BURST_S = 0.05
#: For a large state, the log after a snapshot may grow to this share of the state's size. It is replayed at a start,
#: and held in memory.
_LOG_SHARE = 0.25
#: The log may grow to at most this multiple of the limits for a small state.
_PATIENCE_MAX = 8.0
#: Clients count as quiet if at most this many bytes of log arrived in this many seconds.
_QUIET_BYTES = 1 << 20
_QUIET_S = 5.0
#: Time until the next attempt after a disk error.
_RETRY_S = 30.0
#: How often a snapshot checks whether a large entry has ended.
_MID_ENTRY_S = 0.01


T = TypeVar("T")


class Io(Protocol):
    """Runs one blocking file operation outside the event loop, and returns its result."""

    def __call__(self, operation: Callable[[], T], /) -> Awaitable[T]: ...


@dataclass(slots=True)
class _Sending:
    ref: SnapshotRef
    total_bytes: int
    file_id: bytes
    term: int
    heard_at: float
    offered_at: float = 0.0
    #: Offset and time of the last chunk that was sent. Repeated offers do not count.
    sent_offset: int = -1
    sent_at: float = 0.0
    #: Whether a chunk waits for the rate limit.
    waits: bool = False


class SnapshotTransfer:
    """Cuts, sends and installs the snapshots of one running replica."""

    def __init__(
        self,
        *,
        cluster_id: int,
        core: Core,
        journal: RaftJournal,
        store: SnapshotStore,
        state_machine: StateMachine,
        newest: SnapshotRef | None,
        clock: Clock,
        io: Io,
    ) -> None:
        self._cluster_id = cluster_id
        self._core = core
        self._journal = journal
        self._store = store
        self._state_machine = state_machine
        self._newest = newest
        self._clock = clock
        self._io = io
        self._sending: dict[int, _Sending] = {}
        bytes_per_s = core.config.catch_up_bytes_per_s
        self._budget = TokenBucket(_BURST_S * bytes_per_s, bytes_per_s)
        self._receiving: SnapshotReceiver | None = None
        self._cutting = False
        #: Callers that want a snapshot now, regardless of the log's length.
        self.asked: list[asyncio.Future[SnapshotCut]] = []
        self._retry_at = 0.0
        #: Whether clients were quiet at the last check, the time of that check, and the log's size then.
        self._quiet = False
        self._looked_at = clock.monotonic()
        self._looked_bytes = 0
        #: Index up to which the log on disk may be compacted, between two flushes. None if there is nothing to compact.
        self.compact_to: int | None = None

    @property
    def newest_index(self) -> int:
        """Index of the newest snapshot, or 0 if there is none."""
        return self._newest.index if self._newest is not None else 0

    @property
    def due(self) -> bool:
        """Whether a snapshot should be cut, because enough log has been applied since the last one.

        While clients write, a large state waits for more log, because each snapshot writes the whole state again. When
        clients are quiet, it does not wait longer than a small state, so that a restart has little log to replay.
        """
        config = self._core.config
        if self._core.recovering:
            return False
        if self.asked and not self._cutting:
            return True
        if self._cutting or self._clock.monotonic() < self._retry_at:
            return False
        patience = self._state_machine.snapshot_bytes / config.snapshot_log_bytes * _LOG_SHARE
        patience = 1.0 if self._is_quiet() else min(max(1.0, patience), _PATIENCE_MAX)
        return (
            self._core.engine.applied_index - self.newest_index >= config.snapshot_entries * patience
            or self._core.bytes_since_snapshot >= config.snapshot_log_bytes * patience
        )

    def _is_quiet(self) -> bool:
        now, written = self._clock.monotonic(), self._core.bytes_since_snapshot
        if now >= self._looked_at + _QUIET_S:
            self._quiet = 0 <= written - self._looked_bytes <= _QUIET_BYTES
            self._looked_at, self._looked_bytes = now, written
        return self._quiet

    # -- cutting -----------------------------------------------------------------------------------------------

    def ask(self) -> asyncio.Future[SnapshotCut]:
        """Request a snapshot, which is cut as soon as no other one is being cut, whether it is due or not. The log that
        it covers is dropped completely. The future resolves when both are done. It fails with StorageError if the disk
        fails, or with StoppedError after :meth:`abandon`."""
        asked: asyncio.Future[SnapshotCut] = asyncio.get_running_loop().create_future()
        self.asked.append(asked)
        return asked

    def abandon(self) -> None:
        """Fail all waiting requests, because the replica stops."""
        asked, self.asked = self.asked, []
        _refuse(asked, StoppedError("the replica stopped"))

    def cut(self) -> Coroutine[None, None, None]:
        """Save a snapshot of the present state, then compact the log that it covers. Await the returned coroutine.

        If the disk fails, everything stays unchanged, and another attempt is made later.
        """
        self._cutting = True
        asked, self.asked = self.asked, []
        return self._cut(asked)

    async def _cut(self, asked: Sequence[asyncio.Future[SnapshotCut]]) -> None:
        try:
            ref, revision = await self._save()
        except StorageError as error:
            _log.error("snapshot not saved, trying again later error=%r", str(error))
            self._retry_at = self._clock.monotonic() + _RETRY_S
            _refuse(asked, error)
            return
        except BaseException:
            _refuse(asked, StoppedError("the replica stopped"))
            raise
        finally:
            self._cutting = False
        if self._newest is None or ref > self._newest:
            self._newest = ref
        _log.info("snapshot saved index=%d term=%d asked=%s", ref.index, ref.term, bool(asked))
        self._compact_memory(keep_tail=not asked)
        await self._prune()
        for wish in asked:
            if not wish.done():
                first = self._journal.first_index
                wish.set_result(SnapshotCut(ref.index, ref.term, revision, self._store.size(ref), first))

    async def _save(self) -> tuple[SnapshotRef, int]:
        """Save a snapshot. Returns the snapshot and its revision."""
        await self._end_of_entry()
        if self._newest is not None and self._newest.index == self._core.engine.applied_index:
            # This snapshot holds the whole present state, and may be on its way to a follower.
            return self._newest, self._state_machine.revision
        header, chunks = self._begin_cut()
        self._core.bytes_since_snapshot = 0
        writer = await self._io(lambda: self._store.begin(header))
        for chunk in chunks:
            await self._io(partial(writer.add, chunk))
        ref = await self._io(writer.commit)
        return ref, header.revision

    async def file(self) -> AsyncIterator[bytes]:
        """The bytes of a snapshot file of the present state. The file is not saved on this replica."""
        await self._end_of_entry()
        header, chunks = self._begin_cut()
        encoder = SnapshotEncoder(header)
        yield encoder.begin()
        for chunk in chunks:
            yield await self._io(partial(encoder.chunk, chunk))
        yield encoder.finish()

    async def _end_of_entry(self) -> None:
        """Wait while the state holds a part of an entry, because a snapshot stands for whole entries."""
        while self._core.engine.applying.is_paused:
            await self._clock.sleep(_MID_ENTRY_S)

    def _begin_cut(self) -> tuple[SnapshotHeader, Iterator[bytes]]:
        engine = self._core.engine
        index = engine.applied_index
        term = engine.term_at(index)
        assert term is not None
        membership = engine.memberships.at(index)
        header = SnapshotHeader(
            cluster_id=self._cluster_id,
            index=index,
            term=term,
            revision=self._state_machine.revision,
            created_at_ms=self._clock.wall_ms(),
            members=to_wire(membership.members),
            membership=membership.encode(),
        )
        chunks = iter(self._state_machine.snapshot())
        # Read the first chunk now, because a lazy iterator must pin its state before the event loop runs anything else.
        first = next(chunks, b"")
        return header, itertools.chain([first], chunks)

    def _compact_memory(self, *, keep_tail: bool) -> None:
        """Drop the entries that the newest snapshot covers. With ``keep_tail``, keep a tail that is limited in entries
        and bytes."""
        config, journal = self._core.config, self._journal
        first = journal.first_index
        # Also keep the entries that follow a snapshot that is being sent. Otherwise the follower would need another
        # snapshot right after it.
        keep_from = min([self.newest_index, *(sending.ref.index for sending in self._sending.values())])
        room_bytes = config.snapshot_log_bytes // 2
        floor = max(first, keep_from - (config.catch_up_entries if keep_tail else 0))
        if keep_from > floor and keep_from - first >= len(journal):
            raise CorruptStateError(f"the log ends before entry {keep_from}, although this entry was already applied")
        while keep_from > floor:
            room_bytes -= len(journal[keep_from - first][0])
            if room_bytes < 0:
                break
            keep_from -= 1
        if keep_from > first:
            journal.deleteEntriesTo(keep_from - first)

    async def _prune(self) -> None:
        in_use = [sending.ref for sending in self._sending.values()]
        oldest = await self._io(lambda: self._store.prune(in_use))
        if oldest > 0:
            self.compact_to = min(oldest, self._journal.first_index)

    # -- sending -----------------------------------------------------------------------------------------------

    def offer(self) -> None:
        """Start sending to followers that need a snapshot, and repeat the offer to silent ones. The leader calls this
        in every step."""
        engine, now = self._core.engine, self._clock.monotonic()
        for peer_id, sending in list(self._sending.items()):
            over = not engine.is_leader or sending.term != engine.term or peer_id not in engine.behind
            if over or now - sending.heard_at > _SENDING_SILENCE_S * engine.timeouts.factor:
                del self._sending[peer_id]
        for peer_id in sorted(engine.behind):
            current = self._sending.get(peer_id)
            if current is None:
                if self._newest is None:
                    raise CorruptStateError(
                        f"the log begins at {engine.first_index}, and no snapshot contains the earlier entries"
                    )
                ref = self._newest
                current = _Sending(ref, self._store.size(ref), self._store.file_id(ref), engine.term, now)
                self._sending[peer_id] = current
                _log.info("sending snapshot peer=%x index=%d bytes=%d", peer_id, current.ref.index, current.total_bytes)
            if now - current.offered_at >= _OFFER_PERIOD_S * engine.timeouts.factor:
                self._send_chunk(peer_id, current, 0, b"")

    def _send_chunk(self, peer_id: int, sending: _Sending, offset: int, data: bytes) -> None:
        sending.offered_at = self._clock.monotonic()
        chunk = SnapshotChunk(
            index=sending.ref.index,
            snapshot_term=sending.ref.term,
            total_bytes=sending.total_bytes,
            offset=offset,
            data=data,
            file_sha256=sending.file_id,
        )
        self._core.send(peer_id, RaftMessage(term=self._core.engine.term, snapshot_chunk=chunk))

    async def handle(self, peer_id: int, message: RaftMessage) -> Coroutine[None, None, None] | None:
        """Handle a peer's snapshot message. Messages must be handled one at a time, in order. If a coroutine is
        returned, run it as a background task, because it may take long and other messages must not wait for it. There
        is at most one for each peer."""
        if message.term != self._core.engine.term or self._core.recovering:
            # A state that is still being read back cannot be replaced: the leader offers the snapshot again.
            return None
        if message.HasField("snapshot_ack"):
            return await self._on_ack(peer_id, message.snapshot_ack)
        await self._on_chunk(peer_id, message.term, message.snapshot_chunk)
        return None

    async def _on_ack(self, peer_id: int, ack: SnapshotAck) -> Coroutine[None, None, None] | None:
        engine = self._core.engine
        sending = self._sending.get(peer_id)
        if (
            sending is None
            or not engine.is_leader
            or (ack.index, ack.snapshot_term) != (sending.ref.index, sending.ref.term)
        ):
            return None
        sending.heard_at = self._clock.monotonic()
        engine.peer_alive(peer_id)
        if ack.installed:
            del self._sending[peer_id]
            engine.peer_installed(peer_id, ack.index)
            _log.info("peer installed the snapshot peer=%x index=%d", peer_id, ack.index)
        elif sending.waits or (
            ack.offset == sending.sent_offset
            and sending.heard_at - sending.sent_at < _OFFER_PERIOD_S * engine.timeouts.factor
        ):
            pass  # the chunk is already on its way: the peer has answered both a chunk and a repeated offer
        elif ack.offset < sending.total_bytes:
            sending.sent_offset = ack.offset
            sending.sent_at = sending.offered_at = sending.heard_at
            size = min(self._core.config.snapshot_chunk_bytes, sending.total_bytes - ack.offset)
            # All followers share the rate limit, so later requests wait for this one.
            wait_s = self._budget.spend(size, self._clock.monotonic())
            if wait_s > 0:
                sending.waits = True
                return self._send_later(wait_s, peer_id, sending, ack.offset, size)
            await self._send_piece(peer_id, sending, ack.offset, size)
        return None

    async def _send_later(self, wait_s: float, peer_id: int, sending: _Sending, offset: int, size: int) -> None:
        try:
            await self._clock.sleep(wait_s)
            sending.sent_at = self._clock.monotonic()
            await self._send_piece(peer_id, sending, offset, size)
        finally:
            sending.waits = False

    async def _send_piece(self, peer_id: int, sending: _Sending, offset: int, size: int) -> None:
        """Send a chunk, unless the transfer has ended meanwhile."""
        if self._sending.get(peer_id) is not sending:
            return
        data = await self._io(lambda: self._store.read(sending.ref, offset, size))
        if self._sending.get(peer_id) is sending:
            self._send_chunk(peer_id, sending, offset, data)

    # -- installing --------------------------------------------------------------------------------------------

    async def _on_chunk(self, peer_id: int, term: int, chunk: SnapshotChunk) -> None:
        engine = self._core.engine
        ref = SnapshotRef(chunk.index, chunk.snapshot_term)
        if engine.is_leader or engine.leader not in (None, peer_id):
            return
        if self._holds(ref):
            self._answer(peer_id, term, ref, offset=0, installed=True)
            return
        source = SnapshotSource(ref, chunk.total_bytes, chunk.file_sha256)
        receiving = self._receiving
        if receiving is None or receiving.source != source:
            if receiving is not None:
                await self._io(receiving.abort)
            receiving = self._receiving = await self._io(lambda: self._store.receive(source))
            if receiving.offset > 0:
                _log.info("snapshot transfer resumed index=%d from_byte=%d", ref.index, receiving.offset)
        if chunk.data:
            await self._io(lambda: receiving.append(chunk.offset, chunk.data))
        if not receiving.complete:
            self._answer(peer_id, term, ref, offset=receiving.offset, installed=False)
            return
        self._receiving = None
        try:
            info = await self._io(receiving.commit)
        except CorruptStateError as error:
            _log.error("received snapshot is damaged index=%d error=%r", ref.index, str(error))
            self._answer(peer_id, term, ref, offset=0, installed=False)
            return
        await self._install(ref, membership_of(info.header))
        self._answer(peer_id, term, ref, offset=0, installed=True)
        await self._prune()

    def _holds(self, ref: SnapshotRef) -> bool:
        """Whether this replica already holds everything in the snapshot, either applied or in its log."""
        engine = self._core.engine
        if engine.commit_index >= ref.index:
            return True
        if engine.term_at(ref.index) == ref.term:
            # If the last entry is the same, the whole log up to it is the same (Raft's log matching), and a snapshot
            # holds only committed entries.
            engine.commit_to(ref.index)
            return True
        return False

    async def _install(self, ref: SnapshotRef, membership: Membership) -> None:
        restoring = self._state_machine.begin_restore()
        chunks = self._store.chunks(ref)
        while (chunk := await self._io(partial(next, chunks, None))) is not None:
            restoring.feed(chunk)
        failpoints.hit("snapshot.install.before")
        # The code from here on does not yield to the event loop, so state, log and engine change together.
        if self._holds(ref):
            return  # the log overtook the snapshot while the snapshot's state was being built
        restoring.commit()
        failpoints.hit("snapshot.install.state.after")
        if self._state_machine.applied_index != ref.index:
            raise CorruptStateError(
                f"snapshot {ref.index} restored a state of index {self._state_machine.applied_index}"
            )
        self._journal.install(ref.index, ref.term)
        self._core.installed(ref.index, ref.term, membership)
        failpoints.hit("snapshot.install.log.after")
        self._newest = ref
        metrics.SNAPSHOTS_INSTALLED.inc()
        _log.info("snapshot installed index=%d term=%d", ref.index, ref.term)

    def _answer(self, peer_id: int, term: int, ref: SnapshotRef, *, offset: int, installed: bool) -> None:
        ack = SnapshotAck(index=ref.index, snapshot_term=ref.term, offset=offset, installed=installed)
        if self._core.engine.term == term:
            self._core.send(peer_id, RaftMessage(term=term, snapshot_ack=ack))


def _refuse(asked: Sequence[asyncio.Future[SnapshotCut]], error: Exception) -> None:
    for wish in asked:
        if not wish.done():
            wish.set_exception(error)
