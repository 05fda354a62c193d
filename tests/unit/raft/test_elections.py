"""Nothing disturbs a cluster that has a leader. The tests cover pre-vote, leader stickiness, check-quorum and
leadership transfer in virtual time."""

from __future__ import annotations

import pytest

from controlplane.base.errors import StatusError
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import NextIndex, PreVote, RaftMessage, RequestVote
from controlplane.raft.config import RaftConfig
from controlplane.raft.types import Applied, Outcome
from tests.unit.raft.fleet import Fleet, member

STEP_DOWN_S = RaftConfig().step_down_ms / 1000


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_replica_that_returns_from_isolation_does_not_disrupt_the_leader(seed: int) -> None:
    fleet = Fleet(3, seed=seed)
    leader = fleet.elect()
    term = fleet.cores[leader].engine.term
    lonely = leader % 3 + 1
    fleet.isolate(lonely)
    fleet.pass_time(10)
    assert fleet.cores[lonely].engine.term == term
    fleet.cut.clear()
    fleet.pass_time(3)
    assert fleet.led == [(leader, term)]
    assert fleet.cores[lonely].engine.leader == leader


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_leader_stays_when_two_replicas_cannot_reach_each_other(seed: int) -> None:
    fleet = Fleet(3, seed=seed)
    leader = fleet.elect()
    end = leader % 3 + 1
    fleet.cut_both(leader, end)
    fleet.pass_time(60)
    assert len(fleet.led) == 1
    middle = ({1, 2, 3} - {leader, end}).pop()
    told = fleet.put(middle, b"w")
    fleet.pass_time(0.1)
    assert isinstance(told[0], Applied)


@pytest.mark.parametrize("deaf", [True, False])
def test_a_leader_with_a_one_way_partition_steps_down_within_an_election_timeout(deaf: bool) -> None:
    fleet = Fleet(3)
    old = fleet.elect()
    others = {1, 2, 3} - {old}
    fleet.cut |= {(o, old) for o in others} if deaf else {(old, o) for o in others}
    fleet.pass_time(STEP_DOWN_S + 0.06)
    assert not fleet.cores[old].engine.is_leader
    fleet.pass_time(2.5)
    assert fleet.leader() != old
    fleet.cut.clear()
    fleet.pass_time(2)
    leader = fleet.leader()
    assert {c.engine.leader for c in fleet.cores.values()} == {leader}


def test_a_follower_that_cannot_hear_its_leader_does_not_disrupt_the_others() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    fleet.cut.add((leader, leader % 3 + 1))
    fleet.pass_time(20)
    assert len(fleet.led) == 1


def test_two_leaders_never_overlap_when_the_old_one_is_cut_off() -> None:
    fleet = Fleet(5)
    old = fleet.elect()
    fleet.isolate(old)
    for _ in range(300):
        fleet.clock.advance(0.01)
        fleet.settle()
        assert len([n for n, c in fleet.cores.items() if c.engine.is_leader]) <= 1
    assert len(fleet.led) == 2


@pytest.mark.parametrize("seed", range(1, 6))
def test_the_death_of_the_leader_starts_an_election_at_once(seed: int) -> None:
    fleet = Fleet(3, seed=seed)
    old = fleet.elect()
    fleet.kill(old)
    fleet.pass_time(0.3)
    assert fleet.leader() != old


def test_a_vote_is_refused_while_the_leader_is_alive_except_in_a_leader_transfer() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    a, b = sorted({1, 2, 3} - {leader})
    term = fleet.cores[leader].engine.term
    ask = RequestVote(last_index=1_000, last_term=term)
    for target in (leader, a):
        fleet.cores[target].receive(b, RaftMessage(term=term + 1, request_vote=ask))
    fleet.settle()
    assert {c.engine.term for c in fleet.cores.values()} == {term}
    ask.transfer = True
    fleet.cores[a].receive(b, RaftMessage(term=term + 1, request_vote=ask))
    fleet.settle(1)
    assert fleet.cores[a].engine.term == term + 1


def test_a_replica_stuck_in_a_later_term_rejoins_the_cluster() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    stuck = leader % 3 + 1
    fleet.cores[stuck].engine._elections.enter(50)
    fleet.pass_time(3)
    assert {c.engine.leader for c in fleet.cores.values()} == {fleet.leader()}
    assert fleet.cores[stuck].engine.term > 50


