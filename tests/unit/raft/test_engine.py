"""The engine with single messages: the mistakes that it must never make, whatever a peer sends."""

from __future__ import annotations

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import CorruptStateError
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft.config import RaftConfig
from controlplane.raft.types import RaftRole
from tests.unit.raft.engine_support import Bench


def test_a_voter_that_answers_twice_is_counted_once() -> None:
    bench = Bench()
    term = bench.stand()
    bench.vote(2, term)
    bench.vote(2, term)
    assert bench.engine.role is RaftRole.CANDIDATE
    bench.vote(3, term)
    assert bench.engine.is_leader


def test_a_vote_of_an_earlier_term_does_not_count() -> None:
    bench = Bench()
    old = bench.stand()
    new = bench.stand()
    bench.vote(2, old)
    bench.vote(3, old)
    assert bench.engine.role is RaftRole.CANDIDATE
    bench.vote(2, new)
    bench.vote(3, new)
    assert bench.engine.is_leader


def test_an_acknowledgement_of_another_term_commits_nothing() -> None:
    bench = Bench()
    term = bench.lead()
    for peer in (2, 3, 4):
        bench.ack(peer, term - 1, bench.engine.last_index)
    bench.tick()
    assert bench.engine.commit_index == 1
    for peer in (2, 3):
        bench.ack(peer, term, bench.engine.last_index)
    bench.tick()
    assert bench.engine.commit_index == bench.engine.last_index


def test_a_resent_prefix_never_shortens_the_log() -> None:
    bench = Bench()
    entries = [(1, bytes([n])) for n in range(10)]
    bench.append(2, 1, (1, 0), entries, commit=11)
    bench.tick()
    answer = bench.append(2, 1, (1, 0), entries[:3], commit=11)
    assert answer is not None
    assert (answer.success, answer.next_index) == (True, 5)
    assert bench.data() == [data for _, data in entries]
    assert bench.engine.commit_index == 11


def test_a_conflicting_tail_is_replaced() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [(1, b"a"), (1, b"b"), (1, b"c")])
    bench.append(3, 2, (2, 1), [(2, b"B")])
    assert bench.data() == [b"a", b"B"]


def test_an_unverified_tail_is_not_committed_by_a_heartbeat() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [(1, b"a"), (1, b"stale")])
    bench.append(3, 2, (2, 1), [], commit=50)
    bench.tick()
    assert bench.engine.commit_index == 2
    assert [data for _, _, data in bench.applied] == [None, b"a"]


def test_the_heartbeat_to_a_follower_that_needs_a_snapshot_commits_nothing() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [(1, b"stale")])
    bench.engine.receive(3, raft_pb2.RaftMessage(term=2, leader_alive=raft_pb2.LeaderAlive(seq=4)))
    bench.tick()
    assert bench.engine.commit_index == 1
    assert bench.engine.leader == 3
    ((peer, answer),) = [(p, m.next_index) for p, m in bench.engine.take_messages() if m.HasField("next_index")]
    assert (peer, answer.next_index, answer.success, answer.reset) == (3, 2, False, False)


def test_a_leader_that_contradicts_a_committed_entry_stops_the_replica() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [(1, b"a")], commit=2)
    with pytest.raises(CorruptStateError, match="diverged"):
        bench.append(3, 2, (1, 0), [(2, b"A")])


def test_two_leaders_in_one_term_stop_the_replica() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [])
    with pytest.raises(CorruptStateError, match="two leaders in term 1"):
        bench.append(3, 1, (1, 0), [])


def test_a_mismatch_is_answered_with_the_start_of_the_conflicting_term() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [(1, bytes([n])) for n in range(20)], commit=5)
    answer = bench.append(3, 3, (15, 2), [(3, b"x")])
    assert answer is not None
    assert (answer.reset, answer.success, answer.next_index) == (True, False, 6)


def test_a_leader_ignores_a_stale_request_to_rewind() -> None:
    bench = Bench()
    term = bench.lead()
    rewind = raft_pb2.RaftMessage(term=term, next_index=raft_pb2.NextIndex(next_index=1, reset=True, seq=1))
    bench.engine.take_messages()
    bench.clock.advance(0.06)
    bench.tick()
    bench.engine.take_messages()
    bench.engine.receive(
        2, raft_pb2.RaftMessage(term=term, next_index=raft_pb2.NextIndex(next_index=2, reset=True, seq=1))
    )
    bench.clock.advance(0.001)
    bench.tick()
    resent = [m for p, m in bench.engine.take_messages() if p == 2]
    assert [len(m.append_entries.entries) for m in resent] == [1]
    bench.engine.receive(2, rewind)
    bench.clock.advance(0.001)
    bench.tick()
    assert bench.engine.take_messages() == []


