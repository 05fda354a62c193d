"""The machines of a network keep an address on exactly one of them, in virtual time."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from controlplane.qd.machine.movable.abandoned import AbandonedAddress
from controlplane.qd.machine.movable.election import AddressAction, AddressElection, Fitness, Message, MessageKind

FIT = Fitness(127)
STEP_S = 0.01


@dataclass
class Host:
    """A machine, or without an election a foreign host. ``side`` is its part of a partitioned network."""

    election: AddressElection | None
    has_address: bool = False
    is_paused: bool = False
    side: int = 0
    inbox: list[Message | str] = field(default_factory=list)


class Network:
    def __init__(self, *fitness: int, seed: int = 1, loss: float = 0.0) -> None:
        self.now_s, self.moves, self.loss = 0.0, 0, loss
        self.random = random.Random(seed)
        self.hosts: dict[str, Host] = {}
        for name, its in zip("abcdefgh", fitness, strict=False):
            self.boot(name, its)
        self.run(5.0)

    def boot(self, name: str, fitness: int = FIT, *, holds: bool = False) -> None:
        election = AddressElection(name.encode(), fitness, self.now_s, chance=self.random.random(), holds=holds)
        self.hosts[name] = Host(election, has_address=holds)

    def set_fitness(self, name: str, fitness: int) -> None:
        self.hosts[name].election.set_fitness(fitness, self.now_s)

    @property
    def holders(self) -> list[str]:
        return [name for name, host in self.hosts.items() if host.has_address]

    def run(self, seconds: float) -> float:
        """Return for how long no host had the address."""
        gap_s = 0.0
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            for name, host in self.hosts.items():
                self._turn(name, host)
            gap_s += STEP_S * (not self.holders)
        return gap_s

    def _turn(self, name: str, host: Host) -> None:
        inbox, host.inbox = host.inbox, []
        for frame in inbox:
            if frame == "probe" and host.has_address:  # the kernel answers
                self._send(name, "arp")
            elif host.election is not None and frame == "arp":
                self._do(name, host.election.heard_arp(self.now_s))
            elif host.election is not None and isinstance(frame, Message):
                self._do(name, host.election.heard(frame, self.now_s))
        if host.election is not None and self.now_s >= host.election.due_s:
            self._do(name, host.election.tick(self.now_s))

    def _do(self, name: str, steps: list[AddressAction | Message]) -> None:
        host = self.hosts[name]
        for step in steps:
            if step in (AddressAction.TAKE, AddressAction.DROP):
                host.has_address = step is AddressAction.TAKE
                self.moves += host.has_address
            elif step in (AddressAction.PAUSE, AddressAction.RESUME):
                host.is_paused = step is AddressAction.PAUSE
            else:
                self._send(name, {AddressAction.PROBE: "probe", AddressAction.ANNOUNCE: "arp"}.get(step, step))

    def _send(self, name: str, frame: Message | str) -> None:
        for other, host in self.hosts.items():
            if other != name and host.side == self.hosts[name].side and self.random.random() >= self.loss:
                host.inbox.append(frame)


@pytest.mark.quick
@pytest.mark.parametrize("seed", range(10))
def test_the_last_machine_takes_the_address_within_a_second_of_each_failure(seed: int) -> None:
    network = Network(FIT, FIT, FIT, seed=seed)
    for _ in range(2):
        (holder,) = network.holders
        del network.hosts[holder]
        assert network.run(3.0) < 1.0
    assert network.holders == list(network.hosts)


def test_the_address_does_not_move_back_to_a_machine_that_returns() -> None:
    network = Network(FIT, FIT, FIT)
    (first,) = network.holders
    del network.hosts[first]
    network.run(3.0)
    second, moves = network.holders, network.moves
    network.boot(first)
    network.run(10.0)
    assert (network.holders, network.moves) == (second, moves)


@pytest.mark.quick
def test_the_address_stays_while_its_holder_is_upgraded() -> None:
    network = Network(FIT, FIT, FIT)
    (holder,), moves = network.holders, network.moves
    network.hosts[holder].election = None
    network.run(30.0)
    network.boot(holder, holds=True)
    assert (network.run(10.0), network.holders, network.moves) == (0.0, [holder], moves)


@pytest.mark.quick
@pytest.mark.parametrize("fitness", [Fitness.LEAVING, FIT & ~Fitness.SCHEDULABLE, FIT & ~Fitness.ENDPOINTS])
def test_a_holder_pauses_new_connections_and_then_hands_over_without_a_gap(fitness: int) -> None:
    network = Network(FIT, FIT, FIT)
    (holder,) = network.holders
    network.set_fitness(holder, fitness)
    network.run(0.5)
    assert (network.holders, network.hosts[holder].is_paused) == ([holder], True)
    assert network.run(0.6) < 0.05
    assert len(network.holders) == 1
    assert not network.hosts[holder].election.is_involved
    assert not any(host.is_paused for host in network.hosts.values())


@pytest.mark.quick
def test_a_lone_machine_that_leaves_drops_the_address() -> None:
    network = Network(FIT)
    network.set_fitness("a", Fitness.LEAVING)
    network.run(1.0)
    assert (network.holders, network.hosts["a"].election.is_involved) == ([], False)


def test_an_election_of_the_replicas_does_not_move_the_address_but_a_lasting_isolation_does() -> None:
    network = Network(FIT, FIT, FIT)
    (holder,) = network.holders
    network.set_fitness(holder, FIT & ~Fitness.REACHES_API)
    network.run(2.5)
    assert network.holders == [holder]
    network.run(2.0)
    assert holder not in network.holders


def test_the_machine_with_the_endpoint_takes_the_address_first() -> None:
    without = FIT & ~Fitness.ENDPOINTS
    network = Network(FIT, without, without, without)
    network.set_fitness("c", FIT & ~Fitness.REACHES_API)
    network.run(0.5)
    moves = network.moves
    del network.hosts["a"]
    network.run(3.0)
    assert (network.holders, network.moves) == (["c"], moves + 1)


def test_a_machine_that_was_cut_off_alone_gives_the_address_back() -> None:
    network = Network(FIT, FIT, FIT)
    (holder,) = network.holders
    for other in set(network.hosts) - {holder}:
        network.hosts[other].side = 1
        network.run(2.0)
        assert len(network.holders) == 2
        network.hosts[other].side = 0
        network.run(0.5)
        assert network.holders == [holder]


@pytest.mark.quick
def test_no_machine_keeps_or_takes_the_address_of_a_foreign_host() -> None:
    network = Network(FIT, FIT)
    network.hosts["printer"] = Host(None, has_address=True)
    network.run(3.5)
    moves = network.moves
    network.run(120.0)
    assert (network.holders, network.moves) == (["printer"], moves)
    del network.hosts["printer"]
    network.run(5.0)
    assert len(network.holders) == 1


def test_a_release_for_another_machine_is_ignored() -> None:
    election = AddressElection(b"a", FIT, 0.0, chance=0.0)
    assert election.heard(Message(MessageKind.RELEASE, b"b", FIT, 1, b"c"), 0.1) == []


@pytest.mark.parametrize("seed", range(30))
def test_one_machine_holds_the_address_two_seconds_after_random_faults(seed: int) -> None:
    network = Network(*[FIT] * 5, seed=seed, loss=0.3)
    chance = network.random
    for _ in range(15):
        name = chance.choice(sorted(network.hosts))
        match chance.randrange(3):
            case 0:
                network.hosts[name].side = chance.randrange(3)
            case 1:
                network.set_fitness(name, Fitness.STAYING | chance.randrange(64))
            case 2:
                network.boot(name)
        network.run(chance.uniform(0.0, 1.5))
    network.loss = 0.0
    for host in network.hosts.values():
        host.side = 0
    network.run(2.0)
    for _ in range(500):  # a fitter machine may still get the address, which takes one step
        assert len(network.holders) <= 1
        assert network.run(2 * STEP_S) < 2 * STEP_S
    assert not any(host.is_paused for host in network.hosts.values())


@pytest.mark.parametrize("seed", range(5))
def test_a_cordoned_worker_comes_before_a_machine_without_a_node(seed: int) -> None:
    worker = FIT & ~Fitness.REACHES_API
    network = Network(FIT, FIT & ~Fitness.APPLICATIONS, worker & ~Fitness.SCHEDULABLE, seed=seed)
    moves = network.moves
    del network.hosts["a"]
    network.run(3.0)
    assert (network.holders, network.moves) == (["c"], moves + 1)


def test_a_cordoned_holder_hands_over_to_a_machine_without_a_replica() -> None:
    network = Network(FIT, FIT & ~Fitness.REACHES_API)
    network.set_fitness("a", FIT & ~Fitness.SCHEDULABLE)
    network.run(2.0)
    assert network.holders == ["b"]


@pytest.mark.quick
def test_a_starting_machine_listens_before_it_probes() -> None:
    assert AddressElection(b"a", FIT, 0.0, chance=0.0).tick(STEP_S) == []


@pytest.mark.quick
def test_a_better_machine_takes_the_address_from_a_holder_that_never_answers_its_bids() -> None:
    election = AddressElection(b"a", FIT, 0.0, chance=0.0)
    advert = Message(MessageKind.ADVERT, b"b", FIT & ~Fitness.APPLICATIONS, 1, b"", True, None)
    held = []
    for tenth in range(20):
        election.heard(advert, tenth / 10)
        held.append(election.holds)
    assert (held[5], held[-1]) == (False, True)


@pytest.mark.quick
def test_a_former_holder_resumes_its_connections_although_no_successor_appears() -> None:
    network = Network(FIT, FIT)
    (holder,) = network.holders
    network.set_fitness(holder, Fitness.LEAVING)
    while not network.hosts[holder].is_paused:
        network.run(STEP_S)
    network.hosts = {holder: network.hosts[holder]}
    network.run(2.0)
    assert not network.hosts[holder].is_paused


@pytest.mark.quick
@pytest.mark.parametrize(("silent_s", "is_abandoned"), [(0.1, False), (1.0, True), (60.0, False)])
def test_an_address_counts_as_abandoned_only_between_missed_adverts_and_its_expiry(
    silent_s: float, is_abandoned: bool
) -> None:
    address = AbandonedAddress(lambda _: SimpleNamespace(is_refused=lambda: True))
    address.heard_advert(b"a", 0.0)
    assert address.explains(b"a", 6443, silent_s) == is_abandoned