def test_a_leader_that_sees_a_later_term_steps_down() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    news = RaftMessage(term=9, next_index=NextIndex(next_index=1))
    fleet.cores[leader].receive(leader % 3 + 1, news)
    fleet.settle(1)
    assert fleet.cores[leader].engine.term == 9
    assert not fleet.cores[leader].engine.is_leader


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_leader_transfer_loses_no_write(seed: int) -> None:
    fleet = Fleet(3, seed=seed)
    leader = fleet.elect()
    target = leader % 3 + 1
    moved: list[StatusError | None] = []
    writes: list[list[Outcome]] = [fleet.put(n, f"a{n}".encode()) for n in (1, 2, 3)]
    fleet.cores[leader].transfer(target, deadline=fleet.clock.monotonic() + 5, done=moved.append)
    writes += [fleet.put(n, f"b{n}".encode()) for n in (1, 2, 3)]
    fleet.pass_time(0.05)
    assert moved == [None]
    assert fleet.leader() == target
    fleet.pass_time(0.05)
    assert all(isinstance(told[0], Applied) for told in writes)


def test_the_first_follower_with_the_whole_log_takes_over_unless_a_successor_was_named() -> None:
    """Regression: writes waited up to half a second for a successor with a slow disk, while another replica was
    ready."""
    fleet = Fleet(3)
    leader = fleet.elect()
    quick, slow = sorted({1, 2, 3} - {leader})
    fleet.cut.add((leader, slow))
    told = fleet.put(leader, b"w")
    fleet.settle(1)
    moved: list[StatusError | None] = []
    fleet.cores[leader].transfer(None, deadline=fleet.clock.monotonic() + 5, done=moved.append)
    fleet.pass_time(0.05)
    assert moved == [None]
    assert fleet.leader() == quick
    assert isinstance(told[0], Applied)


def test_a_silent_successor_is_replaced_by_the_next_unless_it_was_named() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    other, first_choice = sorted({1, 2, 3} - {leader})
    fleet.cut.add((leader, first_choice))
    moved: list[StatusError | None] = []
    fleet.cores[leader].transfer(None, deadline=fleet.clock.monotonic() + 5, done=moved.append)
    fleet.pass_time(0.3)
    assert moved == [None]
    assert fleet.leader() == other


def test_a_leader_stays_if_its_successor_does_not_answer() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    target = leader % 3 + 1
    moved: list[StatusError | None] = []
    fleet.cut.add((leader, target))
    fleet.cores[leader].transfer(target, deadline=fleet.clock.monotonic() + 5, done=moved.append)
    told = fleet.put(leader, b"w")
    fleet.pass_time(0.1)
    assert not told, "the log stands still while the successor is expected"
    fleet.pass_time(0.6)
    assert isinstance(moved[0], StatusError)
    assert isinstance(told[0], Applied)
    assert fleet.leader() == leader


def test_a_leader_does_not_hold_writes_for_a_successor_that_is_far_behind() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    target = leader % 3 + 1
    fleet.cut.add((leader, target))
    for n in range(30):
        fleet.put(leader, f"w{n}".encode())
        fleet.settle()
    fleet.cores[leader].transfer(target, deadline=fleet.clock.monotonic() + 1, done=lambda error: None)
    told = fleet.put(leader, b"last")
    fleet.pass_time(0.05)
    assert isinstance(told[0], Applied)


def test_a_leader_that_loses_its_quorum_in_a_transfer_fails_it_in_time_and_does_not_spin() -> None:
    """Regression: the caller waited beyond its deadline, and the replica's event loop used a whole processor."""
    fleet = Fleet(3)
    leader = fleet.elect()
    core = fleet.cores[leader]
    moved: list[StatusError | None] = []
    fleet.isolate(leader)
    core.transfer(leader % 3 + 1, deadline=fleet.clock.monotonic() + 5, done=moved.append)
    fleet.pass_time(0.6)
    assert not core.engine.is_leader
    fleet.pass_time(0.2)
    assert isinstance(moved[0], StatusError)
    assert core.next_wake() > fleet.clock.monotonic()


@pytest.mark.parametrize("slowest", ["the leader", "a follower"])
def test_an_entry_that_is_slow_to_apply_does_not_depose_the_leader(slowest: str) -> None:
    """Regression: the followers learned of the commit only afterwards, and elected another leader. Each `etcdctl check
    perf` caused an election."""
    fleet = Fleet(3)
    leader = fleet.elect()
    slow = leader if slowest == "the leader" else leader % 3 + 1
    for n, machine in fleet.machines.items():
        machine.takes_s[b"long"] = 5.0 if n == slow else 3.0
    told = fleet.put(leader, b"long", timeout_s=60)
    fleet.pass_time(12)
    assert [type(outcome) for outcome in told] == [Applied]
    assert len(fleet.led) == 1


def test_a_leader_that_is_lost_during_a_slow_apply_is_replaced_afterwards() -> None:
    fleet = Fleet(3)
    old = fleet.elect()
    fleet.taking(b"long", 3.0)
    fleet.put(old, b"long", timeout_s=60)
    fleet.pass_time(1)
    assert all(machine.busy_until_s > fleet.clock.monotonic() for machine in fleet.machines.values())
    fleet.isolate(old)
    fleet.pass_time(12)
    assert fleet.leader() != old


