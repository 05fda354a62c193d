"""The core's step function in three replicas whose messages the test delivers: reads, writes, leadership, order of
syncs."""

from __future__ import annotations

from collections import deque

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import StatusError
from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION, record_of
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Forward, RaftMessage
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core, Ready
from controlplane.raft.types import Applied, Member, NeverSent, Outcome, RemoveMember, UnknownOutcome
from tests.unit.raft.fleet import Fleet, ready_of
from tests.unit.raft.memory import memory_journal
from tests.unit.raft.toy import ToyMachine

MEMBERS = [Member(n, f"r{n}", "", "") for n in (1, 2, 3)]


class Trio:
    """Three cores and the messages between them."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.machines = {n: ToyMachine() for n in (1, 2, 3)}
        self.cores = {
            n: Core(
                config=RaftConfig(),
                me=MEMBERS[n - 1],
                members=MEMBERS,
                journal=memory_journal(),
                state_machine=self.machines[n],
                clock=self.clock,
                rand=SeededRand(n),
            )
            for n in (1, 2, 3)
        }
        self.wires: dict[tuple[int, int], deque[RaftMessage]] = {}
        self.cut: set[tuple[int, int]] = set()
        self.leadership: list[tuple[int, int, bool]] = []
        for a in (1, 2, 3):
            for b in (1, 2, 3):
                if a != b:
                    self.wires[a, b] = deque()
                    self.cores[a].link_up(b)

    def step(self, n: int) -> Ready:
        ready = ready_of(self.cores[n])
        for peer, message in (*ready.messages_before_sync, *ready.messages):
            self.wires[n, peer].append(message)
        for done, outcome in ready.outcomes:
            done(outcome)
        for read_done, result in ready.reads:
            read_done(result)
        for transfer_done, error in ready.transfers:
            transfer_done(error)
        self.leadership += [(n, term, leading) for term, leading in ready.leadership]
        return ready

    def settle(self, rounds: int = 8) -> None:
        """Run everything that needs no time."""
        for _ in range(rounds):
            for (a, b), wire in self.wires.items():
                while wire:
                    message = wire.popleft()
                    if (a, b) not in self.cut:
                        self.cores[b].receive(a, message)
            for n in (1, 2, 3):
                self.step(n)

    def pass_time(self, seconds: float) -> None:
        end = self.clock.monotonic() + seconds
        while self.clock.monotonic() < end:
            self.clock.advance(0.02)
            self.settle(4)

    def elect(self) -> int:
        self.pass_time(2.5)
        (leader,) = [n for n, c in self.cores.items() if c.engine.is_leader]
        return leader

    def isolate(self, n: int) -> None:
        self.cut |= {pair for pair in self.wires if n in pair}

    def propose(self, n: int, payload: bytes, timeout_s: float = 5.0) -> list[Outcome]:
        told: list[Outcome] = []
        deadline = self.clock.monotonic() + timeout_s
        self.cores[n].propose(payload, request_id=payload.ljust(16), deadline=deadline, done=told.append)
        return told

    def read(self, n: int, timeout_s: float = 5.0) -> list[int | StatusError]:
        told: list[int | StatusError] = []
        self.cores[n].read(deadline=self.clock.monotonic() + timeout_s, done=told.append)
        return told


def test_an_entry_has_the_newest_format_that_all_other_members_support() -> None:
    trio = Trio()
    leader = trio.elect()
    other = leader % 3 + 1
    core = trio.cores[leader]

    def newest() -> int:
        trio.propose(leader, b"w")
        trio.settle()
        command = core.engine.entries(core.engine.last_index, core.engine.last_index + 1)[0][0]
        return Batch.FromString(command[1:]).format_version

    assert newest() == BATCH_FORMAT_VERSION == 3
    core.link_up(other, revision=2)
    assert newest() == 2
    core.link_up(other, revision=1)
    assert newest() == 1
    core.link_down(other)
    assert newest() == 1, "it comes back as it was"
    core.link_up(other)
    assert newest() == 3


def test_a_write_through_any_replica_is_answered_there_and_applied_everywhere() -> None:
    trio = Trio()
    trio.elect()
    told = [trio.propose(n, f"w{n}".encode()) for n in (1, 2, 3)]
    trio.settle()
    assert all(isinstance(outcomes[0], Applied) for outcomes in told)
    assert trio.machines[1].log == trio.machines[2].log == trio.machines[3].log
    assert sorted(trio.machines[1].log) == [b"w1", b"w2", b"w3"]


def test_a_read_sees_every_write_that_was_answered_before_it() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = leader % 3 + 1
    trio.propose(leader, b"w")
    trio.settle()
    told = trio.read(follower)
    trio.settle()
    assert isinstance(told[0], int)
    assert trio.machines[follower].log == [b"w"]


def test_concurrent_reads_share_one_quorum_round() -> None:
    trio = Trio()
    leader = trio.elect()
    told = [trio.read(leader) for _ in range(50)]
    ready = trio.step(leader)
    probes = [m for _, m in ready.messages_before_sync if m.HasField("probe")]
    assert len(probes) == 2
    trio.settle()
    assert all(isinstance(results[0], int) for results in told)


def test_a_leader_sends_entries_before_its_sync_and_a_follower_acknowledges_after_its_sync() -> None:
    trio = Trio()
    leader = trio.elect()
    trio.propose(leader, b"w")
    ready = trio.step(leader)
    last_index = trio.cores[leader].engine.last_index
    assert [m.append_entries.entries[0].index for _, m in ready.messages_before_sync] == [last_index] * 2
    assert not ready.messages
    follower = leader % 3 + 1
    trio.cores[follower].receive(leader, trio.wires[leader, follower].popleft())
    answer = trio.step(follower)
    assert not answer.messages_before_sync
    assert [m.WhichOneof("body") for _, m in answer.messages] == ["next_index"]


def test_an_entry_is_committed_only_in_a_step_after_the_leader_synced_it() -> None:
    trio = Trio()
    leader = trio.elect()
    told = trio.propose(leader, b"w")
    first = trio.step(leader)
    assert not first.outcomes
    trio.settle()
    assert isinstance(told[0], Applied)
    next_told = trio.propose(leader, b"x")
    assert trio.step(leader).answers_before_sync
    assert next_told == []


def test_messages_of_an_election_are_sent_only_after_the_sync() -> None:
    trio = Trio()
    leader = trio.elect()
    trio.isolate(leader)
    others = [n for n in (1, 2, 3) if n != leader]
    steps: list[tuple[bool, Ready]] = []
    for _ in range(400):
        trio.clock.advance(0.01)
        for n in others:
            before = (trio.cores[n].engine.role, trio.cores[n].engine.term)
            for peer in others:
                wire = trio.wires.get((peer, n), deque())
                while wire:
                    trio.cores[n].receive(peer, wire.popleft())
            ready = trio.step(n)
            steps.append(((trio.cores[n].engine.role, trio.cores[n].engine.term) == before, ready))
    disturbed = [ready for undisturbed, ready in steps if not undisturbed]
    assert any(m.HasField("append_entries") for ready in disturbed for _, m in ready.messages)
    assert not any(ready.answers_before_sync or ready.messages_before_sync for ready in disturbed)


def test_a_single_voter_releases_nothing_before_its_sync() -> None:
    alone = Core(
        config=RaftConfig(),
        me=MEMBERS[0],
        members=MEMBERS[:1],
        journal=memory_journal(),
        state_machine=ToyMachine(),
        clock=(clock := ManualClock()),
        rand=SeededRand(1),
    )
    told: list[Outcome] = []
    alone.propose(b"w", request_id=b"w" * 16, deadline=60.0 + clock.monotonic(), done=told.append)
    durable = 0
    answered = False
    for _ in range(400):
        clock.advance(0.01)
        ready = ready_of(alone)
        assert not ready.answers_before_sync or alone.engine.commit_index <= durable or not alone.engine.is_leader
        answered = answered or any(isinstance(outcome, Applied) for _, outcome in ready.outcomes)
        durable = alone.engine.last_index
    assert answered


def test_a_single_voter_leads_at_once_and_then_is_idle() -> None:
    """No other replica could lead, so there is no election timeout to wait for."""
    journal = memory_journal()
    for index, term in ((1, 0), (2, 1), (3, 1)):
        journal.add(b"\x01", index, term)
    alone = Core(
        config=RaftConfig(),
        me=MEMBERS[0],
        members=MEMBERS[:1],
        journal=journal,
        state_machine=ToyMachine(),
        clock=(clock := ManualClock()),
        rand=SeededRand(1),
    )
    ready_of(alone)
    assert alone.engine.is_leader
    while alone.has_work:
        ready_of(alone)
    assert alone.engine.commit_index == alone.engine.last_index == 4
    assert alone.next_wake() > clock.monotonic()


def test_a_long_log_is_applied_in_steps_before_the_replica_campaigns() -> None:
    fleet = Fleet(3)
    leader = fleet.elect()
    for n in range(60):
        fleet.acknowledged(leader, b"w%d" % n)
    back = leader % 3 + 1
    me = next(m for m in fleet.cores[leader].members if m.id == back)
    for n in list(fleet.cores):
        fleet.kill(n)
    core = fleet.join(me, [me])
    machine = fleet.machines[back]
    for n in range(60):
        machine.takes_s[b"w%d" % n] = 0.03
    assert core.recovering
    steps = 0
    while core.recovering:
        assert core.has_work
        assert not core.engine.is_leader
        before = len(machine.log)
        ready_of(core)
        steps += 1
        assert len(machine.log) - before <= 1, "messages and heartbeats have their turn"
        fleet.clock.advance(max(0.0, machine.busy_until_s - fleet.clock.monotonic()))
    assert steps >= 60
    assert len(machine.log) == 60
    fleet.pass_time(1.5)
    assert core.engine.is_leader


def test_no_read_is_answered_before_the_snapshot_is_loaded() -> None:
    """Regression: the core reported that its state was complete, although the snapshot had not been loaded."""
    fleet = Fleet(3)
    leader = fleet.elect()
    fleet.acknowledged(leader, b"w")
    fleet.pass_time(0.1)
    members, index = list(fleet.cores[leader].members), fleet.cores[leader].engine.commit_index
    back = leader % 3 + 1
    fleet.kill(back)
    core = fleet.join(members[back - 1], members, restoring_to=index)
    told: list[int | StatusError] = []
    core.read(deadline=fleet.clock.monotonic() + 60.0, done=told.append)
    fleet.pass_time(2.0)
    assert fleet.cores[leader].engine.commit_index == index
    assert (told, core.ready) == ([], False)
    core.restored()
    fleet.pass_time(0.1)
    assert (told, core.ready) == ([index], True)


def test_a_leader_that_becomes_the_only_voter_releases_nothing_before_the_change_is_synced() -> None:
    fleet = Fleet(2)
    fleet.pass_time(2.5)
    leader = fleet.leader()
    core = fleet.cores[leader]
    told: list[Outcome] = []
    core.propose(b"w", request_id=b"w" * 16, deadline=60.0 + fleet.clock.monotonic(), done=told.append)
    ready_of(core)  # the write is in the leader's log only
    index = fleet.change(RemoveMember(3 - leader))
    ready = ready_of(core)
    assert core.engine.commit_index == index, (
        "alone it is a majority: the removal is committed in the turn that writes it"
    )
    assert [type(outcome) for _, outcome in ready.outcomes] == [Applied]
    assert not ready.answers_before_sync
    assert not ready.messages_before_sync
    assert any(m.HasField("append_entries") for _, m in ready.messages), "the other one hears of it, after the disk"
    assert ready_of(core).answers_before_sync


def kinds_of(ready: Ready | None) -> list[str | None]:
    assert ready is not None
    return [message.WhichOneof("body") for _, message in ready.messages]


def test_a_read_on_a_follower_needs_no_step_and_no_probe() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = leader % 3 + 1
    trio.read(follower)
    ((_, question),) = trio.cores[follower].advance_reads().messages
    ((_, answer),) = trio.cores[leader].receive_read_message(follower, question).messages
    ((_, index),) = trio.cores[follower].receive_read_message(leader, answer).reads
    assert index == trio.cores[leader].engine.commit_index


def test_a_read_on_the_leader_needs_a_followers_answer_but_no_step() -> None:
    trio = Trio()
    leader = trio.elect()
    trio.read(leader)
    asked = trio.cores[leader].advance_reads()
    assert (kinds_of(asked), asked.reads) == (["probe", "probe"], [])
    follower, probe = asked.messages[0]
    ((_, answer),) = trio.cores[follower].receive_read_message(leader, probe).messages
    assert len(trio.cores[leader].receive_read_message(follower, answer).reads) == 1


def test_a_read_waits_for_the_step_that_is_being_applied() -> None:
    trio = Trio()
    core = trio.cores[trio.elect()]
    ready = core.step()
    assert core.advance_reads() is None
    core.apply(ready)
    assert core.advance_reads() is not None


@pytest.mark.parametrize(
    ("voters", "terms_ahead", "expected"),
    [(3, 0, "read_index_reply"), (3, 1, "probe"), (4, 0, "probe"), (5, 0, "probe")],
)
def test_a_read_request_confirms_the_leader_only_in_the_same_term_and_if_the_two_form_a_majority(
    voters: int, terms_ahead: int, expected: str
) -> None:
    fleet = Fleet(voters)
    leader = fleet.elect()
    core = fleet.cores[leader]
    core.receive(leader % voters + 1, RaftMessage(term=core.engine.term + terms_ahead, read_index={"seq": 7}))
    ready = ready_of(core)
    ready.messages += ready.messages_before_sync
    assert set(kinds_of(ready)) - {"append_entries"} == {expected}


def test_an_isolated_leader_answers_no_read_and_no_write() -> None:
    trio = Trio()
    old = trio.elect()
    trio.isolate(old)
    told_read, told_write = trio.read(old, 2.0), trio.propose(old, b"w", 2.0)
    trio.settle()
    assert (told_read, told_write) == ([], [])
    trio.pass_time(3.0)
    assert isinstance(told_read[0], StatusError)
    assert isinstance(told_write[0], UnknownOutcome)
    assert not trio.cores[old].engine.is_leader


def test_a_write_accepted_by_an_isolated_leader_is_resent_to_the_next_leader() -> None:
    trio = Trio()
    old = trio.elect()
    trio.isolate(old)
    told = trio.propose(old, b"w", 20.0)
    trio.pass_time(3.0)
    trio.cut.clear()
    trio.pass_time(3.0)
    assert isinstance(told[0], Applied)
    assert trio.machines[1].log == [b"w"]


def test_a_write_without_a_leader_is_reported_as_never_sent() -> None:
    trio = Trio()
    for n in (1, 2, 3):
        trio.isolate(n)
    told = trio.propose(1, b"w", 1.0)
    trio.pass_time(1.5)
    assert isinstance(told[0], NeverSent)


def test_leadership_is_announced_after_the_first_commit_of_the_term_and_withdrawn_when_it_ends() -> None:
    trio = Trio()
    old = trio.elect()
    term = trio.cores[old].engine.term
    assert (old, term, True) in trio.leadership
    trio.isolate(old)
    trio.pass_time(2.5)
    assert (old, term, False) in trio.leadership
    winners = [(n, t) for n, t, leading in trio.leadership if leading]
    assert len({t for _, t in winners}) == len(winners)


def test_a_stopping_leader_hands_over_without_an_election_timeout() -> None:
    trio = Trio()
    old = trio.elect()
    trio.cores[old].step_aside()
    trio.clock.advance(0.001)
    trio.settle()
    (new,) = [n for n, c in trio.cores.items() if c.engine.is_leader]
    assert new != old
    assert trio.cores[old].engine.leader == new


def test_a_stopping_leader_does_not_choose_a_successor_that_is_still_loading_its_state() -> None:
    trio = Trio()
    old = trio.elect()
    others = [n for n in (1, 2, 3) if n != old]
    trio.cores[max(others)].engine.hold_back()
    trio.cores[old].step_aside()
    trio.pass_time(0.3)
    assert trio.cores[min(others)].engine.is_leader


def test_a_replica_is_ready_only_after_it_caught_up_with_a_leader() -> None:
    trio = Trio()
    trio.isolate(3)
    trio.elect()
    assert [trio.cores[n].ready for n in (1, 2, 3)] == [True, True, False]
    trio.cut.clear()
    trio.pass_time(2.0)
    assert trio.cores[3].ready


def test_stopping_does_not_make_a_replica_ready() -> None:
    trio = Trio()
    ready = trio.cores[1].abandon("stopped")
    for read_done, result in ready.reads:
        read_done(result)
    assert not trio.cores[1].ready


@pytest.mark.interpreted
def test_the_inbox_is_bounded_while_the_disk_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: while a disk stalled, the messages of peers filled the memory."""
    monkeypatch.setattr("controlplane.raft.core.INBOX_BYTES_MAX", 10_000)
    trio = Trio()
    leader = trio.elect()
    follower = next(n for n in trio.cores if n != leader)
    trio.isolate(follower)
    told = [trio.propose(leader, bytes([n]) * 900) for n in range(40)]
    trio.pass_time(0.5)
    core = trio.cores[follower]
    for wire in (trio.wires[leader, follower],):
        wire.clear()
    entries = trio.cores[leader].engine.entries(1, 10_000)
    for _ in range(20):
        core.receive(leader, RaftMessage(term=1, forward=Forward(proposals=[record_of(b"x", 0, bytes(900))])))
    assert core.dropped > 0
    trio.cut.clear()
    trio.pass_time(2)
    assert all(told)
    assert core.engine.last_index >= len(entries)
    assert trio.machines[follower].log == trio.machines[leader].log


