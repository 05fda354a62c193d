"""Log replication: translates the library's messages (Python dicts) to protobuf and back, and checks them.

The library trusts every message. This module refuses messages that a correct leader or follower never sends. It also
matches answers to messages by number, because an answer to an older message may be obsolete.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from controlplane.base.errors import CorruptStateError
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft.elections import Elections, OtherMembers
from controlplane.raft.library import COMMAND, LibraryRaft, Peer
from controlplane.raft.membership import Membership, Memberships

_NO_OP: Final = 1
#: The library has the same type byte for its own membership changes. It ignores such entries, because its own changes
#: are disabled.
_CONFIG: Final = 2
_KINDS: Final = {COMMAND: raft_pb2.Entry.COMMAND, _NO_OP: raft_pb2.Entry.NO_OP, _CONFIG: raft_pb2.Entry.CONFIG}
_KIND_BYTES: Final = {
    raft_pb2.Entry.COMMAND: b"\x00",
    raft_pb2.Entry.NO_OP: b"\x01",
    raft_pb2.Entry.CONFIG: b"\x02",
}
#: After a commit, :class:`CommitNotices` holds messages back for as long as the commit took, within these limits.
_HOLD_S_MIN: Final = 0.002
_HOLD_S_MAX: Final = 0.005
#: For this time after a follower has forwarded a write or a read, its clients may be waiting for a commit.
_WAITING_S: Final = 0.1


class CommitNotices:
    """Holds back a leader's messages that only announce a commit index, while one write follows the other. The next
    entry carries the commit index, too, so each follower needs one step for a write instead of two.

    For Raft, such a message is only late or lost. A follower whose clients wait for a commit is told at once.
    """

    def __init__(self) -> None:
        self._held: dict[int, raft_pb2.RaftMessage] = {}
        self._waiting_until: dict[int, float] = {}
        self._appended_at = self._committed_at = float("-inf")
        self._hold_s = _HOLD_S_MIN
        #: Whether the last entry followed the commit before it within ``_hold_s``.
        self._is_run = False

    @property
    def due(self) -> float | None:
        """Monotonic time at which the held messages must be sent, or None if there are none."""
        return self._committed_at + self._hold_s if self._held else None

    def expect_waiting(self, peer_id: int, now: float) -> None:
        """Record that the follower has forwarded a write or a read."""
        self._waiting_until[peer_id] = now + _WAITING_S

    def clear(self) -> None:
        """Drop the held messages, because the leadership has changed."""
        self._held.clear()
        self._waiting_until.clear()

    def filter(
        self, messages: list[tuple[int, raft_pb2.RaftMessage]], voters: frozenset[int], now: float
    ) -> list[tuple[int, raft_pb2.RaftMessage]]:
        """Return the messages of a step without those that are held back, and with the held ones that are due. The
        messages to followers with waiting clients come first, because each one takes a tenth of a millisecond to send.
        """
        is_recent = now < self._committed_at + self._hold_s
        sent: list[tuple[int, raft_pb2.RaftMessage]] = []
        for peer_id, message in messages:
            if message.WhichOneof("body") == "append_entries":
                self._held.pop(peer_id, None)
                if message.append_entries.news:
                    self._committed_at = now
                    self._hold_s = min(max(_HOLD_S_MIN, now - self._appended_at), _HOLD_S_MAX)
                    if self._is_run and peer_id in voters:
                        self._held[peer_id] = message
                        continue
                elif message.append_entries.entries:
                    self._appended_at, self._is_run = now, is_recent
            sent.append((peer_id, message))
        if self._held:
            is_due = now >= self._committed_at + self._hold_s
            told = [peer_id for peer_id in self._held if is_due or now < self._waiting_until.get(peer_id, now)]
            sent += [(peer_id, self._held.pop(peer_id)) for peer_id in told]
        if len(sent) > 1 and self._waiting_until:
            sent.sort(key=lambda message: now >= self._waiting_until.get(message[0], now))
        return sent


class Replication:
    """Translates and checks the messages about the log between the library and its peers.

    Args:
        send: queues a message for a peer, to be sent with the step.
    """

    def __init__(
        self,
        engine: LibraryRaft,
        peers: OtherMembers,
        elections: Elections,
        memberships: Memberships,
        *,
        member_id: int,
        send: Callable[[int, raft_pb2.RaftMessage], None],
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._elections = elections
        self._memberships = memberships
        self._my_id = member_id
        self._send = send
        self._answering_seq = 0
        self._answering_commit_index = False
        #: If set, an empty message is not a heartbeat: it only announces a new commit index.
        self.only_commit_index = False

    # -- received messages -------------------------------------------------------------------------------------

    def _hear_leader(self, peer_id: int, term: int, seq: int) -> bool:
        """Handle a message that only a leader sends. Returns False if the leader's term is over, and tells the leader
        of the newer term."""
        self._check_one_leader(peer_id, term)
        if term < self._engine.term:
            news = raft_pb2.NextIndex(next_index=self._engine.commit_index + 1, success=False, reset=False, seq=seq)
            self._send(peer_id, raft_pb2.RaftMessage(term=self._engine.term, next_index=news))
            return False
        self._elections.leader_heard(peer_id, term)
        return True

    def on_append_entries(self, peer_id: int, term: int, append: raft_pb2.AppendEntries) -> None:
        if not self._hear_leader(peer_id, term, append.seq):
            return
        self._check_against_committed(peer_id, append)
        entries = [(_KIND_BYTES[e.kind] + e.data, e.index, e.term) for e in append.entries]
        self._answering_seq = append.seq
        self._answering_commit_index = append.news and not entries
        self._engine.deliver(
            self._peers[peer_id],
            {
                "type": "append_entries",
                "term": term,
                "commit_index": append.commit_index,
                "entries": entries,
                "prevLogIdx": append.prev_index,
                "prevLogTerm": append.prev_term,
            },
        )
        term_at = self._engine.term_at
        reverted = self._memberships.revert(term_at)
        configs = [e for e in append.entries if e.kind == raft_pb2.Entry.CONFIG and term_at(e.index) == e.term]
        for entry in configs:
            self._memberships.add(entry.index, entry.term, Membership.decode(entry.data))
        if reverted or configs:
            self._peers.adopt()
        if self._elections.watch.is_dead(peer_id):
            # The message was sent before the leader's death was reported, but the library took it as a sign of life.
            self._elections.peer_died(peer_id)

    def on_leader_alive(self, peer_id: int, term: int, alive: raft_pb2.LeaderAlive) -> None:
        if not self._hear_leader(peer_id, term, alive.seq):
            return
        # The commit index is 0 because this heartbeat verifies nothing of this replica's log, so it must not commit
        # anything.
        self._engine.deliver(
            self._peers[peer_id], {"type": "append_entries", "term": term, "commit_index": 0, "serialized": None}
        )
        answer = raft_pb2.NextIndex(next_index=self._engine.commit_index + 1, success=False, reset=False, seq=alive.seq)
        self._send(peer_id, raft_pb2.RaftMessage(term=self._engine.term, next_index=answer))

    def on_next_index(self, peer_id: int, term: int, answer: raft_pb2.NextIndex) -> None:
        if term > self._engine.term:
            self._elections.enter(term)
        if term != self._engine.term or not self._engine.is_leader or peer_id not in self._peers:
            return
        next_index = min(answer.next_index, self._engine.last_index + 1)
        if answer.success and answer.next_index > self._engine.last_index + 1:
            raise CorruptStateError(
                f"peer {peer_id:x} acknowledged index {answer.next_index - 1} in the current term, but the log ends "
                f"at {self._engine.last_index}"
            )
        reset = answer.reset and answer.seq > self._peers.rewound_at[peer_id]
        if peer_id in self._peers.behind:
            # The peer answers LeaderAlive with the end of its committed log. The leader's log may still hold the
            # entries after it.
            reset = not answer.reset and not answer.success and next_index > self._engine.first_index
        if reset:
            self._peers.rewound(peer_id)
        node = self._peers[peer_id]
        sent_up_to = self._engine.next_index_of(node)
        self._engine.deliver(
            node, {"type": "next_node_idx", "next_node_idx": next_index, "reset": reset, "success": answer.success}
        )
        if not reset and next_index < sent_up_to:
            # The library would continue after the acknowledged entry, and would repeat entries that are already on
            # their way.
            self._engine.continue_at(node, sent_up_to)

    # -- received messages that need no step -------------------------------------------------------------------

    def answer_heartbeat(self, peer_id: int, term: int, append: raft_pb2.AppendEntries) -> raft_pb2.RaftMessage | None:
        """Handle a heartbeat of the known leader that tells this follower nothing new, and return the acknowledgement.
        For any other message, do nothing and return None."""
        engine = self._engine
        if (
            term != engine.term
            or append.news
            or append.entries
            or append.commit_index > engine.commit_index
            or append.prev_index != engine.last_index
            or append.prev_term != engine.term_at(append.prev_index)
            or not self._elections.follows(peer_id)
        ):
            return None
        self._elections.leader_heard(peer_id, term)
        self._elections.postpone()
        answer = raft_pb2.NextIndex(next_index=append.prev_index + 1, success=True, seq=append.seq)
        return raft_pb2.RaftMessage(term=term, next_index=answer)

    def note_acknowledgement(self, peer_id: int, term: int, answer: raft_pb2.NextIndex) -> bool:
        """Handle an acknowledgement that can commit nothing, from a follower that has been sent the whole log. For any
        other message, do nothing and return False."""
        return self._note_match(peer_id, term, answer, self._engine.commit_index)

    def commit_acknowledged(self, peer_id: int, term: int, answer: raft_pb2.NextIndex) -> bool:
        """Record an acknowledgement, and commit its entry if the followers that have synced it are a majority without
        this leader. Returns whether the commit index has grown."""
        engine, peers = self._engine, self._peers
        index = answer.next_index - 1
        if self._memberships.active_index > engine.commit_index:
            return False  # only a step commits a change of the members
        if index <= engine.commit_index or not self._note_match(peer_id, term, answer, engine.last_index):
            return False
        copies = sum(engine.match_index_of(peers[voter]) >= index for voter in peers.voters)
        if 2 * copies <= 1 + len(peers.voters) or engine.term_at(index) != term:
            return False
        engine.set_commit(index)
        return True

    def only_extends_log(self, peer_id: int, term: int, append: raft_pb2.AppendEntries) -> bool:
        """Whether the known leader continues this follower's log at its end, while the members do not change."""
        engine = self._engine
        return (
            term == engine.term
            and self._elections.follows(peer_id)
            and append.prev_index == engine.last_index
            and append.prev_term == engine.term_at(append.prev_index)
            and self._memberships.active_index <= engine.applied_index
            and all(entry.kind != raft_pb2.Entry.CONFIG for entry in append.entries)
        )

    def _note_match(self, peer_id: int, term: int, answer: raft_pb2.NextIndex, index_max: int) -> bool:
        engine, peers = self._engine, self._peers
        index = answer.next_index - 1
        if not engine.is_leader or term != engine.term or not answer.success or answer.reset:
            return False
        if index > index_max or peer_id not in peers or peer_id in peers.behind or peers.leaving:
            return False
        node = peers[peer_id]
        if engine.next_index_of(node) <= engine.last_index:
            return False
        engine.note_match(node, index)
        return True

    # -- sent messages -----------------------------------------------------------------------------------------

    def translate(self, node: Peer, message: dict[str, Any]) -> None:
        """Translate a message from the library to a peer, and send it."""
        peer_id, kind = node.member_id, message["type"]
        out = raft_pb2.RaftMessage(term=self._engine.term)
        if kind == "append_entries" and (peer_id in self._peers.behind or "serialized" in message):
            # This follower needs a snapshot and cannot use the library's message. Send a heartbeat, so that it keeps
            # following this leader until the snapshot arrives.
            out.leader_alive.CopyFrom(raft_pb2.LeaderAlive(seq=self._peers.next_seq(peer_id)))
        elif kind == "append_entries" and "entries" in message and message["prevLogIdx"] is not None:
            # Fill the message in place. Protobuf copies every message that is assigned, and these are large.
            append = out.append_entries
            append.commit_index = message["commit_index"]
            append.prev_index = message["prevLogIdx"]
            append.prev_term = message["prevLogTerm"]
            append.seq = self._peers.next_seq(peer_id)
            append.news = self.only_commit_index and not message["entries"]
            for command, index, term in message["entries"]:
                append.entries.add(index=index, term=term, kind=_KINDS[command[0]], data=command[1:])
        elif kind == "next_node_idx":
            next_index = message["next_node_idx"]
            if message["success"] and self._answering_commit_index:
                return  # the leader knows this from the answers to the entries themselves
            if message["reset"]:
                next_index = self._rewind_to(next_index)
            out.next_index.CopyFrom(
                raft_pb2.NextIndex(
                    next_index=next_index, success=message["success"], reset=message["reset"], seq=self._answering_seq
                )
            )
        elif kind == "request_vote":
            out.request_vote.CopyFrom(
                raft_pb2.RequestVote(
                    last_index=message["last_log_index"],
                    last_term=message["last_log_term"],
                    transfer=self._elections.for_transfer,
                )
            )
        elif kind == "response_vote":
            out.vote.CopyFrom(raft_pb2.Vote())
        elif kind == "timeout_now":
            out.timeout_now.CopyFrom(raft_pb2.TimeoutNow())
        elif kind == "apply_command":
            # The entry was appended in a tick that ran out of time, because the process was stopped for a moment, and
            # this replica no longer leads in the next tick. Nothing is lost: the replicas that hold these writes send
            # them again.
            return
        else:
            raise CorruptStateError(f"the engine sent an unexpected message: {kind} {sorted(message)}")
        self._send(peer_id, out)

    # -- internals ---------------------------------------------------------------------------------------------

    def _rewind_to(self, next_index: int) -> int:
        """Return the index at which the leader should continue: before all entries of the conflicting term, but never
        below the committed entries."""
        conflict = self._engine.term_at(next_index)
        if conflict is None:
            return next_index  # there is no conflict: this replica's log is only shorter
        while next_index - 1 > self._engine.commit_index and self._engine.term_at(next_index - 1) == conflict:
            next_index -= 1
        return max(next_index, self._engine.commit_index + 1)

    def _check_one_leader(self, peer_id: int, term: int) -> None:
        engine = self._engine
        heard_term, leader = (engine.term, self._my_id) if engine.is_leader else self._elections.watch.heard
        if term == heard_term and leader != peer_id:
            raise CorruptStateError(f"two leaders in term {term}: {leader:x} and {peer_id:x}")

    def _check_against_committed(self, peer_id: int, append: raft_pb2.AppendEntries) -> None:
        """Check that the message agrees with the committed entries. A correct leader never contradicts them. If one
        does, a vote or an entry was lost on some replica."""
        commit = self._engine.commit_index
        claims = [(append.prev_index, append.prev_term)]
        if append.prev_index < commit:
            claims += [(e.index, e.term) for e in append.entries if e.index <= commit]
        for index, term in claims:
            ours = self._engine.term_at(index)
            if index <= commit and ours is not None and ours != term:
                raise CorruptStateError(
                    f"leader {peer_id:x} has term {term} at index {index}, committed here with term {ours}: "
                    f"the replicas have diverged"
                )