def test_a_slow_apply_does_not_delay_the_replacement_of_a_leader_known_to_be_dead() -> None:
    fleet = Fleet(3)
    old = fleet.elect()
    fleet.taking(b"long", 2.0)
    fleet.put(old, b"long", timeout_s=60)
    while fleet.machines[old].busy_until_s <= fleet.clock.monotonic():
        fleet.settle(1)
    fleet.deliver()
    fleet.kill(old)
    fleet.pass_time(2.3)
    assert fleet.leader() != old


def test_a_leader_that_is_always_busy_still_steps_down_within_an_election_timeout() -> None:
    """Regression: the extensions of the leader's deadline added up, so it would have stayed leader for a minute without
    followers."""
    fleet = Fleet(3)
    old = fleet.elect()
    lonely = old % 3 + 1
    other = ({1, 2, 3} - {old, lonely}).pop()
    fleet.cut_both(old, lonely)
    for n in range(300):
        fleet.taking(b"%d" % n, 0.06)
        fleet.put(old, b"%d" % n)
        fleet.pass_time(0.08)
    assert fleet.cores[old].engine.is_leader
    fleet.cut_both(old, other)
    fleet.pass_time(STEP_DOWN_S + 0.2)
    assert not fleet.cores[old].engine.is_leader


def test_a_restarted_single_voter_leads_soon_after_replaying_its_log() -> None:
    fleet = Fleet(1)
    fleet.elect()
    fleet.acknowledged(1, b"long")
    fleet.settle()
    fleet.join(member(1), [member(1)])
    fleet.taking(b"long", 3.0)
    fleet.pass_time(0.1)
    assert fleet.machines[1].busy_until_s > fleet.clock.monotonic()
    fleet.pass_time(3.0 + RaftConfig().election_max_ms / 1000)
    assert fleet.cores[1].engine.is_leader


def _follower_stands(fleet: Fleet, n: int) -> None:
    """Let a follower's election deadline pass, and run only its step."""
    fleet.cores[n].engine.election_deadline = fleet.clock.monotonic() - 1
    fleet.step(n)


@pytest.mark.parametrize("first_is_lower", [True, False])
def test_a_follower_that_has_just_granted_a_pre_vote_does_not_split_the_votes(first_is_lower: bool) -> None:
    """Its own deadline passed a moment after its answer. Then both followers stood, and both had to wait again."""
    fleet = Fleet(3)
    old = fleet.elect()
    term = fleet.cores[old].engine.term
    first, second = sorted({1, 2, 3} - {old}, reverse=not first_is_lower)
    fleet.kill(old)
    _follower_stands(fleet, first)
    fleet.deliver()
    fleet.step(second)
    fleet.clock.advance(RaftConfig().hasten_max_ms / 1000)
    fleet.step(second)
    fleet.settle(8)
    assert fleet.led[-1] == (first, term + 1)


def test_a_follower_with_the_longer_log_campaigns_as_soon_as_it_refuses_a_pre_vote() -> None:
    """Its first pre-vote came before the other follower knew of the leader's death, and then both waited."""
    fleet = Fleet(3)
    old = fleet.elect()
    ahead, behind = sorted({1, 2, 3} - {old})
    fleet.cut_both(old, behind)
    fleet.put(old, b"w")
    fleet.settle()
    fleet.isolate(old)
    fleet.cores[ahead].peer_died(old)
    _follower_stands(fleet, ahead)
    fleet.settle()
    fleet.kill(old)
    fleet.cores[ahead].engine.election_deadline = fleet.clock.monotonic() + 0.1
    _follower_stands(fleet, behind)
    fleet.settle(8)
    assert fleet.cores[ahead].engine.is_leader


def test_a_follower_yields_only_once_to_a_peer_that_never_campaigns() -> None:
    fleet = Fleet(3)
    old = fleet.elect()
    waiting, asking = sorted({1, 2, 3} - {old})
    fleet.kill(old)
    engine = fleet.cores[waiting].engine
    ask = RaftMessage(term=engine.term, pre_vote=PreVote(last_index=engine.last_index, last_term=engine.term, seq=1))
    for _ in range(15):
        fleet.cores[waiting].receive(asking, ask)
        fleet.step(waiting)
        fleet.clock.advance(0.01)
    assert any(message.HasField("pre_vote") for message in fleet.wires[waiting, asking])


@pytest.mark.quick
def test_a_very_slow_apply_delays_the_replacement_of_a_lost_leader_by_at_most_ten_seconds() -> None:
    fleet = Fleet(3)
    old = fleet.elect()
    fleet.taking(b"long", 60.0)
    fleet.put(old, b"long", timeout_s=600)
    fleet.pass_time(0.3)
    assert all(machine.busy_until_s > fleet.clock.monotonic() for machine in fleet.machines.values())
    fleet.isolate(old)
    for _ in range(70):
        fleet.clock.advance(1)
        fleet.settle(1)
    fleet.pass_time(3)
    assert fleet.leader() != old