def _heartbeat(trio: Trio, leader: int, follower: int) -> RaftMessage:
    trio.clock.advance(0.11)
    trio.step(leader)
    return trio.wires[leader, follower].pop()


def _heartbeat_interval_ms(trio: Trio, leader: int) -> int:
    engine = trio.cores[leader].engine
    trio.clock.advance(max(0.0, engine.next_wake() - trio.clock.monotonic()) + 0.001)
    trio.step(leader)
    interval_ms = round(1000 * (engine.next_wake() - trio.clock.monotonic()))
    trio.settle()
    return interval_ms


def test_an_idle_leader_sends_fewer_heartbeats_while_all_followers_answer() -> None:
    trio = Trio()
    leader = trio.elect()
    trio.pass_time(1)
    assert _heartbeat_interval_ms(trio, leader) == 100
    trio.propose(leader, b"x")
    trio.settle()
    assert _heartbeat_interval_ms(trio, leader) == 50
    trio.pass_time(1)
    assert _heartbeat_interval_ms(trio, leader) == 100
    trio.isolate(leader % 3 + 1)
    assert [_heartbeat_interval_ms(trio, leader) for _ in range(3)] == [100, 50, 50]


@pytest.mark.parametrize(("heartbeat_ms", "idle_ms"), [(20, 40), (50, 100), (51, 51), (150, 150)])
def test_idle_heartbeats_keep_their_interval_if_the_election_timeout_is_near(heartbeat_ms: int, idle_ms: int) -> None:
    assert RaftConfig(heartbeat_ms=heartbeat_ms).idle_heartbeat_ms == idle_ms


