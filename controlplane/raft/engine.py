"""One replica's consensus: pysyncobj's Raft object, with this project's elections, replication and memberships. No I/O.

Inputs are peers' messages (protobuf), time, and batches of writes to append. Outputs are messages to send, and
committed entries, which are passed one by one to a callback. Facts that may surprise:

* The library's messages are never sent. ``replication`` translates them into protobuf messages, and refuses messages
  that no correct peer sends.
* The log is truncated only on a conflict of terms. The library also deletes entries when a message arrives. The journal
  hides these entries until the message has been handled, so that no unverified entry is committed, and then restores
  them.
* Entries are applied after the tick, not in it. So the followers are told first which entries are committed, and apply
  them at the same time as this replica.
* A large entry is applied in slices, with steps between them. It counts as applied after its last slice.
* The log determines who votes. Each CONFIG entry holds a membership, which is in force as soon as the entry is
  appended. The library calls learners read-only nodes: they receive the log and do not count towards a majority.
* The library's own dumps are not used as snapshots. Other modules create and transfer snapshots: see ``behind`` and
  ``installed``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import CorruptStateError, StatusError
from controlplane.base.event_loop.cooperative import SlicedCall
from controlplane.base.rand import Rand
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft.config import RaftConfig
from controlplane.raft.elections import Elections, OtherMembers
from controlplane.raft.library import LibraryRaft, NoSerializer, Peer, field
from controlplane.raft.log import Entry
from controlplane.raft.membership import Membership, Memberships
from controlplane.raft.replication import Replication
from controlplane.raft.storage import RaftJournal
from controlplane.raft.types import Member

#: Applying pauses after this time for messages and heartbeats, between two entries or within a large one.
_APPLY_S = 0.01


class Engine(LibraryRaft):
    """One replica's consensus, without I/O. The caller passes in messages and time, and sends the messages that it
    takes out.

    Args:
        config: timers and sizes.
        member_id: this replica.
        peer_ids: the other members. Ignored if ``memberships`` is given.
        journal: the recovered log. The engine adds the initial entry to an empty log.
        clock, rand: the only sources of time and randomness.
        apply: called in order with (index, term, batch bytes) of each committed entry. The batch is ``None`` for a
            no-op.
        applied_index: index up to which the state machine is filled (its snapshot's index), or 0 if it is empty.
        memberships: the members at the start of the log. The engine adds the memberships from the log's entries.
        on_config: called before ``apply`` with (index, membership) of each committed CONFIG entry.
    """

    #: The other members that vote.
    voters: frozenset[int] = field("_peers.voters")
    #: Increases whenever the active members, the members to link to, or the removed members change.
    members_version: int = field("_peers.version")

    def __init__(
        self,
        *,
        config: RaftConfig,
        member_id: int,
        peer_ids: Iterable[int],
        journal: RaftJournal,
        clock: Clock,
        rand: Rand,
        apply: Callable[[int, int, bytes | None], None],
        applied_index: int,
        memberships: Memberships | None = None,
        on_config: Callable[[int, Membership], None] = lambda index, membership: None,
    ) -> None:
        self._config = config
        super().__init__(config, member_id, journal, clock, rand)
        self._SyncObj__serializer = NoSerializer(self._on_peer_behind)
        self.next_append_at = 0.0
        self._heartbeat_sent_at = 0.0
        #: If the log still ends at this index at this time, the cluster is idle.
        self._idle_index, self._idle_from = 0, 0.0
        self._apply_entry = apply
        self._on_config = on_config
        #: Applies the committed entries. While it is paused, the state machine holds a part of an entry.
        self.applying = SlicedCall(self._apply_committed, clock)
        #: The newest commit index that followers were told.
        self._told_commit_index = 0
        if memberships is None:
            founders = tuple(Member(peer_id, "", "", "") for peer_id in sorted({member_id, *peer_ids}))
            memberships = Memberships(Membership(founders), 0)
        #: The memberships recorded in the log. Other modules may only read them.
        self.memberships = memberships
        self._out: list[tuple[int, raft_pb2.RaftMessage]] = []
        #: The batch that :meth:`tick` appends as the next log entry. Empty if there is none.
        self._batch = b""
        self._peers = OtherMembers(self, memberships, member_id, clock)
        self._elections = Elections(
            self, self._peers, config=config, member_id=member_id, clock=clock, rand=rand, send=self._send
        )
        self._replication = Replication(
            self, self._peers, self._elections, memberships, member_id=member_id, send=self._send
        )
        self._links.send = self._replication.translate
        self.excuse = self._elections.excuse
        self.answer_heartbeat = self._replication.answer_heartbeat
        self.note_acknowledgement = self._replication.note_acknowledgement
        self.only_extends_log = self._replication.only_extends_log
        self.commit_acknowledged = self._replication.commit_acknowledged
        for command, index, term in self.entries(applied_index + 1, self.last_index + 1):
            if command[:1] == b"\x02":
                memberships.add(index, term, Membership.decode(command[1:]))
        self._peers.adopt()
        if self.first_index > max(applied_index, 1):
            raise CorruptStateError(
                f"the log starts at index {self.first_index}, and the newest snapshot ends at {applied_index}: the "
                "entries between them are missing; replace the member, or restore its newest snapshot file"
            )
        if applied_index > 0:
            self.applied_index = applied_index
            self.set_commit(max(self.commit_index, applied_index))
        else:
            # The library counts the initial entry as applied, but the state machine must receive it like any other
            # entry.
            self._apply_entry(1, 0, None)
        if self.commit_index > self.last_index:
            raise CorruptStateError(
                f"the log ends at index {self.last_index}, but index {self.commit_index} was committed: this data "
                "directory has lost entries; replace the member"
            )

    # -- state -------------------------------------------------------------------------------------------------

    @property
    def may_change_members(self) -> bool:
        """Whether the leader may change the membership. The active membership must be committed, and so must an entry
        of the leader's own term.

        Without the second condition, two leaders could each change the membership by one voter, and end with majorities
        that do not overlap (raft-dev, July 2015).
        """
        return self.term_committed and self.memberships.active_index <= self.commit_index

    @property
    def links_wanted(self) -> tuple[Member, ...]:
        """The other members that need a link: active members, members that may become active again, and removed members
        that are still being told of their removal."""
        return self._peers.links_wanted

    @property
    def leaving(self) -> frozenset[int]:
        """Removed members that this leader is still telling of their removal."""
        return frozenset(self._peers.leaving)

    @property
    def leader(self) -> int | None:
        """Member id of the leader of this term, if one was heard."""
        node = self.leader_node
        return None if node is None else int(node.member_id)

    def entries(self, start: int, end: int) -> Sequence[Entry]:
        """Entries with start <= index < end that are in the log."""
        first = self._log[0][1]
        return self._log[max(0, start - first) : max(0, end - first)]

    def match_index(self, peer_id: int) -> int:
        """Index up to which the peer's log is known to equal the leader's."""
        return self.match_index_of(self._peers[peer_id])

    def heard_within(self, peer_id: int, seconds: float) -> bool:
        """Whether the peer is connected and has answered this leader within the last ``seconds``, which are
        stretched like all timeouts."""
        at = self.answered_at(self._peers[peer_id])
        seconds *= self.timeouts.factor
        return at is not None and self._clock.monotonic() - at < seconds and peer_id in self._peers.connected

    @property
    def term_committed(self) -> bool:
        """Whether this replica leads and an entry of its own term is committed. Then its commit index covers everything
        that earlier leaders have committed."""
        return self.is_leader and self.term_at(self.commit_index) == self.term

    @property
    def behind(self) -> frozenset[int]:
        """Peers that need a snapshot, because the leader's log no longer holds the entries that they lack."""
        return frozenset(self._peers.behind) if self.is_leader else frozenset()

    def next_wake(self) -> float:
        """Monotonic time at which :meth:`tick` has something to do, even if no message arrives."""
        return self.next_append_at if self.is_leader else self._elections.next_wake()

    # -- events ------------------------------------------------------------------------------------------------

    def connected(self, peer_id: int) -> None:
        """Handle a new link to the peer."""
        self._peers.connected.add(peer_id)
        self._elections.connected(peer_id)
        if peer_id in self._peers:
            self._links._onNodeConnected(self._peers[peer_id])
            self.next_append_at = 0.0  # a restarted follower cannot serve until it has heard its leader

    def disconnected(self, peer_id: int) -> None:
        """Handle the loss of the link to the peer. All messages in flight are lost."""
        self._peers.connected.discard(peer_id)
        self._links._onNodeDisconnected(self._peers[peer_id])

    def peer_died(self, peer_id: int) -> None:
        """Handle the death of the peer's process. If the peer led, do not wait for the whole election timeout."""
        self._elections.peer_died(peer_id)

    def hold_back(self) -> None:
        """Vote and replicate the log, but do not stand for election until :meth:`release`."""
        self._elections.hold_back()

    def release(self) -> None:
        """Allow this replica to stand for election."""
        self._elections.release()

    def no_leader_yet(self) -> None:
        """Record that this process has just started, and that the whole cluster may have, so there may be no leader.
        Until a leader is heard, send pre-votes soon after each link comes up instead of after an election timeout."""
        self._elections.eager = True

    def receive(self, peer_id: int, message: raft_pb2.RaftMessage) -> None:
        """Handle one checked consensus message of a peer (see ``transport.frames``).

        Raises:
            CorruptStateError: the message contradicts what is committed here, or shows two leaders in one term.
        """
        kind = message.WhichOneof("body")
        if kind == "append_entries":
            self._replication.on_append_entries(peer_id, message.term, message.append_entries)
        elif kind == "next_index":
            self._replication.on_next_index(peer_id, message.term, message.next_index)
        elif kind == "request_vote":
            self._elections.on_request_vote(peer_id, message.term, message.request_vote)
        elif kind == "pre_vote":
            self._elections.on_pre_vote(peer_id, message.term, message.pre_vote)
        elif kind == "pre_vote_reply":
            self._elections.on_pre_vote_reply(peer_id, message.term, message.pre_vote_reply)
        elif kind == "vote":
            self._elections.on_vote(peer_id, message.term)
        elif kind == "timeout_now":
            self.deliver(self._peers[peer_id], {"type": "timeout_now", "term": message.term})
        elif kind == "leader_alive":
            self._replication.on_leader_alive(peer_id, message.term, message.leader_alive)
        else:
            raise ValueError(f"not a consensus message: {kind}")

    def append(self, batch: bytes) -> None:
        """Make ``batch`` the next log entry, in the coming :meth:`tick`. Only for the leader. The batch is lost if the
        replica loses leadership before that."""
        self._batch = batch
        self.next_append_at = self._clock.monotonic() + self._config.heartbeat_ms / 1000  # the entry is a heartbeat

    def append_config(self, membership: Membership) -> int:
        """Append ``membership`` as the next log entry, which puts it in force, and return the entry's index. The caller
        must be the leader and must have checked :attr:`may_change_members`."""
        assert self.is_leader
        assert self.may_change_members
        index, term = self.last_index + 1, self.term
        self._journal.add(b"\x02" + membership.encode(), index, term)
        self.memberships.add(index, term, membership)
        self._peers.adopt()
        self.next_append_at = 0.0
        return index

    @property
    def election_reason(self) -> tuple[str, int]:
        """See ``Elections.reason``."""
        return self._elections.reason

    @property
    def leader_worked_s(self) -> float:
        """See ``LeaderWatch.leader_worked_s``."""
        return self._elections.watch.leader_worked_s

    @property
    def majority_heard_s(self) -> float:
        """The last time at which a majority had answered this replica as leader."""
        answers = [self.answered_at(self._peers[peer_id]) or float("-inf") for peer_id in self.voters]
        answers.append(self._clock.monotonic())
        return sorted(answers, reverse=True)[len(answers) // 2]

    def tick(self) -> None:
        """Act on the time that has passed: elections, commits, heartbeats and appends."""
        was_leader, term = self.is_leader, self.term
        if not was_leader:
            self._elections.before_tick()
        # Between two heartbeats, the library sends to followers only to announce a new commit index.
        heartbeat_at = self.next_append_at
        self._replication.only_commit_index = is_between = was_leader and self._clock.monotonic() <= heartbeat_at
        self._onTick(0.0)
        self._replication.only_commit_index = False
        if is_between:  # followers do not answer such a message, so it does not replace a heartbeat
            self.next_append_at = min(self.next_append_at, heartbeat_at)
        elif was_leader and self.is_leader:
            self._space_idle_heartbeats()
        if self._peers.leaving:
            self._peers.drop_leaving()
        if was_leader and self.is_leader:
            return
        if not self.is_leader:
            self._peers.behind.clear()
        self._elections.after_tick(was_leader=was_leader, term=term)

    def announce_commit(self) -> None:
        """Tell the followers of a commit index that was set between two ticks. The next heartbeat stays due."""
        heartbeat_at, self._told_commit_index = self.next_append_at, self.commit_index
        self._replication.only_commit_index = True
        self._SyncObj__sendAppendEntries()
        self._replication.only_commit_index = False
        self.next_append_at = heartbeat_at

    def _space_idle_heartbeats(self) -> None:
        """Postpone the next heartbeat if the log has not grown for an election timeout, and every voter has all of it
        and has answered the last heartbeat."""
        now, config, last_index = self._clock.monotonic(), self._config, self.last_index
        sent_at, self._heartbeat_sent_at = self._heartbeat_sent_at, now
        if last_index != self._idle_index:
            self._idle_index, self._idle_from = last_index, now + config.election_min_ms / 1000
        if now < self._idle_from or self.next_append_at <= now:
            return
        for node in self.reachable_voters():
            if self.match_index_of(node) != last_index or (self.answered_at(node) or 0.0) < sent_at:
                return
        self.next_append_at = now + config.idle_heartbeat_ms / 1000

    def apply(self) -> None:
        """Apply committed entries, for as long as one step may take. Exceptions of the callbacks are passed on."""
        if self.applied_index >= self.commit_index:
            return
        now = self._clock.monotonic
        began_s = now()
        self.applying.run_until(began_s + _APPLY_S)
        busy_s = now() - began_s
        if busy_s * 1000 > self._config.heartbeat_ms:
            # A part that cannot be divided takes long on every replica at the same time, and meanwhile no replica
            # answers heartbeats. If that counted as silence, a committed entry could cost the leader its term.
            self._elections.busy(busy_s)

    def _apply_committed(self) -> None:
        for command, index, term in self.entries(self.applied_index + 1, self.commit_index + 1):
            self._apply(command, index, term)
            self._SyncObj__raftLastApplied = index
            if self.applying.are_over:
                break

    def synced_slowly(self, seconds: float) -> None:
        """Record that a sync has kept this replica from its messages for a long time. The peers are not to blame."""
        self._elections.note_slow_disk()
        if self.is_leader:
            self.extend_deadline(seconds, self._clock.monotonic())

    def signs_of_life(self) -> list[tuple[int, raft_pb2.RaftMessage]]:
        """Return a heartbeat for each voter that says nothing about the log. Only for the leader."""
        signs = {peer_id: raft_pb2.LeaderAlive(seq=self._peers.next_seq(peer_id)) for peer_id in sorted(self.voters)}
        return [(peer_id, raft_pb2.RaftMessage(term=self.term, leader_alive=sign)) for peer_id, sign in signs.items()]

    def take_messages(self) -> list[tuple[int, raft_pb2.RaftMessage]]:
        """Return the messages to send, in order. Acknowledgements and votes must wait for the next sync."""
        taken, self._out = self._out, []
        return taken

    def transfer_target(self, without: Collection[int] = ()) -> int | None:
        """Choose the voter that should lead next: of the voters that answered recently, the one with the longest
        log."""
        now, fresh_s = self._clock.monotonic(), (self._config.idle_heartbeat_ms + 2 * self._config.heartbeat_ms) / 1000
        standing = [
            (now - (self.answered_at(node) or 0.0) < fresh_s, self.match_index_of(node), node.member_id)
            for node in self.reachable_voters()
            if node.member_id not in without
        ]
        return max(standing)[2] if self.is_leader and standing else None

    def lag(self, peer_id: int) -> int:
        """Number of log entries that the peer has not acknowledged to the leader."""
        return self.last_index - self.match_index(peer_id)

    def transfer_leadership(self, target_id: int) -> bool:
        """Ask a peer to stand for election at once (dissertation 3.10). Returns False if the peer lacks a part of the
        log."""
        before = len(self._out)
        if self.is_leader:
            self.transferLeadership(self._peers[target_id])
        return len(self._out) > before

    def installed(self, index: int, term: int, membership: Membership | None = None) -> None:
        """Continue from a snapshot, which the state machine and the journal now hold, and adopt its membership."""
        if self.first_index != index or self.term_at(index) != term:
            raise CorruptStateError(
                f"snapshot {index} is installed but the log holds {self.first_index}-{self.last_index}"
            )
        self.applying.abandon()  # the snapshot contains the entry
        self.applied_index = index
        self.set_commit(index)
        if membership is not None:
            self.memberships.restart(membership, index)
            self.memberships.revert(self.term_at)
            self._peers.adopt()

    def commit_to(self, index: int) -> None:
        """Record that the log is committed up to ``index``, because the leader offered a snapshot that contains this
        entry."""
        self.set_commit(max(self.commit_index, index))

    def peer_installed(self, peer_id: int, index: int) -> None:
        """Record that the peer has installed a snapshot of ``index``. The leader continues with the log after it."""
        if not self.is_leader or peer_id not in self._peers:
            return
        self.matches(self._peers[peer_id], index)
        self._peers.rewound(peer_id)

    def peer_alive(self, peer_id: int) -> None:
        """Record that the peer answered in this term. A leader needs answers from a quorum to keep leading."""
        if self.is_leader and peer_id in self._peers:
            self.note_answer(self._peers[peer_id])

    # -- internals ---------------------------------------------------------------------------------------------

    def _send(self, peer_id: int, message: raft_pb2.RaftMessage) -> None:
        self._out.append((peer_id, message))

    def _on_peer_behind(self, node: Peer) -> None:
        """Mark a follower that needs entries which the log no longer holds. The next index is moved to the end of the
        log, because the library would otherwise keep trying within this call."""
        self._peers.behind.add(node.member_id)
        self.continue_at(node, self.last_index + 1)

    def _apply(self, command: bytes, index: int, term: int) -> None:
        if command[:1] == b"\x00":
            self._apply_entry(index, term, command[1:])
        elif command[:1] == b"\x01":
            self._apply_entry(index, term, None)
        elif command[:1] == b"\x02":
            self._on_config(index, Membership.decode(command[1:]))
            self._apply_entry(index, term, None)
        else:
            raise CorruptStateError(f"log entry {index} has unknown kind {command[:1]!r}")

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Return whether followers must be told of a new commit index. The library would apply entries here, in its
        tick, before its followers learn what is committed. :meth:`apply` applies them later."""
        known = max(self.applied_index, self._told_commit_index)
        if self.commit_index <= known:
            return False
        if self.memberships.active_index > known:
            self._commit_memberships(known)
        self._told_commit_index = self.commit_index
        return not self._batch  # the entry of this tick carries the commit index

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Append the waiting batch to the log. The library's tick calls this after it has computed commits. So a leader
        without followers does not count an entry that is not on its disk yet."""
        batch, self._batch = self._batch, b""
        if batch and self.is_leader:
            self._journal.add(b"\x00" + batch, self.last_index + 1, self.term)
            self._SyncObj__sendAppendEntries()

    #: Do not compact the log here: ``snapshot_transfer`` cuts the snapshots. The built-in ``bool`` does nothing, and no
    #: Python method is called.
    _SyncObj__tryLogCompaction = staticmethod(bool)

    def _commit_memberships(self, after: int) -> None:
        """Put the memberships of newly committed entries into effect before any follower is told of the commit. A
        removed member must be told along with the others, because they refuse it from then on."""
        for command, index, _ in self.entries(after + 1, self.commit_index + 1):
            if command[:1] != b"\x02":
                continue
            self.memberships.committed(index)
            if self.is_leader:
                removed = Membership.decode(command[1:]).removed
                self._peers.add_leaving({r.id for r in removed if r.index == index})
            self._peers.adopt()


#: A peer that was asked this often and still does not stand is skipped. It may still be replaying its log.
_ASKS_MAX: Final = 3

#: Called with None when leadership has moved, or with the error.
TransferDone = Callable[[StatusError | None], None]


class LeaderTransfer:
    """One request to transfer leadership.

    Args:
        term: the leader's term.
        target: a voter, or None for the first voter that has the whole log.
        deadline: monotonic seconds. If the transfer has not succeeded by then, the leader keeps leading. The deadline
            moves closer once the leader stops appending to its log.
    """

    def __init__(self, config: RaftConfig, term: int, target: int | None, deadline: float, done: TransferDone) -> None:
        self.term = term
        self.wanted = target
        self.target = target
        self.done = done
        self.deadline = self._last_deadline = deadline
        self._resend_s = config.heartbeat_ms / 1000
        self._patience_s = config.election_min_ms / 1000
        self._reach = 2 * config.inflight_entries_max
        self._asked_at = float("-inf")
        self._asks = 0
        self._passed_over: set[int] = set()
        #: Whether the leader has stopped appending writes, so that the target can catch up.
        self.closing = False

    def excuse(self, seconds: float) -> None:
        """Give the target more time, because the leader's own disk has used up ``seconds``."""
        self.deadline = min(self.deadline + seconds, self._last_deadline)

    def pump(self, engine: Engine, now: float) -> bool:
        """Advance the transfer. The leader calls this in every step. Returns True if the transfer has failed and the
        leader may append writes again."""
        if engine.term != self.term or now >= self.deadline:
            return True
        due = now - self._asked_at >= self._resend_s * engine.timeouts.factor
        if self.wanted is None and due:
            # Choose a new target until a peer has been asked. So the first voter with the whole log is chosen, even if
            # others are slow.
            if self.target is not None and self._asks >= _ASKS_MAX:
                self._passed_over.add(self.target)
                self._asks = 0
            self.target = engine.transfer_target(self._passed_over)
        if self.target is None:
            return False
        if self.target not in engine.voters:
            return True
        if not self.closing and engine.lag(self.target) <= self._reach:
            self.closing = True
            self.deadline = min(self.deadline, now + self._patience_s * engine.timeouts.factor)
        if self.closing and due and engine.transfer_leadership(self.target):
            self._asked_at = now
            self._asks += 1
        return False
