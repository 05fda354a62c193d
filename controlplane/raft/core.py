"""One replica's Raft state, writes and reads, as a pure step function: queue inputs, call :meth:`Core.step`, get a
:class:`Ready`.

This module does no I/O, never waits, and reads only the clock that it is given. The running replica
(``ready_loop``) and the simulator (``tests/sim``) both use this sequence::

    receive / link_up / propose / read ...   any number of inputs, kept in order
    step()                                   handles messages, then proposals, then elections and commits, then reads
    journal flush                            by the caller: ONE sync for everything that the step wrote
    apply()                                  applies committed entries; writes and reads get their outcomes
    Ready                                    only now its messages are sent and its answers are given

Rules that may surprise:

* The messages and answers of a ``Ready`` must wait until everything that the step wrote is on disk, and so must the
  next step. There are two exceptions, which do not depend on this disk: see ``Ready.messages_before_sync`` and
  ``Ready.answers_before_sync``.
* A write ends as ``Applied`` when *this* replica applies an entry that holds the write's request id, no matter which
  replica appended the entry. It ends as ``NeverSent`` only if this object never sent a copy of the write, and as
  ``UnknownOutcome`` otherwise. Sending a write again is always safe: the store remembers request ids.
* Five *shortcuts* need no step: for heartbeats, for most reads, for writes that wait, and for commits during a slow
  sync. The table above :meth:`Core.receive_without_step` says what each may do.
* A write that ``waits`` stays in the leader's queue until another write or a heartbeat is due. Like any write, it is
  answered only after it is committed.
* A read must not trust the engine's claim to be leader: another leader may have been elected meanwhile. See ``reads``.
* An exception from :meth:`Core.step` or :meth:`Core.apply` ends the replica: the state in memory may be the result of
  half a step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from controlplane.base import failpoints
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, CorruptStateError, StatusError
from controlplane.base.formats.encoding import HASHED_WHOLE_FORMAT, KUBERNETES_PLACES_FORMAT
from controlplane.base.limits import INBOX_BYTES_MAX, INBOX_MESSAGES_MAX
from controlplane.base.rand import Rand
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch
from controlplane.raft.config import RaftConfig
from controlplane.raft.engine import Engine, LeaderTransfer, TransferDone
from controlplane.raft.member_changes import check_change
from controlplane.raft.membership import Membership, Memberships
from controlplane.raft.proposals import Done, Proposals, Route, decode_batch
from controlplane.raft.reads import ReadDone, Reads
from controlplane.raft.replication import CommitNotices
from controlplane.raft.storage import RaftJournal
from controlplane.raft.types import Applied, Member, MemberChange, Outcome, PromoteMember, StateMachine, UnknownOutcome
from controlplane.transport.peer_connection import PROTOCOL_REVISION

#: Most messages handled in one step, so that a flood of messages cannot delay heartbeats.
_MESSAGES_PER_STEP = 1_024
_NEVER_S = float("inf")
#: The longest wait of a write for other writes, and the number of waiting writes that ends the wait.
_WAIT_S: Final = 0.05
_WAITING_MAX: Final = 64
#: This number of ordinary writes ends the pause between two entries.
_SPACED_MAX: Final = 16
#: An entry counts as large once no entry was finished for this time. A replica that is only behind finishes many.
_LARGE_ENTRY_S: Final = 0.25
#: Formats of log entries, by the first Hello.revision whose peers can read them.
_FORMATS = {2: HASHED_WHOLE_FORMAT, 3: KUBERNETES_PLACES_FORMAT}
_TIMED_OUT = StatusError(Code.UNAVAILABLE, "etcdserver: request timed out")

_CONSENSUS = frozenset(
    {
        "append_entries",
        "next_index",
        "request_vote",
        "vote",
        "timeout_now",
        "leader_alive",
        "pre_vote",
        "pre_vote_reply",
    }
)
_READ_MESSAGES = frozenset({"probe", "probe_ack", "read_index", "read_index_reply"})
_SNAPSHOT = frozenset({"snapshot_chunk", "snapshot_ack"})

#: Messages that only a leader sends. They do not claim that this replica's disk holds anything.
_OF_LEADER = frozenset({"append_entries", "leader_alive", "probe", "timeout_now"})
#: Neither do a follower's requests for its clients.
_FOR_CLIENTS = frozenset({"forward", "read_index"})


class Ready:
    """The results of one step: messages to send and answers to give. :meth:`Core.apply` adds the fields that depend on
    applied entries: ``outcomes``, ``reads``, ``transfers``, ``applied``, and the start of leadership.

    Attributes:
        messages: (peer id, message) pairs, in order. Send them only after the sync.
        messages_before_sync: messages that state nothing about this disk. They may be sent before the sync.
        answers_before_sync: whether ``outcomes`` and ``reads`` may be given before the sync, because they do not depend
            on anything that this step wrote.
        outcomes: writes that have ended, each with its outcome.
        reads: reads that have ended, each with the applied index that serves it, or with an error.
        transfers: leadership transfers that have ended, each with None for success, or with an error.
        leadership: (term, True) when this replica may act as leader of the term, (term, False) when it has stopped
            leading.
        snapshot_messages: snapshot transfer messages of peers, to be handled by the replica's snapshot code.
        applied: number of log entries applied in this step.
        batched: number of writes appended to the log in this step.
    """

    def __init__(self) -> None:
        # This is no dataclass, because the constructor of a dataclass is not compiled.
        self.messages: list[tuple[int, raft_pb2.RaftMessage]] = []
        self.messages_before_sync: list[tuple[int, raft_pb2.RaftMessage]] = []
        self.answers_before_sync = False
        self.outcomes: list[tuple[Done, Outcome]] = []
        self.reads: list[tuple[ReadDone, int | StatusError]] = []
        self.leadership: list[tuple[int, bool]] = []
        self.transfers: list[tuple[TransferDone, StatusError | None]] = []
        self.snapshot_messages: list[tuple[int, raft_pb2.RaftMessage]] = []
        self.applied = 0
        self.batched = 0

    def withheld(self, reason: str) -> Ready:
        """Return the answers to give when the step could not be made durable: applied writes become unknown, and reads
        and transfers fail."""
        ready, stopped = Ready(), "etcdserver: server stopped"
        ready.outcomes = [
            (done, UnknownOutcome(reason) if isinstance(outcome, Applied) else outcome)
            for done, outcome in self.outcomes
        ]
        ready.reads = [(done, StatusError(Code.UNAVAILABLE, stopped)) for done, _ in self.reads]
        ready.transfers = [(done, StatusError(Code.UNAVAILABLE, stopped)) for done, _ in self.transfers]
        return ready


class Core:
    """Raft state, writes and reads of one replica.

    Args:
        config: validated settings.
        me: this replica.
        members: the founding members, or the members that a new replica has read from the running cluster.
        journal: the recovered log. Memberships in the log take precedence over ``members``.
        state_machine: the state machine, restored from its newest snapshot, or empty.
        clock, rand: the only sources of time and randomness.
        membership: the membership stored in the snapshot. It takes precedence over ``members``.
        restoring_to: index of the snapshot that the state machine is still loading, in parallel with the steps. Until
            :meth:`restored` is called, this replica votes, and stores and acknowledges log entries, but applies none.
    """

    def __init__(
        self,
        *,
        config: RaftConfig,
        me: Member,
        members: Sequence[Member],
        journal: RaftJournal,
        state_machine: StateMachine,
        clock: Clock,
        rand: Rand,
        membership: Membership | None = None,
        restoring_to: int | None = None,
    ) -> None:
        config.validate()
        self.config = config
        self.me = me
        self._clock = clock
        self._state_machine = state_machine
        self._inbox: deque[tuple[int, raft_pb2.RaftMessage, int]] = deque()
        self._inbox_bytes = 0
        #: Number of messages from peers that were dropped because too many waited.
        self.dropped = 0
        self._proposals = Proposals()
        #: Monotonic time until which the writes that are neither forwarded nor appended may wait. 0: they may not.
        self.waits_until = 0.0
        #: Monotonic time until which all writes wait for this leader's next entry: see ``spacing``.
        self.spaced_until = 0.0
        #: Whether the last sync was slow. The caller sets this.
        self.has_slow_disk = False
        #: Monotonic time at which an entry was last applied.
        self.applied_s = -_NEVER_S
        self._notices = CommitNotices()
        self._reads = Reads(config, [], int.from_bytes(rand.token(6), "big"))
        self._linked: set[int] = set()
        #: Protocol revision of each peer when its link last came up.
        self._revisions: dict[int, int] = {}
        #: Format of the log entries that this replica makes: the newest that all other members can read.
        self._batch_format = 1
        self._link_generation: dict[int, int] = {}
        self._leading_term: int | None = None
        self._announced_term: int | None = None
        self._applied = 0
        #: Last log index at the end of the previous step. That entry is durable when the next step begins.
        self._durable_index = 0
        #: The last step has been applied, and its answers do not depend on its sync.
        self._reads_need_no_step = False
        self._outbox: list[tuple[int, raft_pb2.RaftMessage]] = []
        self._moved: list[tuple[TransferDone, StatusError | None]] = []
        #: Bytes of log entries applied since the last snapshot was cut. The code that cuts snapshots resets it.
        self.bytes_since_snapshot = 0
        self._ready = False
        applied_index = state_machine.applied_index if restoring_to is None else restoring_to
        #: The state machine is still loading its snapshot, so no entry may be applied.
        self._restoring = restoring_to is not None
        self._transfer: LeaderTransfer | None = None
        self._stepping_aside = False
        #: Index of the committed log entry that removed this replica from the cluster.
        self.removed_at: int | None = None
        self._members_version = -1
        #: Learners that were added as voters. They are promoted once they have caught up.
        self._joining: frozenset[int] = frozenset()
        self.engine = Engine(
            config=config,
            member_id=me.id,
            peer_ids=(),
            journal=journal,
            clock=clock,
            rand=rand,
            apply=self._apply,
            applied_index=applied_index,
            memberships=Memberships(membership or Membership(tuple(members)), applied_index),
            on_config=self._on_config,
        )
        #: Entries that are known to be committed at the start are applied before this replica stands for election. A
        #: leader that still replays its log could not serve any request.
        self._recovers_to = self.engine.commit_index
        self.recovering = self._restoring or self.engine.applied_index < self._recovers_to
        if self.recovering:
            self.engine.hold_back()
        self._follow_members()
        if membership is not None:
            self._on_config(applied_index, membership)
        # A replica is ready once one linearizable read has passed: this shows that it has caught up with a working
        # cluster.
        self._reads.add(_NEVER_S, self._became_ready)

    # -- inputs ------------------------------------------------------------------------------------------------

    def receive(self, peer_id: int, message: raft_pb2.RaftMessage, size_bytes: int | None = None) -> None:
        """Queue a validated message from a peer's current link. If too many messages wait, drop it, as a lossy link
        would. Peers go on sending while a disk stalls, and they send every dropped message again."""
        # ByteSize() serializes the message, so call it only if needed.
        size = message.ByteSize() if size_bytes is None else size_bytes
        if len(self._inbox) >= INBOX_MESSAGES_MAX or (self._inbox and self._inbox_bytes + size > INBOX_BYTES_MAX):
            self.dropped += 1
            return
        self._inbox_bytes += size
        self._inbox.append((peer_id, message, size))

    def link_up(self, peer_id: int, *, revision: int = PROTOCOL_REVISION) -> None:
        """Record that the link to the peer is up, so that messages sent from now on may arrive. ``revision`` is the
        peer's Hello.revision."""
        self._revisions[peer_id] = revision
        self._linked.add(peer_id)
        self._link_generation[peer_id] = self._link_generation.get(peer_id, 0) + 1
        self._choose_format()
        self.engine.connected(peer_id)

    def link_down(self, peer_id: int) -> None:
        """Record that the link to the peer is down. All messages in flight are lost."""
        self._linked.discard(peer_id)
        self._link_generation[peer_id] = self._link_generation.get(peer_id, 0) + 1
        self.engine.disconnected(peer_id)

    def peer_died(self, peer_id: int) -> None:
        """Record that the peer's process seems to have exited, because its address refuses connections. This is a hint
        and may be wrong."""
        self.engine.peer_died(peer_id)

    def propose(
        self,
        payload: bytes,
        *,
        request_id: bytes,
        deadline: float,
        done: Done,
        first_attempt_index: int = 0,
        waits: bool = False,
    ) -> None:
        """Replicate a write. ``done`` is called with the outcome, no later than ``deadline`` (monotonic seconds)."""
        self._note_writes(1, waits=waits)
        self._proposals.add(payload, request_id, deadline, first_attempt_index or self.engine.applied_index, done)

    def read(self, *, deadline: float, done: ReadDone, waits_for_large_entry: bool = True) -> None:
        """Call ``done`` once everything committed before this call is applied here."""
        self._reads.add(deadline, done, waits_for_large_entry=waits_for_large_entry)

    def send(self, peer_id: int, message: raft_pb2.RaftMessage) -> None:
        """Send a message with the next step, after everything recorded until now is durable."""
        self._outbox.append((peer_id, message))

    def synced_slowly(self, seconds: float) -> None:
        """Record that the sync of the last step has taken long, so that this time counts against no peer."""
        self.engine.synced_slowly(seconds)
        if self._transfer is not None:
            self._transfer.excuse(seconds)

    def restored(self) -> None:
        """Record that the state machine has loaded its snapshot. The entries after the snapshot can now be applied."""
        self._restoring = False

    def installed(self, index: int, term: int, membership: Membership | None = None) -> None:
        """Continue after a snapshot from the leader, which the state machine and the journal now hold."""
        self.engine.installed(index, term, membership)
        if membership is not None:
            self._on_config(index, membership)
        self.bytes_since_snapshot = 0
        # The snapshot may contain writes that are held here, and their entries will never be applied here. Forward
        # these writes again to learn their outcomes.
        self._proposals.send_again()

    def transfer(self, target_id: int | None, *, deadline: float, done: TransferDone) -> None:
        """Hand leadership to a peer, or to the best prepared peer if ``target_id`` is None. ``done`` is called with the
        result.

        A new request replaces the transfer that is under way.

        Raises:
            StatusError: this replica is not the leader, or the target cannot lead.
        """
        engine = self.engine
        if not engine.is_leader:
            raise StatusError(Code.FAILED_PRECONDITION, "etcdserver: not leader")
        if target_id == self.me.id:
            self._moved.append((done, None))
            return
        if target_id is not None and target_id not in engine.voters:
            raise StatusError(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
        self._end_transfer(_TIMED_OUT)
        self._transfer = LeaderTransfer(self.config, engine.term, target_id, deadline, done)

    def change_members(self, change: MemberChange, *, attempt_id: bytes) -> int | None:
        """Append one membership change to the log. The change takes effect at once. Only the leader may call this.

        Returns:
            The index of the change's log entry. If the active membership already contains this attempt, the index of
            the active membership's entry. None while another change or a leadership transfer is under way.

        Raises:
            StatusError: the change does not fit the present members, or would endanger the quorum. Codes and texts are
                etcd's.
        """
        memberships = self.engine.memberships
        if attempt_id in memberships.active.attempts:
            return memberships.active_index
        return self._change_members(change, attempt_id)

    def _change_members(self, change: MemberChange, attempt_id: bytes) -> int | None:
        engine = self.engine
        memberships = engine.memberships
        if not engine.may_change_members or self._transfer is not None or self._stepping_aside:
            return None
        index = engine.last_index + 1
        after = memberships.active.changed(change, attempt_id=attempt_id, index=index)
        check_change(change, memberships.active, after, me=self.me.id, engine=engine, config=self.config)
        engine.append_config(after)
        self._follow_members()
        return index

    def step_aside(self) -> None:
        """Prepare to stop: hand leadership over, and append no more writes to the log."""
        self._stepping_aside = True

    def abandon(self, reason: str) -> Ready:
        """Give every waiting caller an outcome, because the replica stops now."""
        self._reads_need_no_step = False
        self.engine.applying.abandon()
        self._proposals.abandon(reason)
        self._reads.abandon()
        self._end_transfer(StatusError(Code.UNAVAILABLE, "etcdserver: server stopped"))
        ready = Ready()
        ready.outcomes, ready.reads = self._proposals.take_outcomes(), self._reads.take_results()
        ready.transfers = self._moved
        return ready

    # -- the step ----------------------------------------------------------------------------------------------

    def step(self) -> Ready:
        """Handle the queued inputs, and decide what to write and what to send. Call :meth:`apply` before the next
        step."""
        ready, self._reads_need_no_step = Ready(), False
        ready.messages, self._outbox = self._outbox, []
        engine, now = self.engine, self._clock.monotonic()
        before = (engine.role, engine.term)
        if self._inbox:
            self._handle_messages(ready, now)
        self._follow_members()
        if self._joining and engine.is_leader:
            self._promote_joining()
        self._pump_proposals(now, ready)
        engine.tick()
        self._follow_leadership(ready)
        ready.messages += engine.take_messages()
        self._follow_members()
        if engine.is_leader:
            ready.messages = self._notices.filter(ready.messages, engine.voters, now)
        self._step_reads(ready, now)
        self._split_by_sync(ready, undisturbed=(engine.role, engine.term) == before)
        return ready

    def apply(self, ready: Ready) -> None:
        """Apply committed entries, and complete the step's ``Ready``. This writes nothing to the journal."""
        engine, now = self.engine, self._clock.monotonic()
        self._applied = 0
        if not self._restoring:
            if engine.applied_index < engine.commit_index:
                engine.apply()
            if self.recovering and engine.applied_index >= self._recovers_to:
                self.recovering = False
                engine.release()
        if self._announced_term is None and engine.is_leader:
            self._announce(ready)
        self._end_reads(ready, now)
        self._proposals.expire(now)
        ready.outcomes = self._proposals.take_outcomes()
        ready.transfers, self._moved = self._moved, []
        ready.applied = self._applied
        if self._applied:
            self.applied_s = self._clock.monotonic()
        self._reads_need_no_step = ready.answers_before_sync

    @property
    def has_work(self) -> bool:
        """Whether another step would make progress at once."""
        engine = self.engine
        return (
            bool(self._inbox)
            or bool(self._outbox)
            or (engine.applied_index < engine.commit_index and not self._restoring)
            or (engine.is_leader and not engine.voters and engine.commit_index < engine.last_index)
            or (engine.is_leader and bool(self._proposals.queue) and not self.waits_until and self._may_append())
        )

    def next_wake(self) -> float:
        """Monotonic time at which the next step is due, even if no input arrives."""
        due = min(self.engine.next_wake(), self._reads.next_wake())
        if (deadline := self._proposals.next_deadline()) is not None:
            due = min(due, deadline)
        resend = self._proposals.next_resend(self.engine.timeouts.factor * self.config.resend_ms / 1000)
        if resend is not None and self._route() is not None:
            due = min(due, resend)
        if self.waits_until:
            due = min(due, self.waits_until)
        if (notice := self._notices.due) is not None:
            due = min(due, notice)
        if self._transfer is not None:
            due = min(due, self._transfer.deadline)
        return due

    # -- shortcuts ---------------------------------------------------------------------------------------------
    #
    # A step waits for the sync of the step before it. These five methods act without a step, and so without that wait.
    # None of them changes the term or the vote, and none acknowledges an entry that this disk may lack. If its
    # condition does not hold, each returns None, and a step does the work. Only ``commit_during_sync`` is always
    # followed by a step. ``ReadyLoop`` knows the state of the disk, so it checks the two conditions with a *.
    #
    # method                 | condition                      | may change              | may send or answer
    # -----------------------+--------------------------------+-------------------------+-----------------------------
    # receive_without_step   | the whole journal is durable*, | timers, a follower's    | the answer to a heartbeat,
    #                        | no message waits, no handover  | progress, the queue of  | which acknowledges the log
    #                        | or promotion is under way      | writes                  |
    # commit_during_sync     | a sync is under way and the    | the commit index and    | a leader's commit index; the
    #                        | previous one was slow*; the    | the state; a follower's | writes and reads of entries
    #                        | step is safe                   | log in memory           | that a majority has synced
    # advance_waiting_writes | the writes may wait, or this   | which writes were sent  | forwarded writes
    #                        | follower's disk is slow        |                         |
    # advance_reads          | the step is safe, and there    | the waiting reads       | probes, read indexes and
    #                        | are other voters               |                         | their requests, a leader's
    # receive_read_message   | the same, and the message has  | the waiting reads       | commit index, and the
    #                        | the present term               |                         | results of reads
    #
    # "The step is safe" means that the last step was applied, and had ``Ready.answers_before_sync``.
    # tests/unit/raft/transcripts/ shows each shortcut at work.

    def receive_without_step(self, peer_id: int, message: raft_pb2.RaftMessage) -> list[raft_pb2.RaftMessage] | None:
        """Handle a message at once if it changes only timers and a follower's progress: a heartbeat without news, or an
        acknowledgement of committed entries. Writes that wait are only queued, too. An idle cluster sends nothing else.
        Call this only between two steps, while the whole journal is durable.

        Returns:
            The answers, which may be sent to the peer at once. None if the message needs :meth:`receive` and a step.
        """
        if self._inbox or self._transfer is not None or self._stepping_aside or self._joining:
            return None
        kind = message.WhichOneof("body")
        if kind == "next_index":
            return [] if self.engine.note_acknowledgement(peer_id, message.term, message.next_index) else None
        if kind == "append_entries":
            answer = self.engine.answer_heartbeat(peer_id, message.term, message.append_entries)
            return None if answer is None else [answer]
        if kind == "forward" and (message.forward.patient or self.spaced_until) and self.engine.is_leader:
            self._accept(peer_id, message.forward, self._clock.monotonic())
            return [] if self.waits_until else None  # the step drops the writes as duplicates, and appends the queue
        return None

    def commit_during_sync(self, peer_id: int, message: raft_pb2.RaftMessage) -> Ready | None:
        """Commit entries that a majority has synced without this replica, so that its clients do not wait for its disk.
        Call this after :meth:`receive`. The next step handles the message again, and only that step acknowledges it.

        Returns:
            A ``Ready`` for :meth:`apply`, whose messages and answers may be sent at once. None if there is no news.
        """
        engine, kind, ready = self.engine, message.WhichOneof("body"), Ready()
        # A dropped message is ignored, so the limits of the inbox also apply to the entries that wait for this disk.
        if not self._reads_need_no_step or not self._inbox or self._inbox[-1][1] is not message:
            return None
        if kind == "next_index" and self._announced_term is not None:
            if not engine.commit_acknowledged(peer_id, message.term, message.next_index):
                return None
            engine.announce_commit()
            ready.messages = engine.take_messages()
        elif kind == "append_entries" and engine.only_extends_log(peer_id, message.term, message.append_entries):
            engine.receive(peer_id, message)
            engine.take_messages()  # drop the acknowledgement
        else:
            return None
        ready.answers_before_sync = True
        return ready

    def advance_waiting_writes(self) -> list[tuple[int, raft_pb2.RaftMessage]] | None:
        """Forward writes that wait, or leave them for a later step of this leader. A follower whose disk is slow
        forwards all writes here, because its next step waits for a sync.

        Returns:
            The messages, which state nothing about this disk and may be sent at once. None if the writes need a step.
        """
        is_slow_follower = self.has_slow_disk and not self.engine.is_leader
        if not (self.waits_until or is_slow_follower) or self._proposals.has_outcomes:
            return None
        return [] if self.engine.is_leader else self._forward(self._clock.monotonic())

    def advance_reads(self) -> Ready | None:
        """Advance the reads without a step. A read writes nothing, so it need not wait for the sync that is under way.

        Returns:
            The ``messages`` and ``reads``, which may be sent and answered at once. None if the reads need a step.
        """
        return self._advance_reads(Ready()) if self._reads_need_no_step and self.engine.voters else None

    def receive_read_message(self, peer_id: int, message: raft_pb2.RaftMessage) -> Ready | None:
        """Handle a message of the read protocol as in :meth:`advance_reads`. Returns None for any other message, and
        for one that needs :meth:`receive` and a step."""
        kind, engine = message.WhichOneof("body"), self.engine
        # A message of another term must not overtake the queued messages that begin this term.
        if (
            kind not in _READ_MESSAGES
            or not self._reads_need_no_step
            or not engine.voters
            or message.term != engine.term
        ):
            return None
        ready = Ready()
        self._handle_read_message(ready, peer_id, message)
        return self._advance_reads(ready)

    def _advance_reads(self, ready: Ready) -> Ready:
        engine, now = self.engine, self._clock.monotonic()
        if engine.is_leader:
            ready.messages += self._notices.filter([], engine.voters, now)
        self._step_reads(ready, now)
        self._end_reads(ready, now)
        return ready

    # -- state -------------------------------------------------------------------------------------------------

    @property
    def members(self) -> tuple[Member, ...]:
        """The members in force. Their membership entry may not be committed yet."""
        return self.engine.memberships.active.members

    @property
    def ready(self) -> bool:
        """Whether the first linearizable read has passed."""
        return self._ready

    @property
    def stepped_index(self) -> int:
        """The last index that the latest step wrote. A slow follower may have applied later entries."""
        return self._durable_index

    @property
    def pending(self) -> int:
        """Number of writes held here that have no outcome yet."""
        return len(self._proposals)

    # -- internals ---------------------------------------------------------------------------------------------

    def _split_by_sync(self, ready: Ready, *, undisturbed: bool) -> None:
        """Separate the messages and answers that must wait for the sync from those that need not. ``undisturbed`` means
        that the step changed neither role nor term.

        An acknowledgement or a vote states that this disk holds something, so it must wait for the sync. A leader's
        AppendEntries message states nothing about the leader's disk (Ongaro's dissertation, 10.2.1). A follower
        acknowledges only entries on its own disk, and the leader counts its own copy only in the next step, when its
        disk holds the entries. So the leader and its followers write to disk at the same time.
        """
        engine = self.engine
        durable_index, self._durable_index = self._durable_index, engine.last_index
        # An entry on the disks of a majority is committed, even if this disk fails. But a leader that is the only voter
        # is the majority, and commits entries that its disk may not hold yet. In that case, answers must also wait for
        # the sync.
        ready.answers_before_sync = undisturbed and (not engine.is_leader or engine.commit_index <= durable_index)
        if ready.answers_before_sync and (engine.is_leader or self.has_slow_disk):
            early_kinds = _OF_LEADER if engine.is_leader else _FOR_CLIENTS
            messages, ready.messages = ready.messages, []
            for message in messages:
                early = message[1].WhichOneof("body") in early_kinds
                (ready.messages_before_sync if early else ready.messages).append(message)

    def _handle_messages(self, ready: Ready, now: float) -> None:
        engine = self.engine
        for _ in range(min(len(self._inbox), _MESSAGES_PER_STEP)):
            peer_id, message, size = self._inbox.popleft()
            self._inbox_bytes -= size
            kind = message.WhichOneof("body")
            if kind in _CONSENSUS:
                engine.receive(peer_id, message)
            elif kind == "forward":
                if engine.is_leader:
                    self._accept(peer_id, message.forward, now)
            elif kind in _READ_MESSAGES:
                self._handle_read_message(ready, peer_id, message)
            elif kind in _SNAPSHOT:
                ready.snapshot_messages.append((peer_id, message))
        ready.messages += engine.take_messages()

    def _accept(self, peer_id: int, forward: raft_pb2.Forward, now: float) -> None:
        self._note_leading()
        self._notices.expect_waiting(peer_id, now)
        self._note_writes(len(forward.proposals), waits=forward.patient)
        self._proposals.accept(forward.proposals)

    def _note_writes(self, count: int, *, waits: bool) -> None:
        """Update :attr:`waits_until` before writes are added. A patient write never delays an earlier one."""
        backlog = self._proposals.backlog + count
        if not waits:
            is_spaced = self.spaced_until > 0 and backlog < _SPACED_MAX and self._clock.monotonic() < self.spaced_until
            self.waits_until = self.spaced_until if is_spaced else 0.0
        elif backlog >= _WAITING_MAX:
            self.waits_until = 0.0
        elif backlog == count:
            self.waits_until = self._clock.monotonic() + _WAIT_S

    def _handle_read_message(self, ready: Ready, peer_id: int, message: raft_pb2.RaftMessage) -> None:
        engine, kind = self.engine, message.WhichOneof("body")
        if kind == "probe":
            if message.term == engine.term and not engine.is_leader:
                ack = raft_pb2.RaftMessage(term=engine.term, probe_ack=raft_pb2.ProbeAck(seq=message.probe.seq))
                ready.messages.append((peer_id, ack))
        elif kind == "probe_ack":
            self._reads.on_probe_ack(peer_id, message.term, message.probe_ack)
        elif kind == "read_index_reply":
            self._reads.on_reply(message.read_index_reply)
        elif engine.is_leader:
            self._notices.expect_waiting(peer_id, self._clock.monotonic())
            self._reads.on_request(peer_id, message.term, message.read_index)

    def _step_reads(self, ready: Ready, now: float) -> None:
        ready.messages += self._reads.step(self.engine, None if self.engine.is_leader else self._route(), now)

    def _end_reads(self, ready: Ready, now: float) -> None:
        if self.engine.applying.is_paused and now - self.applied_s > _LARGE_ENTRY_S:
            self._reads.pass_large_entry(self.engine)
        ready.reads = self._reads.applied(0 if self._restoring else self.engine.applied_index, now, self.engine)

    def _promote_joining(self) -> None:
        """Promote members that were added as voters, once they have caught up. A promotion is an ordinary membership
        change and is checked like one."""
        engine, within_s = self.engine, self.config.election_min_ms / 1000
        for member_id in sorted(self._joining):
            member = engine.memberships.active.get(member_id)
            if member is None or not member.name or not engine.heard_within(member_id, within_s):
                continue  # the member does not answer, or has not published its name, which ends its first start
            try:
                self._change_members(PromoteMember(member_id), b"promoted " + member_id.to_bytes(8, "big"))
            except StatusError:
                continue  # the member is not in sync yet, or a voter does not answer: the next step tries again

    def _note_leading(self) -> None:
        """Tell ``Proposals`` whether this replica leads, after each change of leadership."""
        engine = self.engine
        if self._leading_term == engine.leading_term:
            return
        self._leading_term = engine.leading_term
        self._notices.clear()
        self.waits_until = self.spaced_until = 0.0
        if engine.is_leader:
            tail = engine.entries(engine.commit_index + 1, engine.last_index + 1)
            self._proposals.lead(command[1:] for command, _, _ in tail if command[:1] == b"\x00")
        else:
            self._proposals.follow()

    def _pump_proposals(self, now: float, ready: Ready) -> None:
        engine, proposals = self.engine, self._proposals
        self._note_leading()
        if engine.is_leader:
            proposals.accept_own()
            if self._transfer is not None or self._stepping_aside:
                self._pump_transfer(now)
            if now < self.waits_until and now < engine.next_append_at:
                return
            self.waits_until = 0.0
            if proposals.queue and self._may_append() and (batch := proposals.next_batch(self._batch_format)):
                data, ready.batched = batch
                engine.append(data)
        else:
            ready.messages += self._forward(now)

    def _forward(self, now: float) -> list[tuple[int, raft_pb2.RaftMessage]]:
        """Return the messages that take this follower's writes to the leader."""
        messages: list[tuple[int, raft_pb2.RaftMessage]] = []
        waits, self.waits_until = bool(self.waits_until), 0.0
        if (route := self._route()) is not None:
            resend_s = self.engine.timeouts.factor * self.config.resend_ms / 1000
            for frame in self._proposals.forward(route, now, resend_s):
                message = raft_pb2.RaftMessage(term=self.engine.term)
                message.forward.proposals.extend(frame)
                message.forward.patient = waits
                messages.append((route[0], message))
        return messages

    def _pump_transfer(self, now: float) -> None:
        """Advance the leader's transfer that is under way, or start the transfer that :meth:`step_aside` needs."""
        if self._transfer is None and self._stepping_aside and self.engine.transfer_target() is not None:
            self._transfer = LeaderTransfer(self.config, self.engine.term, None, _NEVER_S, lambda error: None)
        if self._transfer is not None and self._transfer.pump(self.engine, now):
            self._end_transfer(_TIMED_OUT)

    def _follow_transfer(self) -> None:
        """End the transfer once another leader is known, or once the deadline has passed."""
        transfer = self._transfer
        if transfer is None or (self.engine.is_leader and self.engine.term == transfer.term):
            return
        leader = self.engine.leader
        if leader is not None and leader != self.me.id and transfer.wanted in (leader, None):
            self._end_transfer(None)
        elif leader is not None or self._clock.monotonic() >= transfer.deadline:
            self._end_transfer(_TIMED_OUT)

    def _end_transfer(self, error: StatusError | None) -> None:
        if self._transfer is not None:
            self._moved.append((self._transfer.done, error))
            self._transfer = None

    def _may_append(self) -> bool:
        engine = self.engine
        if self._stepping_aside or (self._transfer is not None and self._transfer.closing):
            return False
        # While this many entries are uncommitted, new writes wait for a later entry. This makes fewer and larger
        # entries, and fewer syncs.
        return engine.last_index - engine.commit_index < self.config.inflight_entries_max

    def _choose_format(self) -> None:
        """Choose the newest format of log entries that all other members are known to read. A member that cannot read
        an entry would stop. So a member that this replica has not been linked to yet counts as one that reads only the
        oldest format."""
        others = (member.id for member in self.members if member.id != self.me.id)
        understood = min((self._revisions.get(member_id, 0) for member_id in others), default=PROTOCOL_REVISION)
        self._batch_format = max((known for since, known in _FORMATS.items() if since <= understood), default=1)

    def _route(self) -> Route | None:
        """The route to the leader. None if this replica leads, or if the leader is unknown or not linked."""
        leader = self.engine.leader
        if leader is None or leader not in self._linked:
            return None
        return leader, self.engine.term, self._link_generation[leader]

    def _follow_leadership(self, ready: Ready) -> None:
        self._note_leading()
        if self._transfer is not None:
            self._follow_transfer()
        announced = self._announced_term
        if announced is not None and announced != self.engine.leading_term:
            ready.leadership.append((announced, False))
            self._announced_term = None

    def _announce(self, ready: Ready) -> None:
        """Announce leadership once an entry of the present term is applied. Then the state includes everything that
        earlier leaders have committed."""
        engine = self.engine
        if engine.term_at(engine.applied_index) == engine.term:
            self._announced_term = engine.term
            ready.leadership.append((engine.term, True))

    def _apply(self, index: int, term: int, data: bytes | None) -> None:
        batch = Batch() if data is None else decode_batch(data)
        proposals = list(batch.proposals)
        failpoints.hit("apply.before")
        replies = self._state_machine.apply(index, term, proposals, batch.format_version)
        failpoints.hit("apply.after")
        if len(replies) != len(proposals):
            raise CorruptStateError(f"entry {index}: {len(replies)} replies for {len(proposals)} writes")
        self._proposals.applied(proposals, replies, index)
        self.bytes_since_snapshot += len(data or b"")
        self._applied += 1

    def _on_config(self, index: int, membership: Membership) -> None:
        """Handle a committed membership. A membership without this replica does not mean that it was removed: the
        membership may be older than this replica. Only a recorded removal counts."""
        removal = membership.removal_of(self.me.id)
        if removal is not None:
            self.removed_at = removal.index

    def _follow_members(self) -> None:
        if self._members_version != self.engine.members_version:
            self._members_version = self.engine.members_version
            self._reads.set_voters(self.engine.voters)
            self._joining = self.engine.memberships.active.joining
            self._choose_format()

    def _became_ready(self, result: int | StatusError) -> None:
        self._ready = not isinstance(result, StatusError)