def test_followers_answer_heartbeats_without_steps_and_the_leader_stays() -> None:
    trio = Trio()
    leader = trio.elect()
    term = trio.cores[leader].engine.term
    for _ in range(50):
        trio.clock.advance(0.11)
        trio.step(leader)
        for follower in {1, 2, 3} - {leader}:
            answers = trio.cores[follower].receive_without_step(leader, trio.wires[leader, follower].popleft())
            assert answers is not None
            assert [trio.cores[leader].receive_without_step(follower, answer) for answer in answers] == [[]]
            assert trio.cores[follower].next_wake() >= trio.clock.monotonic() + 0.5
    trio.settle()
    assert {(core.engine.leader, core.engine.term) for core in trio.cores.values()} == {(leader, term)}


def test_a_heartbeat_gets_the_same_answer_with_and_without_a_step() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = leader % 3 + 1
    heartbeat = _heartbeat(trio, leader, follower)
    answers = trio.cores[follower].receive_without_step(leader, heartbeat)
    trio.cores[follower].receive(leader, heartbeat)
    assert answers == [message for _, message in trio.step(follower).messages]


@pytest.mark.parametrize("field", ["term", "prev_index", "prev_term", "commit_index"])
def test_a_heartbeat_that_differs_from_the_followers_state_needs_a_step(field: str) -> None:
    trio = Trio()
    leader = trio.elect()
    follower = leader % 3 + 1
    heartbeat = _heartbeat(trio, leader, follower)
    part = heartbeat if field == "term" else heartbeat.append_entries
    setattr(part, field, getattr(part, field) + 1)
    assert trio.cores[follower].receive_without_step(leader, heartbeat) is None


