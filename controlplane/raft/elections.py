"""Elections: when a replica stands for election, how it votes, and whose votes it counts.

These rules extend the library's own elections. The numbers are sections of Ongaro's dissertation:

* Before a replica stands, it asks whether a majority would vote for it (pre-vote, 9.6). A replica that was cut off does
  not get a majority. So it enters no new term, and does not disturb the leader.
* While its leader is alive, a replica supports no other candidate (4.2.3), unless the leader itself asked for the
  election (3.10).
* When the leader's process is known to be dead, the followers do not wait for the election timeout.
* Without a leader, the answer to a pre-vote decides who stands. A replica that agrees waits, so that the votes are not
  split. A replica that refuses because its own log is longer holds a pre-vote at once.
* A replica whose disk was slow a moment ago stands late, so that another one wins.
* A voter's vote is counted once in each term.
* All times grow while a voter is slow (``timeout_stretching``). A replica does not count the time in which it was late.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft.config import RaftConfig
from controlplane.raft.library import NEVER_S, LibraryRaft, Peer
from controlplane.raft.membership import Memberships
from controlplane.raft.timeout_stretching import Timeouts
from controlplane.raft.types import Member, RaftRole

#: How long a leader tries to tell a removed member of its removal.
_LEAVING_S: Final = 30.0
#: A link that is silent for longer has been closed, so it delivers no old messages.
_DELAY_S_MAX: Final = 4.0


class OtherMembers:
    """The other members of the membership in force.

    Args:
        memberships: the memberships in the log. Call :meth:`adopt` after each change of them.
    """

    def __init__(self, engine: LibraryRaft, memberships: Memberships, member_id: int, clock: Clock) -> None:
        self._engine = engine
        self._memberships = memberships
        self._my_id = member_id
        self._clock = clock
        self._by_id: dict[int, Peer] = {}
        #: The other members that vote.
        self.voters: frozenset[int] = frozenset()
        self.may_stand = False
        #: Removed members that do not know of their removal yet, and the time at which to stop telling them.
        self.leaving: dict[int, float] = {}
        self.connected: set[int] = set()
        #: Increases whenever the active members, the members to link to, or the removed members change.
        self.version = 0
        #: Number of the newest message sent to each peer, and the number of the newest message when the peer was last
        #: rewound.
        self.append_seq: dict[int, int] = {}
        self.rewound_at: dict[int, int] = {}
        #: Peers that need entries which the log no longer holds.
        self.behind: set[int] = set()

    def __contains__(self, peer_id: int) -> bool:
        return peer_id in self._by_id

    def __getitem__(self, peer_id: int) -> Peer:
        """Return a peer object, even for an unknown id. The peer may be a member by a membership that this replica has
        not received yet, and may lead or ask for a vote."""
        return self._by_id.get(peer_id) or Peer(peer_id)

    @property
    def links_wanted(self) -> tuple[Member, ...]:
        """The other members that need a link: active members, members that may become active again, and removed members
        that are still being told of their removal."""
        found = {m.id: m for membership in self._memberships.all for m in membership.members}
        found.pop(self._my_id, None)
        return tuple(found[member_id] for member_id in sorted(found))

    def adopt(self) -> None:
        """Pass the membership in force to the library: the members that count towards a majority, and the members that
        only receive the log."""
        engine, active = self._engine, self._memberships.active
        self.voters = active.voters - {self._my_id}
        self.may_stand = self._my_id in active.voters
        self.leaving = {p: until for p, until in self.leaving.items() if active.get(p) is None}
        fed = (active.learners - {self._my_id}).union(self.leaving)
        peers = {peer_id: self[peer_id] for peer_id in sorted(self.voters | fed)}
        for peer_id in self._by_id.keys() - peers.keys():
            engine.forget(self._by_id[peer_id])
            self.behind.discard(peer_id)
        for peer_id in peers.keys() - self._by_id.keys():
            engine.add_progress(peers[peer_id], engine.last_index + 1)
            self.append_seq.setdefault(peer_id, 0)
            self.rewound_at[peer_id] = self.append_seq[peer_id]
        self._by_id = peers
        engine.set_peers(
            voters=[peers[peer_id] for peer_id in sorted(self.voters)],
            fed=[peers[peer_id] for peer_id in sorted(fed)],
            connected=[peers[peer_id] for peer_id in sorted(self.connected & peers.keys())],
        )
        self.version += 1

    def add_leaving(self, removed: set[int]) -> None:
        """Keep telling these removed members of their removal for a while. Only the leader does this."""
        until = self._clock.monotonic() + _LEAVING_S
        self.leaving |= dict.fromkeys(sorted(removed), until)

    def drop_leaving(self) -> None:
        """Stop telling removed members of their removal if they know it, if their time is up, or if this replica no
        longer leads."""
        if not self.leaving:
            return
        now, leads = self._clock.monotonic(), self._engine.is_leader
        over = {
            peer_id
            for peer_id, until in self.leaving.items()
            if not leads or now >= until or self._has_heard_of_removal(peer_id)
        }
        if over:
            self.leaving = {p: until for p, until in self.leaving.items() if p not in over}
            self.adopt()

    def _has_heard_of_removal(self, peer_id: int) -> bool:
        # The removal was committed before this leader began to tell the member. So the message that brought the entry
        # also said that it is committed.
        removal = self._memberships.active.removal_of(peer_id)
        return removal is None or self._engine.match_index_of(self[peer_id]) >= removal.index

    def next_seq(self, peer_id: int) -> int:
        self.append_seq[peer_id] += 1
        return self.append_seq[peer_id]

    def rewound(self, peer_id: int) -> None:
        """Record that the leader now sends the log again, from an index that the peer requested. Answers to older
        messages no longer count."""
        self.behind.discard(peer_id)
        self.rewound_at[peer_id] = self.append_seq[peer_id]
        self._engine.next_append_at = 0.0


class LeaderWatch:
    """Tracks whether the leader is alive, as far as this replica's clock and links show.

    Args:
        timeouts: says how long a leader counts as alive after its last message.
        grace_s: for this time after a leader was reported dead, its messages do not show that it is alive, because it
            may have sent them before its death.
    """

    def __init__(self, clock: Clock, timeouts: Timeouts, *, grace_s: float) -> None:
        self._clock = clock
        self._timeouts = timeouts
        self._grace_s = grace_s
        self._heard_at = float("-inf")
        self._died_at: dict[int, float] = {}
        #: (term, leader) of the last leader heard. A term never has a second leader.
        self.heard: tuple[int, int] = (0, 0)
        #: When the last message of a leader really arrived, and when the first one after a silence did.
        self._last_message_s = float("-inf")
        self._contact_began_s = float("-inf")
        #: The last sign of a working leader. The first messages after a silence are no such sign, because a link that
        #: returns delivers what a leader sent before it stepped down.
        self.leader_worked_s = float("-inf")

    def on_heard(self, term: int, leader: int) -> None:
        """Handle a message that only the leader of ``term`` sends."""
        now = self._clock.monotonic()
        self.heard = term, leader
        self._heard_at = now
        silence_s = now - self._last_message_s
        if self._grace_s < silence_s < _DELAY_S_MAX and silence_s > self._timeouts.leader_silence_s(now):
            self._contact_began_s = now
        self._last_message_s = now
        if now - self._contact_began_s > self._grace_s:
            self.leader_worked_s = now
        died_at = self._died_at.get(leader)
        if died_at is not None and now - died_at > self._grace_s:
            del self._died_at[leader]  # the leader is alive, although its address refuses connections

    def extend_deadline(self, seconds: float, until: float) -> None:
        """Treat the leader's last message as if it had arrived ``seconds`` later, but not later than ``until``."""
        self._heard_at = max(self._heard_at, min(self._heard_at + seconds, until))

    def on_died(self, peer_id: int) -> None:
        """Record that the peer's address refuses connections. This is only a hint that the peer is dead."""
        self._died_at.setdefault(peer_id, self._clock.monotonic())

    def on_standing(self, peer_id: int, term: int) -> None:
        """Handle a pre-vote. If the leader itself asks, it has stepped down or restarted."""
        if self.heard == (term, peer_id):
            self._heard_at = float("-inf")

    def on_connected(self, peer_id: int) -> None:
        self._died_at.pop(peer_id, None)

    def is_dead(self, peer_id: int) -> bool:
        return peer_id in self._died_at

    def alive(self, term: int) -> bool:
        """Whether the leader of ``term`` may still lead."""
        heard_term, leader = self.heard
        now = self._clock.monotonic()
        return (
            heard_term == term
            and leader not in self._died_at
            and now - self._heard_at < self._timeouts.leader_silence_s(now)
        )


