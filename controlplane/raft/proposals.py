"""The writes that a replica holds until they have an outcome, and the leader's queue for its next log entry."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Sequence

from controlplane.base.errors import ConfigError
from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION, batch_of, record_of, request_id_of
from controlplane.base.limits import BATCH_BYTES_MAX, BATCH_PROPOSALS_MAX, PROPOSALS_PENDING_MAX
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Proposal
from controlplane.raft.types import Applied, NeverSent, Outcome, UnknownOutcome

#: Called with the outcome of a write.
Done = Callable[[Outcome], None]
#: (leader, term, generation of the link to the leader). When it changes, messages sent along the old route may be lost.
Route = tuple[int, int, int]

#: Most bytes that a log entry or message needs for a write in addition to its payload.
_ENVELOPE_BYTES = 256


def decode_batch(data: bytes) -> Batch:
    """Decode one log entry's writes and their format.

    Raises:
        ConfigError: a newer version wrote the entry, and this version does not know how to apply it.
    """
    batch = Batch.FromString(data)
    if batch.format_version > BATCH_FORMAT_VERSION:
        raise ConfigError(
            f"a log entry has format {batch.format_version}, this version applies up to {BATCH_FORMAT_VERSION}; "
            "start the newer version that the others run"
        )
    return batch


class _Pending:
    __slots__ = ("deadline", "done", "record", "sent")

    def __init__(self, record: bytes, deadline: float, done: list[Done], sent: bool) -> None:
        self.record = record
        self.deadline = deadline
        self.done = done
        self.sent = sent


class Proposals:
    """All writes of one replica that have no outcome yet, and the leader's queue.

    The replica that received a write holds it until it applies the write. It sends the write to the leader, and again
    after each change of leader. The leader drops a write that its queue or the uncommitted end of its log already
    holds. A duplicate that gets into the log is still applied only once, because the store remembers request ids.
    """

    def __init__(self, *, pending_max: int = PROPOSALS_PENDING_MAX) -> None:
        self._pending_max = pending_max
        self._pending: dict[bytes, _Pending] = {}
        self._deadlines: list[tuple[float, bytes]] = []
        self._unsent: deque[bytes] = deque()
        self._route: Route | None = None
        self._resent_at = 0.0
        #: The leader's writes that wait for a log entry, as (request id, record).
        self.queue: deque[tuple[bytes, bytes]] = deque()
        self._queued: set[bytes] = set()
        self._in_log: set[bytes] = set()
        self._outcomes: list[tuple[Done, Outcome]] = []

    # -- writes held by this replica ---------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def backlog(self) -> int:
        """Number of writes that are neither forwarded nor appended yet."""
        return len(self._unsent) + len(self.queue)

    @property
    def has_outcomes(self) -> bool:
        return bool(self._outcomes)

    def add(self, payload: bytes, request_id: bytes, deadline: float, first_attempt_index: int, done: Done) -> None:
        """Hold a write until it is applied here or ``deadline`` (monotonic seconds) passes. Then call ``done``."""
        if (held := self._pending.get(request_id)) is not None:
            held.done.append(done)
            held.deadline = max(held.deadline, deadline)
            heapq.heappush(self._deadlines, (held.deadline, request_id))
            return
        if len(self._pending) >= self._pending_max:
            self._outcomes.append((done, NeverSent("too many writes are waiting on this replica")))
            return
        if len(payload) + _ENVELOPE_BYTES > BATCH_BYTES_MAX:
            self._outcomes.append((done, NeverSent(f"write of {len(payload)} bytes exceeds the log entry limit")))
            return
        sent = request_id in self._queued or request_id in self._in_log
        self._pending[request_id] = _Pending(
            record_of(request_id, first_attempt_index, payload), deadline, [done], sent
        )
        heapq.heappush(self._deadlines, (deadline, request_id))
        self._unsent.append(request_id)

    def expire(self, now: float) -> None:
        """End all writes that are past their deadline. Drop the deadlines of answered writes, which would each cause a
        step."""
        while self._deadlines and (self._deadlines[0][0] <= now or self._deadlines[0][1] not in self._pending):
            _, request_id = heapq.heappop(self._deadlines)
            held = self._pending.get(request_id)
            if held is None or held.deadline > now:
                continue
            del self._pending[request_id]
            if not held.sent and request_id in self._queued:
                self._queued.discard(request_id)
                self.queue = deque(write for write in self.queue if write[0] != request_id)
            outcome: Outcome
            if held.sent:
                outcome = UnknownOutcome("no answer in time: the write may still be applied")
            else:
                outcome = NeverSent("no leader to send the write to in time")
            self._outcomes += [(done, outcome) for done in held.done]

    def applied(self, proposals: Sequence[Proposal], replies: Sequence[bytes], index: int) -> None:
        """Answer the callers whose writes are in an entry that was applied here."""
        for proposal, reply in zip(proposals, replies, strict=True):
            self._in_log.discard(proposal.request_id)
            held = self._pending.pop(proposal.request_id, None)
            if held is not None:
                self._outcomes += [(done, Applied(reply, index)) for done in held.done]

    def take_outcomes(self) -> list[tuple[Done, Outcome]]:
        """Return the outcomes that may be reported once the step is durable, and clear the list."""
        taken, self._outcomes = self._outcomes, []
        return taken

    def next_deadline(self) -> float | None:
        return self._deadlines[0][0] if self._deadlines else None

    def abandon(self, reason: str) -> None:
        """End all writes because the replica stops. Writes that were sent have an unknown outcome; the others were
        never sent."""
        for held in self._pending.values():
            outcome: Outcome = UnknownOutcome(reason) if held.sent else NeverSent(reason)
            self._outcomes += [(done, outcome) for done in held.done]
        self._pending.clear()
        self._deadlines.clear()

    # -- as follower -------------------------------------------------------------------------------------------

    def forward(self, route: Route, now: float, resend_s: float) -> list[list[bytes]]:
        """Return the records that a follower sends along ``route`` now, in frames within the batch limits."""
        if len(self._unsent) >= len(self._pending):
            self._resent_at = now  # no earlier write waits for its answer
        if route != self._route or now - self._resent_at >= resend_s:
            self._route = route
            self._resent_at = now
            self._unsent.clear()
            due: Iterable[bytes] = list(self._pending)
        else:
            due = self._unsent
        frames: list[list[bytes]] = []
        room_bytes = 0
        for request_id in due:
            held = self._pending.get(request_id)
            if held is None:
                continue
            held.sent = True
            size = len(held.record) + _ENVELOPE_BYTES
            if not frames or size > room_bytes or len(frames[-1]) >= BATCH_PROPOSALS_MAX:
                frames.append([])
                room_bytes = BATCH_BYTES_MAX
            frames[-1].append(held.record)
            room_bytes -= size
        self._unsent.clear()
        return frames

    def send_again(self) -> None:
        """Forward all held writes again. This replica may never apply the entries that contain them."""
        self._route = None

    def next_resend(self, resend_s: float) -> float | None:
        """Monotonic time at which :meth:`forward` sends unanswered writes again."""
        return self._resent_at + resend_s if self._pending else None

    # -- as leader ---------------------------------------------------------------------------------------------

    def lead(self, uncommitted: Iterable[bytes]) -> None:
        """Start leading. ``uncommitted`` holds the batches in this replica's log that are not committed yet."""
        self.follow()
        for data in uncommitted:
            self._in_log.update(p.request_id for p in decode_batch(data).proposals)
        for request_id, held in self._pending.items():
            self._enqueue(request_id, held.record)

    def follow(self) -> None:
        """Stop leading and clear the queue. The replicas that sent the queued writes send them again."""
        self.queue.clear()
        self._queued.clear()
        self._in_log.clear()
        self._route = None

    def accept(self, records: Iterable[bytes]) -> None:
        """Queue writes that a follower forwarded, unless the queue or the uncommitted log already holds them."""
        for record in records:
            request_id = request_id_of(record)
            if (held := self._pending.get(request_id)) is not None:
                held.sent = True
            self._enqueue(request_id, record)

    def accept_own(self) -> None:
        """Queue the writes that were proposed on this replica since the last step."""
        for request_id in self._unsent:
            if (held := self._pending.get(request_id)) is not None:
                self._enqueue(request_id, held.record)
        self._unsent.clear()

    def _enqueue(self, request_id: bytes, record: bytes) -> None:
        if request_id not in self._queued and request_id not in self._in_log:
            self._queued.add(request_id)
            self.queue.append((request_id, record))

    def next_batch(self, format_version: int = BATCH_FORMAT_VERSION) -> tuple[bytes, int] | None:
        """Build the next log entry in the given format.

        Returns:
            The entry's bytes, at most BATCH_BYTES_MAX, and the number of its writes, at most BATCH_PROPOSALS_MAX. None
            if no write waits.
        """
        if not self.queue:
            return None
        taken: list[bytes] = []
        room_bytes = BATCH_BYTES_MAX
        while self.queue and len(taken) < BATCH_PROPOSALS_MAX:
            request_id, record = self.queue[0]
            size = len(record) + _ENVELOPE_BYTES
            if size > room_bytes and taken:
                break
            room_bytes -= size
            self.queue.popleft()
            self._queued.discard(request_id)
            self._in_log.add(request_id)
            if (held := self._pending.get(request_id)) is not None:
                held.sent = True
            taken.append(record)
        return batch_of(taken, format_version), len(taken)