def test_a_late_heartbeat_of_a_dead_leader_does_not_postpone_the_election() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = leader % 3 + 1
    heartbeat = _heartbeat(trio, leader, follower)
    trio.cores[follower].peer_died(leader)
    assert trio.cores[follower].receive_without_step(leader, heartbeat) is None


def test_only_the_acknowledgement_that_commits_an_entry_needs_a_step() -> None:
    trio = Trio()
    leader = trio.elect()
    first, second = sorted({1, 2, 3} - {leader})
    core = trio.cores[leader]
    told = trio.propose(leader, b"w")
    trio.step(leader)
    for follower in (first, second):
        append = trio.wires[leader, follower].pop()
        assert trio.cores[follower].receive_without_step(leader, append) is None
        trio.cores[follower].receive(leader, append)
        trio.step(follower)
    deciding, late = trio.wires[first, leader].pop(), trio.wires[second, leader].pop()
    assert core.receive_without_step(first, deciding) is None
    core.receive(first, deciding)
    trio.step(leader)
    assert isinstance(told[0], Applied)
    assert core.receive_without_step(second, late) == []
    assert core.engine.lag(second) == 0


def _write_twice(trio: Trio, through: int, *, pause_s: float) -> None:
    for payload in (b"a", b"b"):
        trio.clock.advance(pause_s)
        told = trio.propose(through, payload)
        trio.settle()
        assert isinstance(told[0], Applied)


