"""Proposed writes: who is told which outcome, and that "never sent" is always true."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION, record_of, request_id_of
from controlplane.base.limits import BATCH_BYTES_MAX, BATCH_PROPOSALS_MAX
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Proposal
from controlplane.raft.proposals import Proposals, decode_batch
from controlplane.raft.types import Applied, NeverSent, Outcome, UnknownOutcome

ROUTE = (2, 5, 1)


class Bench:
    def __init__(self, pending_max: int = 100) -> None:
        self.proposals = Proposals(pending_max=pending_max)
        self.told: dict[bytes, list[Outcome]] = {}

    def add(self, request_id: bytes, payload: bytes = b"p", deadline: float = 10.0) -> None:
        told = self.told.setdefault(request_id, [])
        self.proposals.add(payload, request_id, deadline, 7, told.append)

    def settle(self) -> dict[bytes, list[Outcome]]:
        for done, outcome in self.proposals.take_outcomes():
            done(outcome)
        return self.told

    def forwarded(self, now: float = 0.0, route: tuple[int, int, int] = ROUTE) -> list[bytes]:
        return [request_id_of(record) for frame in self.proposals.forward(route, now, 1.0) for record in frame]

    def batch(self) -> list[bytes]:
        made = self.proposals.next_batch()
        return [] if made is None else [p.request_id for p in Batch.FromString(made[0]).proposals]


def test_a_write_that_never_left_the_replica_is_reported_as_never_sent() -> None:
    bench = Bench()
    bench.add(b"a", deadline=1.0)
    bench.proposals.expire(1.0)
    assert isinstance(bench.settle()[b"a"][0], NeverSent)


def test_a_forwarded_write_past_its_deadline_has_an_unknown_outcome() -> None:
    bench = Bench()
    bench.add(b"a", deadline=1.0)
    assert bench.forwarded() == [b"a"]
    bench.proposals.expire(1.0)
    assert isinstance(bench.settle()[b"a"][0], UnknownOutcome)


def test_an_expired_write_of_the_leaders_own_queue_can_no_longer_enter_the_log() -> None:
    bench = Bench()
    bench.proposals.lead([])
    bench.add(b"a", deadline=1.0)
    bench.proposals.accept_own()
    bench.proposals.expire(1.0)
    assert isinstance(bench.settle()[b"a"][0], NeverSent)
    assert bench.batch() == []


def test_a_write_in_the_log_past_its_deadline_has_an_unknown_outcome() -> None:
    bench = Bench()
    bench.proposals.lead([])
    bench.add(b"a", deadline=1.0)
    bench.proposals.accept_own()
    assert bench.batch() == [b"a"]
    bench.proposals.expire(1.0)
    assert isinstance(bench.settle()[b"a"][0], UnknownOutcome)


def test_a_write_that_another_replica_also_proposed_has_an_unknown_outcome() -> None:
    bench = Bench()
    bench.proposals.lead([])
    bench.add(b"a", deadline=1.0)
    bench.proposals.accept_own()
    bench.proposals.accept([record_of(b"a", 0, b"p")])
    bench.proposals.expire(1.0)
    assert isinstance(bench.settle()[b"a"][0], UnknownOutcome)


def test_all_waiters_of_a_request_id_are_answered_whichever_replica_proposed_it() -> None:
    bench = Bench()
    bench.add(b"a")
    bench.add(b"a")
    bench.proposals.applied([Proposal(request_id=b"x"), Proposal(request_id=b"a")], [b"rx", b"ra"], 12)
    assert bench.settle()[b"a"] == [Applied(b"ra", 12), Applied(b"ra", 12)]
    assert len(bench.proposals) == 0


def test_writes_are_resent_at_once_to_a_new_leader_and_later_to_a_silent_one() -> None:
    bench = Bench()
    bench.add(b"a")
    assert bench.forwarded(0.0) == [b"a"]
    bench.add(b"b")
    assert bench.forwarded(0.1) == [b"b"]
    assert bench.forwarded(0.2) == []
    assert bench.forwarded(0.3, (2, 5, 2)) == [b"a", b"b"]
    assert bench.forwarded(1.2, (2, 5, 2)) == []
    assert bench.forwarded(1.3, (2, 5, 2)) == [b"a", b"b"]


def test_a_write_already_in_the_queue_or_the_log_tail_is_not_queued_again() -> None:
    bench = Bench()
    tail = Batch(proposals=[Proposal(request_id=b"a")]).SerializeToString()
    bench.proposals.lead([tail])
    bench.proposals.accept([record_of(b"a", 0, b""), record_of(b"b", 0, b""), record_of(b"b", 0, b"")])
    assert bench.batch() == [b"b"]
    bench.proposals.accept([record_of(b"b", 0, b"")])
    assert bench.batch() == []


def test_a_new_leader_queues_its_own_pending_writes() -> None:
    bench = Bench()
    bench.add(b"a")
    bench.proposals.lead([])
    assert bench.batch() == [b"a"]


def test_batches_are_bounded_in_writes_and_bytes() -> None:
    bench = Bench(pending_max=10_000)
    bench.proposals.lead([])
    bench.proposals.accept(record_of(b"%d" % n, 0, b"") for n in range(BATCH_PROPOSALS_MAX + 1))
    assert [len(bench.batch()), len(bench.batch())] == [BATCH_PROPOSALS_MAX, 1]
    large = b"x" * (BATCH_BYTES_MAX // 2)
    bench.proposals.accept(record_of(b"L%d" % n, 0, large) for n in range(2))
    assert [bench.batch(), bench.batch()] == [[b"L0"], [b"L1"]]


def test_too_many_or_too_large_writes_are_refused_at_once() -> None:
    bench = Bench(pending_max=1)
    bench.add(b"large", b"x" * BATCH_BYTES_MAX)
    bench.add(b"a")
    bench.add(b"b")
    told = bench.settle()
    assert isinstance(told[b"large"][0], NeverSent)
    assert isinstance(told[b"b"][0], NeverSent)
    assert told[b"a"] == []


def test_stopping_gives_every_waiter_the_correct_outcome() -> None:
    bench = Bench()
    bench.add(b"sent")
    bench.forwarded()
    bench.add(b"held")
    bench.proposals.abandon("stopping")
    told = bench.settle()
    assert isinstance(told[b"sent"][0], UnknownOutcome)
    assert isinstance(told[b"held"][0], NeverSent)


def test_an_entry_of_a_newer_format_is_refused() -> None:
    data = Batch(format_version=BATCH_FORMAT_VERSION + 1, proposals=[Proposal(request_id=b"a")]).SerializeToString()
    with pytest.raises(ConfigError, match="a log entry has format 4, this version applies up to 3"):
        decode_batch(data)


def test_the_deadline_of_an_answered_write_causes_no_step() -> None:
    bench = Bench()
    bench.add(b"a", deadline=5.0)
    bench.add(b"b", deadline=6.0)
    bench.proposals.applied([Proposal(request_id=b"a")], [b"reply"], 9)
    bench.proposals.expire(0.0)
    assert bench.proposals.next_deadline() == 6.0


def test_a_write_is_not_sent_again_before_its_own_resend_time() -> None:
    bench = Bench()
    bench.forwarded(now=0.0)
    bench.add(b"a")
    assert bench.forwarded(now=0.9) == [b"a"]
    assert bench.forwarded(now=1.1) == []
    assert bench.forwarded(now=2.0) == [b"a"]


@pytest.mark.quick
def test_a_repeated_write_waits_until_its_own_deadline() -> None:
    bench = Bench()
    bench.add(b"a", deadline=1.0)
    bench.add(b"a", deadline=2.0)
    bench.proposals.expire(1.0)
    assert bench.settle()[b"a"] == []
    bench.proposals.expire(2.0)
    assert len(bench.settle()[b"a"]) == 2
