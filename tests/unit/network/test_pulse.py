"""A node finds silent machines by itself, with a bounded number of probes."""

from __future__ import annotations

import random
from dataclasses import dataclass
from ipaddress import IPv4Address

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.network.pulse import PROBES_MAX, ROUND_S, LinkDefect, Pulse, TcpProbe

FIRST = IPv4Address("240.42.1.0")


@dataclass(eq=False)
class FakeProbe:
    others: Others
    answered_s: float

    def is_answered(self) -> bool:
        return self.others.clock.monotonic() >= self.answered_s

    def close(self) -> None:
        self.others.open.remove(self)


class Others:
    """The other machines, as one node sees them."""

    def __init__(self, count: int = 2, delay_s: float = 0.0, *, pings: bool = False) -> None:
        self.clock, self.delay_s = ManualClock(), delay_s
        self.addresses = [FIRST + 256 * number for number in range(count)]
        self.off: set[IPv4Address] = set()
        self.open: set[FakeProbe] = set()
        self.silent: set[IPv4Address] = set()
        self.dead: set[IPv4Address] = set()
        self.sent = 0
        self.can_send = True
        self.loss, self.chance = 0.0, random.Random(1)
        #: Whether large pings pass, and small ones.
        self.passes = {True: True, False: True}
        self.pulse = Pulse(
            self._send, self._report, clock=self.clock, rand=SeededRand(1), ping=self._ping if pings else None
        )
        self.pulse.follow(self.addresses)

    def _send(self, address: IPv4Address) -> FakeProbe:
        if not self.can_send:
            raise OSError("too many open files")
        self.sent += 1
        is_lost = address in self.off or self.chance.random() < self.loss
        probe = FakeProbe(self, float("inf") if is_lost else self.clock.monotonic() + self.delay_s)
        self.open.add(probe)
        return probe

    def _ping(self, address: IPv4Address, is_large: bool) -> FakeProbe:
        probe = self._send(address)
        probe.answered_s = probe.answered_s if self.passes[is_large] else float("inf")
        return probe

    def _report(self, silent: set[IPv4Address], dead: set[IPv4Address]) -> None:
        self.silent, self.dead = silent, dead

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / ROUND_S)):
            self.clock.advance(ROUND_S)
            self.pulse.step()


def test_a_machine_is_silent_before_a_client_tries_again_and_dead_within_nine_seconds() -> None:
    others = Others()
    others.run(1.0)
    others.off = {FIRST}
    others.run(0.6)
    assert (others.silent, others.dead) == ({FIRST}, set())
    others.run(6.4)
    assert others.dead == set()
    others.run(1.5)
    assert others.dead == {FIRST}


def test_a_machine_that_was_dead_stays_unused_for_longer_than_one_that_was_silent() -> None:
    """Regression: when a lost majority returned, the old endpoints of the rebooted machines refused connections."""
    others = Others(1)
    others.run(1.0)
    for off_s, unused_s in ((10.0, 5.0), (2.0, 0.6)):
        others.off = {FIRST}
        others.run(off_s)
        assert others.pulse.is_isolated
        others.off = set()
        others.run(unused_s)
        assert (others.silent, others.dead, others.pulse.is_isolated) == ({FIRST}, set(), unused_s < 1.0)
        others.run(1.5)
        assert others.silent == set()


def test_a_machine_that_has_never_answered_is_not_silent() -> None:
    others = Others()
    others.off = {FIRST}
    others.run(20.0)
    assert others.silent == set()


def test_a_distant_machine_is_not_silent() -> None:
    others = Others(delay_s=0.4)
    others.run(10.0)
    assert others.silent == set()


def test_a_pause_or_a_failure_of_this_process_makes_no_machine_silent() -> None:
    others = Others()
    others.run(1.0)
    others.off = {FIRST}
    others.run(ROUND_S)
    others.off = set()
    others.clock.advance(60.0)
    others.run(1.0)
    others.can_send = False
    others.run(20.0)
    assert others.silent == set()


def test_a_machine_that_has_left_the_cluster_is_forgotten() -> None:
    others = Others()
    others.run(1.0)
    others.off = {FIRST}
    others.run(1.0)
    others.pulse.follow(others.addresses[1:])
    others.run(1.0)
    assert (others.silent, len(others.open)) == (set(), 1)


def test_a_thousand_machines_cost_a_bounded_number_of_probes_and_a_doubted_one_is_judged_at_once() -> None:
    others = Others(1000)
    others.run(20.0)
    others.off = {FIRST}
    others.pulse.doubt(FIRST)
    others.run(0.6)
    assert others.silent == {FIRST}
    others.off, others.sent = set(others.addresses), 0
    others.run(1000 * ROUND_S)
    assert others.sent <= 1000 * 2 * PROBES_MAX
    assert len(others.open) <= len(others.addresses) * 3
    assert others.silent == others.off


def test_a_refused_connection_is_an_answer() -> None:
    probe = TcpProbe(IPv4Address("127.0.0.1"), IPv4Address("127.254.0.9"))
    try:
        assert probe.is_answered()
    finally:
        probe.close()


def test_a_link_that_drops_large_packets_is_avoided_but_one_that_drops_all_pings_is_not() -> None:
    others = Others(1, pings=True)
    others.run(1.0)
    for large, small, defects in ((False, True, {FIRST: LinkDefect.NARROW}), (False, False, {}), (True, True, {})):
        others.passes = {True: large, False: small}
        others.run(1.5)
        assert (others.pulse.defects(), others.silent, others.dead) == (defects, set(defects), set())
    others.pulse.follow([])
    assert others.open == set()


def test_a_link_that_has_never_passed_large_packets_is_only_reported() -> None:
    others = Others(1, pings=True)
    others.passes[True] = False
    others.run(3.0)
    assert (others.pulse.defects(), others.silent) == ({FIRST: LinkDefect.NARROW}, set())


def test_a_flapping_link_stays_unused_until_it_has_worked_for_six_seconds() -> None:
    others = Others()
    for others.off in (set(), {FIRST}, set(), {FIRST}, set(), set()):
        others.run(2.5)
    assert (others.pulse.defects(), others.silent, others.pulse.unreached) == ({FIRST: LinkDefect.UNSTABLE}, {FIRST}, 1)
    others.run(1.5)
    assert (others.silent, others.pulse.unreached) == (set(), 0)


def test_a_mild_loss_is_tolerated_and_a_heavy_one_is_avoided() -> None:
    others = Others(1)
    for others.loss, silent in ((0.02, set()), (0.3, {FIRST})):
        for _ in range(100):
            others.run(3.0)
            assert others.silent == silent


def test_a_lone_node_avoids_machines_that_have_never_answered_until_it_has_company() -> None:
    others = Others()
    others.off = {FIRST}
    for others.pulse.expects_answers, silent in ((True, {FIRST}), (False, set())):
        others.run(1.0)
        assert others.silent == silent


def test_an_agent_that_starts_behind_a_partition_knows_that_it_is_isolated() -> None:
    """Regression: it counted as connected, and drew the clients of the movable address to its machine."""
    others = Others()
    others.off = set(others.addresses)
    assert not others.pulse.is_isolated
    others.run(1.0)
    assert (others.pulse.is_isolated, others.silent) == (True, set())


def test_the_time_until_a_machine_is_dead_can_be_shortened() -> None:
    others = Others()
    others.pulse.dead_s = 2.0
    others.run(1.0)
    others.off = {FIRST}
    others.run(1.8)
    assert others.dead == set()
    others.run(0.9)
    assert others.dead == {FIRST}