def test_followers_learn_of_a_single_commit_at_once() -> None:
    trio = Trio()
    _write_twice(trio, trio.elect(), pause_s=0.01)
    assert [machine.log for machine in trio.machines.values()] == [[b"a", b"b"]] * 3


def test_under_load_followers_learn_of_a_commit_with_the_next_entry_or_after_two_milliseconds() -> None:
    trio = Trio()
    leader = trio.elect()
    follower = trio.machines[leader % 3 + 1]
    _write_twice(trio, leader, pause_s=0)
    assert follower.log == [b"a"]
    trio.propose(leader, b"c")
    trio.settle()
    assert follower.log == [b"a", b"b"]
    assert trio.cores[leader].next_wake() <= trio.clock.monotonic() + 0.002
    trio.clock.advance(0.002)
    trio.settle()
    assert follower.log == [b"a", b"b", b"c"]


@pytest.mark.parametrize("place", [0, 1])
def test_a_follower_that_forwarded_a_write_is_sent_its_entry_first(place: int) -> None:
    trio = Trio()
    leader = trio.elect()
    trio.clock.advance(0.2)
    trio.settle()
    writing = sorted({1, 2, 3} - {leader})[place]
    trio.propose(writing, b"a")
    trio.step(writing)
    trio.cores[leader].receive(writing, trio.wires[writing, leader].pop())
    assert trio.step(leader).messages_before_sync[0][0] == writing