def test_entries_in_flight_are_not_resent_when_an_earlier_entry_is_acknowledged() -> None:
    """Regression: a follower that was one write behind received every entry two or three times."""
    bench = Bench()
    term = _lead_settled(bench)
    last = bench.engine.last_index
    for data in (b"one", b"two"):
        bench.engine.append(data)
        bench.tick()
    _appends(bench, 2)
    bench.ack(2, term, last + 1)
    bench.engine.append(b"three")
    bench.tick()
    assert [entry.data for append in _appends(bench, 2) for entry in append.entries] == [b"three"]


def test_a_follower_with_a_longer_log_does_not_move_its_next_index_beyond_the_leaders_log() -> None:
    bench = Bench()
    term = bench.lead()
    bench.engine.receive(
        2, raft_pb2.RaftMessage(term=term, next_index=raft_pb2.NextIndex(next_index=500, reset=True, seq=1))
    )
    bench.clock.advance(0.06)
    bench.tick()
    sent = [m.append_entries for p, m in bench.engine.take_messages() if p == 2 and m.HasField("append_entries")]
    assert sent[-1].prev_index == bench.engine.last_index


def test_a_leader_without_a_quorum_steps_down_before_anyone_can_be_elected() -> None:
    bench = Bench()
    bench.lead()
    bench.clock.advance(RaftConfig().step_down_ms / 1000 + 0.001)
    bench.tick()
    assert not bench.engine.is_leader
    assert bench.engine.leader is None
    assert bench.engine.next_wake() >= bench.clock.monotonic() + 0.5


def test_the_death_of_the_leader_moves_the_election_deadline_forward() -> None:
    bench = Bench()
    bench.append(2, 1, (1, 0), [])
    bench.engine.peer_died(3)
    assert bench.engine.next_wake() > bench.clock.monotonic() + 0.4
    bench.engine.peer_died(2)
    assert bench.clock.monotonic() + 0.004 < bench.engine.next_wake() < bench.clock.monotonic() + 0.036


def test_a_vote_is_given_once_per_term() -> None:
    bench = Bench()
    for peer in (2, 3):
        ask = raft_pb2.RequestVote(last_index=5, last_term=1)
        bench.engine.receive(peer, raft_pb2.RaftMessage(term=7, request_vote=ask))
    votes = [peer for peer, m in bench.engine.take_messages() if m.HasField("vote")]
    assert votes == [2]
    assert bench.journal.getVotedForNodeId() == f"{2:016x}"


@pytest.mark.parametrize(
    ("last_index", "last_term", "is_granted"), [(9, 1, False), (2, 2, False), (3, 2, True), (2, 3, True)]
)
def test_a_vote_is_refused_to_a_candidate_with_an_older_log(last_index: int, last_term: int, is_granted: bool) -> None:
    """A pre-vote has the same rule, but the voter's log may grow after it, and a leader transfer has no pre-vote."""
    bench = Bench()
    bench.append(2, 2, (1, 0), [(1, b"a"), (2, b"b")])
    ask = raft_pb2.RequestVote(last_index=last_index, last_term=last_term, transfer=True)
    bench.engine.receive(3, raft_pb2.RaftMessage(term=4, request_vote=ask))
    assert any(message.HasField("vote") for _, message in bench.engine.take_messages()) == is_granted


def test_during_a_sync_an_entry_of_an_earlier_term_is_not_committed_by_counting() -> None:
    """Figure 8 of the Raft paper: a later leader may replace an old entry, although a majority holds it."""
    bench = Bench()
    bench.append(2, 1, (1, 0), [(1, b"old")])
    term = bench.lead()
    bench.tick()

    def commit_index_after_acknowledgements(index: int) -> int:
        for peer in (2, 3, 4):
            bench.engine.commit_acknowledged(peer, term, raft_pb2.NextIndex(next_index=index + 1, success=True))
        return bench.engine.commit_index

    assert commit_index_after_acknowledgements(2) == 1
    assert commit_index_after_acknowledgements(3) == 3


def test_an_exception_of_the_state_machine_propagates() -> None:
    bench = Bench(members=1)

    def broken(index: int, term: int, data: bytes | None) -> None:
        raise CorruptStateError("disagree")

    bench.engine._apply_entry = broken
    bench.clock.advance(1.1)
    with pytest.raises(CorruptStateError, match="disagree"):
        bench.tick()


def test_an_unknown_kind_of_entry_is_never_applied() -> None:
    bench = Bench(members=1)
    bench.clock.advance(1.1)
    bench.tick()
    bench.journal.add(b"\x03evil", bench.engine.last_index + 1, bench.engine.term)
    with pytest.raises(CorruptStateError, match="unknown kind"):
        bench.tick()


def test_a_write_given_to_a_leader_that_steps_down_in_the_same_tick_is_dropped_for_good() -> None:
    b = Bench()
    term = b.lead()
    last = b.engine.last_index
    b.clock.advance(60)  # no follower has answered for this long
    b.engine.append(b"left over")
    b.engine.tick()
    assert (b.engine.is_leader, b.engine.last_index) == (False, last)
    b.append(leader=2, term=term + 1, prev=(1, 0), entries=[(term + 1, b"x")])
    b.engine.tick()
    assert b.engine.entries(2, 9) == [(b"\x00x", 2, term + 1)]