class PreVotes:
    """The pre-vote that this replica is holding. There is at most one at a time."""

    def __init__(self) -> None:
        self._seq = 0
        self._term: int | None = None
        self._granted: set[int] = set()
        #: Number of pre-votes since a leader was last heard.
        self.rounds = 0

    @property
    def open(self) -> bool:
        return self._term is not None

    def ask(self, term: int) -> int:
        """Start a new pre-vote in ``term``, and return its number."""
        self._seq += 1
        self._term = term
        self._granted.clear()
        self.rounds += 1
        return self._seq

    def on_granted(self, peer_id: int, seq: int) -> None:
        if self._term is not None and seq == self._seq:
            self._granted.add(peer_id)

    def won(self, term: int, voters: AbstractSet[int]) -> bool:
        """Whether a majority of this replica and ``voters``, the other voters, would elect this replica."""
        if self._term != term:
            return False
        supporters = self._granted & voters
        return 2 * (1 + len(supporters)) > 1 + len(voters)

    def close(self) -> None:
        """End the pre-vote, because an election begins, a leader was heard, or another replica should stand."""
        self._term = None
        self._granted.clear()

    def leader_heard(self) -> None:
        self.close()
        self.rounds = 0


_RETRIES_HASTENED: Final = 6
#: How often a member that may not stand wakes up.
_IDLE_S: Final = 30.0
#: The longest time by which :meth:`Elections.busy` extends a timeout.
_EXCUSED_MAX_S: Final = 10.0
#: How long a replica stands late after a slow sync.
_RELUCTANT_S: Final = 10.0
#: An election deadline that has passed on any clock.
_AT_ONCE_S: Final = -1.0