def test_a_follower_that_returns_does_not_wait_for_the_next_heartbeat() -> None:
    trio = Trio()
    leader = trio.elect()
    core, follower = trio.cores[leader], leader % 3 + 1
    core.link_down(follower)
    assert core.step().messages_before_sync == []
    core.link_up(follower)
    assert follower in [peer for peer, _ in core.step().messages_before_sync]


def test_under_load_no_client_of_a_follower_waits_for_a_commit_notice() -> None:
    trio = Trio()
    leader = trio.elect()
    writing, reading = sorted({1, 2, 3} - {leader})
    _write_twice(trio, writing, pause_s=0)
    assert trio.machines[reading].log == [b"a"]
    told = trio.read(reading)
    trio.settle()
    assert told == [trio.cores[leader].engine.commit_index]


@pytest.mark.quick
def test_a_read_without_a_leader_wakes_the_replica_and_fails_at_its_deadline() -> None:
    trio = Trio()
    trio.isolate(1)
    told = trio.read(1, 0.01)
    trio.step(1)
    assert trio.cores[1].next_wake() <= trio.clock.monotonic() + 0.01
    trio.clock.advance(0.01)
    trio.step(1)
    assert [type(result) for result in told] == [StatusError]


@pytest.mark.quick
@pytest.mark.parametrize("on_leader", [True, False])
def test_a_read_is_answered_although_its_first_messages_are_lost(on_leader: bool) -> None:
    trio = Trio()
    leader = trio.elect()
    reader = leader if on_leader else leader % 3 + 1
    trio.isolate(reader)
    told = trio.read(reader)
    trio.settle()
    trio.cut.clear()
    trio.pass_time(0.3)
    assert [type(result) for result in told] == [int]


@pytest.mark.quick
def test_a_transfer_to_a_silent_successor_fails_at_its_deadline() -> None:
    trio = Trio()
    leader = trio.elect()
    trio.isolate(target := leader % 3 + 1)
    told: list[StatusError | None] = []
    trio.cores[leader].transfer(target, deadline=trio.clock.monotonic() + 0.1, done=told.append)
    trio.pass_time(0.2)
    assert [type(result) for result in told] == [StatusError]


@pytest.mark.quick
@pytest.mark.parametrize("is_leader", [True, False])
def test_an_earlier_delay_of_a_replica_does_not_excuse_a_later_silence(is_leader: bool) -> None:
    trio = Trio()
    leader = trio.elect()
    engine = trio.cores[n := leader if is_leader else leader % 3 + 1].engine
    engine.excuse(60)
    trio.isolate(n)
    trio.pass_time(2)
    assert engine.leader is None