def _appends(bench: Bench, peer: int) -> list[raft_pb2.AppendEntries]:
    sent = bench.engine.take_messages()
    return [m.append_entries for to, m in sent if to == peer and m.HasField("append_entries")]


def _majority_acks(bench: Bench, term: int) -> None:
    for peer in (2, 3):
        bench.ack(peer, term, bench.engine.last_index)


def _lead_settled(bench: Bench) -> int:
    """Make the engine the leader, commit its first entry, and tell the followers. Return the term."""
    term = bench.lead()
    bench.tick()
    bench.engine.take_messages()
    _majority_acks(bench, term)
    bench.tick()
    bench.engine.take_messages()
    return term


def test_a_new_commit_index_is_sent_at_once_with_the_news_flag() -> None:
    bench = Bench()
    term = _lead_settled(bench)
    bench.engine.append(b"x")
    bench.tick()
    (entries,) = _appends(bench, 4)
    assert (len(entries.entries), entries.news) == (1, False)
    _majority_acks(bench, term)
    bench.tick()
    (news,) = _appends(bench, 4)
    assert (list(news.entries), news.news, news.commit_index) == ([], True, bench.engine.last_index)


def test_entries_of_the_same_tick_carry_the_commit_index_without_an_extra_message() -> None:
    bench = Bench()
    term = _lead_settled(bench)
    bench.engine.append(b"x")
    bench.tick()
    bench.engine.take_messages()
    committed = bench.engine.last_index
    _majority_acks(bench, term)
    bench.engine.append(b"y")
    bench.tick()
    (both,) = _appends(bench, 4)
    assert (len(both.entries), both.news, both.commit_index) == (1, False, committed)


def test_a_due_heartbeat_has_no_news_flag_even_with_a_new_commit_index() -> None:
    """The leader knows from answers whether a majority still follows, so it requests at least one answer in each
    heartbeat interval."""
    bench = Bench()
    term = _lead_settled(bench)
    bench.engine.append(b"x")
    bench.tick()
    bench.engine.take_messages()
    _majority_acks(bench, term)
    bench.clock.advance(0.051)
    bench.tick()
    (heartbeat,) = _appends(bench, 4)
    assert (list(heartbeat.entries), heartbeat.news) == ([], False)


def test_a_message_with_the_news_flag_gets_no_answer_if_the_log_matches() -> None:
    bench = Bench()
    assert bench.append(2, 1, (1, 0), [(1, b"x")], seq=1) is not None
    assert bench.append(2, 1, (2, 1), [], commit=2, seq=2, news=True) is None
    bench.tick()
    assert bench.engine.commit_index == 2
    assert bench.applied[-1] == (2, 1, b"x")
    heartbeat = bench.append(2, 1, (2, 1), [], commit=2, seq=3)
    assert heartbeat is not None
    assert (heartbeat.success, heartbeat.next_index, heartbeat.seq) == (True, 3, 3)


def test_a_message_with_the_news_flag_is_answered_if_the_log_differs_or_the_term_is_over() -> None:
    bench = Bench()
    assert bench.append(2, 3, (1, 0), [(3, b"x")], seq=1) is not None
    shorter = bench.append(2, 3, (5, 3), [], commit=5, seq=2, news=True)
    assert shorter is not None
    assert (shorter.reset, shorter.next_index, shorter.seq) == (True, 3, 2)
    old = bench.append(3, 2, (2, 2), [], commit=1, seq=1, news=True)
    assert old is not None
    assert not old.success
    assert bench.engine.commit_index == 1


def test_a_message_with_entries_is_answered_even_with_the_news_flag() -> None:
    bench = Bench()
    answer = bench.append(2, 1, (1, 0), [(1, b"x")], seq=1, news=True)
    assert answer is not None
    assert answer.success


class Interrupted(ManualClock):
    """A clock that lets another thread of the process run at each reading."""

    def __init__(self) -> None:
        super().__init__()
        self.others = lambda: None

    def monotonic(self) -> float:
        self.others()
        return super().monotonic()


def test_a_replica_in_another_thread_does_not_affect_the_clock_randomness_or_logger() -> None:
    """Regression: while the same process served another cluster, elections used that cluster's clock, and no leader was
    elected."""
    clock = Interrupted()
    other = Bench(clock=ManualClock(start_s=1e6))
    clock.others = other.tick
    one = Bench(clock=clock)
    clock.others = lambda: (other.tick(), Bench(clock=ManualClock(start_s=1e6)))
    term = one.stand()
    for peer in (2, 3):
        one.engine.receive(peer, raft_pb2.RaftMessage(term=term, vote=raft_pb2.Vote()))
    for peer in (2, 3, 4, 5):
        one.engine.peer_alive(peer)
    one.tick()
    assert one.engine.is_leader
    assert one.journal.last_index == 2