class Elections:
    """One replica's part in elections. It acts before and after the library's tick, and handles vote messages in place
    of the library.

    Args:
        send: queues a message for a peer, to be sent with the step.
    """

    def __init__(
        self,
        engine: LibraryRaft,
        peers: OtherMembers,
        *,
        config: RaftConfig,
        member_id: int,
        clock: Clock,
        rand: Rand,
        send: Callable[[int, raft_pb2.RaftMessage], None],
    ) -> None:
        self._engine = engine
        self._peers = peers
        self._config = config
        self._my_id = member_id
        self._clock = clock
        self._rand = rand
        self._send = send
        self._votes: tuple[int, set[int]] = (0, set())
        self._hastened_retries = 0
        self.watch = LeaderWatch(clock, engine.timeouts, grace_s=2 * config.heartbeat_ms / 1000)
        self._pre_votes = PreVotes()
        #: No leader has been heard since this process started. So this replica sends a pre-vote soon after it connects
        #: to a peer, and does not wait for an election timeout. If there is a leader after all, its heartbeat or the
        #: pre-vote shows it.
        self.eager = False
        self._held_back = False
        self._reluctant_until = float("-inf")
        #: Because of its slow disk, this replica has let others stand first since it last heard a leader.
        self._has_yielded = False
        #: This replica has delayed its next pre-vote for a peer's.
        self._gave_way = False
        #: The leader asked for the election of the present tick.
        self.for_transfer = False
        #: Why this replica last stood: a sentence with ``{}`` for the former leader, and that leader's id.
        self.reason = "it asked for votes", 0

    def next_wake(self) -> float:
        """Monotonic time at which a follower or candidate must act next."""
        deadline = self._engine.election_deadline
        if self._engine.reachable or not self._peers.voters:
            return min(deadline, self._clock.monotonic() + _IDLE_S)
        # A replica without links cannot stand for election. Check again when a heartbeat would be due.
        return max(deadline, self._clock.monotonic() + self._config.heartbeat_ms / 1000)

    def hold_back(self) -> None:
        """Do not stand for election until :meth:`release`, because a leader must be able to serve requests."""
        self._held_back = True

    def release(self) -> None:
        """Allow this replica to stand for election. It stands soon if no leader has been heard yet."""
        self._held_back = False
        if self.eager:
            self.pull_in(self._config.hasten_min_ms, self._config.hasten_max_ms, keep_earlier=False)
        else:
            self.postpone()

    # -- links -------------------------------------------------------------------------------------------------

    def connected(self, peer_id: int) -> None:
        self.watch.on_connected(peer_id)
        if self.eager:
            self.pull_in(self._config.hasten_min_ms, self._config.hasten_max_ms)

    def peer_died(self, peer_id: int) -> None:
        self.watch.on_died(peer_id)
        if self._engine.leader_node == peer_id and not self._engine.is_leader:
            self._hastened_retries = _RETRIES_HASTENED
            self.pull_in(self._config.hasten_min_ms, self._config.hasten_max_ms)

    # -- before and after the library's tick -------------------------------------------------------------------

    def before_tick(self) -> None:
        """Hold a pre-vote before the library holds an election. The pre-vote is skipped if the leader asked for the
        election, or if a majority has already agreed."""
        engine, voters = self._engine, self._peers.voters
        if self._held_back or not self._peers.may_stand:
            engine.election_deadline = NEVER_S
            engine.asked_to_stand = False
            self._pre_votes.close()
            return
        if engine.election_deadline == NEVER_S:
            self.pull_in(self._config.election_min_ms, self._config.election_max_ms)
        if not voters or self._pre_votes.won(engine.term, voters):
            # A single voter needs no pre-vote, because there is no other voter to disturb or to wait for.
            self._pre_votes.close()
            engine.election_deadline = _AT_ONCE_S
            return
        if engine.election_deadline >= self._clock.monotonic():
            return
        if engine.asked_to_stand:
            self.for_transfer = True
            return
        if not engine.reachable and voters:
            return
        if not self._has_yielded and self._clock.monotonic() < self._reluctant_until:
            self._has_yielded = True  # only briefly, because the disks of all replicas may be slow
            self.pull_in(self._config.hastened_retry_min_ms, self._config.hastened_retry_max_ms, keep_earlier=False)
            return
        engine.forget_leader()
        self._gave_way = False
        seq = self._pre_votes.ask(engine.term)
        if self._pre_votes.rounds <= _RETRIES_HASTENED:
            low_ms, high_ms = self._config.hastened_retry_min_ms, self._config.hastened_retry_max_ms
        else:
            low_ms, high_ms = self._config.election_min_ms, self._config.election_max_ms
        self.pull_in(low_ms, high_ms, keep_earlier=False)
        last_index, last_term = self._standing()
        question = raft_pb2.PreVote(last_index=last_index, last_term=last_term, seq=seq)
        for peer_id in sorted(voters):
            self._send(peer_id, raft_pb2.RaftMessage(term=engine.term, pre_vote=question))

    def after_tick(self, *, was_leader: bool, term: int) -> None:
        """Adjust the next election deadline. ``was_leader`` and ``term`` describe this replica before the tick."""
        engine, config = self._engine, self._config
        if engine.term != term:
            self.reason = self._why_standing(), self.watch.heard[1]
        self.for_transfer = False
        if was_leader and not engine.is_leader and engine.term == term:
            # This leader stepped down because it lost its quorum. Its election deadline dates from before its election.
            self.postpone()
        if engine.term != term and engine.role is RaftRole.CANDIDATE and self._hastened_retries > 0:
            self._hastened_retries -= 1
            self.pull_in(config.hastened_retry_min_ms, config.hastened_retry_max_ms)

    def busy(self, seconds: float) -> None:
        """Extend the timeouts after this replica applied entries for ``seconds`` and read no messages meanwhile. All
        replicas apply the same entries at about the same time, and a slower replica may need twice as long. Until then,
        a replica that does not answer is not considered dead."""
        engine = self._engine
        leader = engine.leader_node
        if leader is None or self.watch.is_dead(leader):
            return
        until = self._clock.monotonic() + min(seconds, _EXCUSED_MAX_S)
        self.watch.extend_deadline(2 * seconds, until)
        if engine.is_leader:
            engine.extend_deadline(2 * seconds, until)
        else:
            engine.election_deadline += min(2 * seconds, _EXCUSED_MAX_S)

    def excuse(self, seconds: float) -> None:
        """Extend the timeouts by a time for which this replica was late. Its peers' messages may still be unread."""
        engine, now = self._engine, self._clock.monotonic()
        engine.extend_deadline(seconds, now)
        self.watch.extend_deadline(seconds, now)
        if engine.leader_node is not None and self.follows(engine.leader_node):
            latest = now + engine.timeouts.usual_s * engine.timeouts.factor
            engine.election_deadline = max(engine.election_deadline, min(engine.election_deadline + seconds, latest))

    def note_slow_disk(self) -> None:
        """Stand later than the other replicas for a while, because every write would wait for this disk."""
        self._reluctant_until = self._clock.monotonic() + _RELUCTANT_S

    def pull_in(self, min_ms: int, max_ms: int, *, keep_earlier: bool = True) -> None:
        """Set the election deadline to a random time between ``min_ms`` and ``max_ms`` from now, stretched by the
        factor of the timeouts. With ``keep_earlier``, an earlier deadline stays."""
        wait_ms = self._engine.timeouts.factor * (min_ms + (max_ms - min_ms) * self._rand.random())
        deadline = self._clock.monotonic() + wait_ms / 1000
        if keep_earlier:
            deadline = min(deadline, self._engine.election_deadline)
        self._engine.election_deadline = deadline

    # -- messages ----------------------------------------------------------------------------------------------

    def on_pre_vote(self, peer_id: int, term: int, ask: raft_pb2.PreVote) -> None:
        engine = self._engine
        last_index, last_term = self._standing()
        self.watch.on_standing(peer_id, term)
        # A slow replica may read the answer that wins its own pre-vote, and a peer's question, in the same step.
        stands = self._pre_votes.won(engine.term, self._peers.voters)
        is_vacant = term + 1 > engine.term and not self._leader_lives() and not stands
        granted = is_vacant and (ask.last_term, ask.last_index) >= (last_term, last_index)
        if (
            granted
            and self._pre_votes.open
            and (ask.last_term, ask.last_index, peer_id) > (last_term, last_index, self._my_id)
        ):
            # Both replicas hold a pre-vote at the same time. Only one of them goes on, so that the votes are not split.
            self._pre_votes.close()
        if granted and not self._pre_votes.open:
            self._give_way()
        elif is_vacant and not granted and (self._is_electing() or self._waits_longer()):
            engine.election_deadline = _AT_ONCE_S
        reply = raft_pb2.PreVoteReply(seq=ask.seq, granted=granted)
        self._send(peer_id, raft_pb2.RaftMessage(term=engine.term, pre_vote_reply=reply))

    def on_pre_vote_reply(self, peer_id: int, term: int, reply: raft_pb2.PreVoteReply) -> None:
        if term > self._engine.term:
            self.enter(term)
        elif reply.granted:
            self._pre_votes.on_granted(peer_id, reply.seq)

    def on_request_vote(self, peer_id: int, term: int, ask: raft_pb2.RequestVote) -> None:
        if self._leader_lives() and not ask.transfer:
            return
        self._engine.deliver(
            self._peers[peer_id],
            {
                "type": "request_vote",
                "term": term,
                "last_log_index": ask.last_index,
                "last_log_term": ask.last_term,
            },
        )

    def on_vote(self, peer_id: int, term: int) -> None:
        if term != self._engine.term or peer_id not in self._peers.voters:
            return
        if self._votes[0] != term:
            self._votes = (term, set())
        if peer_id in self._votes[1]:
            return
        self._votes[1].add(peer_id)
        self._engine.deliver(self._peers[peer_id], {"type": "response_vote", "term": term})

    def enter(self, term: int) -> None:
        """Adopt the later term of a peer."""
        if self._engine.is_leader:
            self.postpone()
        self._pre_votes.close()
        self._engine.enter(term)

    def leader_heard(self, peer_id: int, term: int) -> None:
        self._hastened_retries = 0
        self.eager = self._gave_way = self._has_yielded = False
        self._pre_votes.leader_heard()
        self.watch.on_heard(term, peer_id)

    def follows(self, peer_id: int) -> bool:
        """Whether this replica follows that peer, and only the election timeout would make it stand for election."""
        engine = self._engine
        return (
            engine.leader_node == peer_id
            and not engine.asked_to_stand
            and engine.election_deadline != NEVER_S
            and not self.watch.is_dead(peer_id)
        )

    def postpone(self) -> None:
        """Start the election timeout again."""
        self.pull_in(self._config.election_min_ms, self._config.election_max_ms, keep_earlier=False)

    # -- internals ---------------------------------------------------------------------------------------------

    def _why_standing(self) -> str:
        _, leader = self.watch.heard
        if self.for_transfer:
            return "{} handed over"
        if not leader:
            return "it had heard no leader since its start"
        return "the connection to {} broke" if self.watch.is_dead(leader) else "{} stopped answering"

    def _give_way(self) -> None:
        """Give a peer whose pre-vote was granted the time to ask for the vote."""
        engine, config = self._engine, self._config
        soon_s = engine.timeouts.factor * config.hastened_retry_min_ms / 1000
        is_soon = engine.election_deadline < self._clock.monotonic() + soon_s
        # Only once, so that a peer that can never win does not keep this replica from standing.
        if is_soon and not engine.asked_to_stand and not self._gave_way:
            self._gave_way = True
            self.pull_in(config.hastened_retry_min_ms, config.hastened_retry_max_ms, keep_earlier=False)

    def _is_electing(self) -> bool:
        """Whether this follower is in the first rounds of a hastened election."""
        return (
            (self.eager or self._hastened_retries > 0)
            and self._engine.role is RaftRole.FOLLOWER
            and self._pre_votes.rounds <= _RETRIES_HASTENED
        )

    def _waits_longer(self) -> bool:
        """Whether this follower still waits for its leader, with a stretched timeout."""
        engine = self._engine
        return engine.timeouts.factor > 1 and engine.leader_node is not None and self.follows(engine.leader_node)

    def _standing(self) -> tuple[int, int]:
        last_index = self._engine.last_index
        last_term = self._engine.term_at(last_index)
        assert last_term is not None
        return last_index, last_term

    def _leader_lives(self) -> bool:
        return self._engine.is_leader or self.watch.alive(self._engine.term)
