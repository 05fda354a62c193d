"""Runs the real probes and the real election of some machines in virtual time, over links that fail in one direction.

A client follows the last ARP announcement that it has heard, and is judged every 10 ms. Usage for a longer search:
``python -m tests.sim.links FIRST_SEED COUNT``.
"""

from __future__ import annotations

import random
import sys
from collections import deque
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import permutations

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.network.pulse import ROUND_S, Pulse
from controlplane.network.serving import ServingReport
from controlplane.qd.machine.movable.election import AddressAction, AddressElection, Message, MessageKind
from controlplane.qd.machine.movable.keeper import Standing, fitness_of

CLIENT = -1
GOAL_S = 3.0
STEP_S = 0.01
_IP = "10.0.0.100"


@dataclass
class _Probe:
    answered: bool

    def is_answered(self):
        return self.answered

    def close(self):
        pass


class Machine:
    def __init__(self, network, number, count):
        chance = network.chance
        self.election = AddressElection(bytes([number]), 0, 0.0, chance=chance.random())
        self.pulse = Pulse(
            lambda to: _Probe(network.passes(number, int(to)) and network.passes(int(to), number)),
            lambda *_: None, clock=network.clock, rand=SeededRand(number),
        )  # fmt: skip
        self.pulse.follow([IPv4Address(other) for other in range(count) if other != number])
        self.round_s = chance.uniform(0, ROUND_S)
        self.has_address = self.is_paused = False

    def probe(self, now_s):
        self.round_s += ROUND_S
        self.pulse.step()
        report = ServingReport(served=(_IP,), is_isolated=self.pulse.is_isolated)
        unreached = self.pulse.unreached if self.pulse.unreached >= 0 else None
        self.election.set_fitness(int(fitness_of(_IP, Standing(reaches_api=True), report)), now_s, unreached)


class Network:
    """``loss`` has the share of the frames that each link (sender, receiver) drops."""

    def __init__(self, count, seed):
        self.clock, self.chance = ManualClock(), random.Random(seed)
        self.loss = {}
        self.now_s, self.takes, self.followed = 0.0, 0, None
        self.machines = [Machine(self, number, count) for number in range(count)]
        self._frames = deque()
        self.run(5.0)

    def add_node(self):
        """Let all machines probe one more node, which does not stand for the address."""
        for number, machine in enumerate(self.machines):
            machine.pulse.follow([IPv4Address(other) for other in range(len(self.machines) + 1) if other != number])

    def passes(self, sender, receiver):
        return self.chance.random() >= self.loss.get((sender, receiver), 0.0)

    def holders(self):
        return [number for number, one in enumerate(self.machines) if one.has_address]

    def reach(self, number):
        """Count the machines, with this one, whose pods it can serve to the client."""
        linked = [
            one for one in (CLIENT, *range(len(self.machines))) if not {(one, number), (number, one)} & self.loss.keys()
        ]
        return len(linked) - 1 if CLIENT in linked else 0

    def run(self, seconds):
        """Return the least reach of the machine that the client has used."""
        used = set()
        for _ in range(round(seconds / STEP_S)):
            self.clock.advance(STEP_S)
            self.now_s += STEP_S
            for number, machine in enumerate(self.machines):
                if self.now_s >= machine.round_s:
                    machine.probe(self.now_s)
                if self.now_s >= machine.election.due_s:
                    self._do(number, machine.election.tick(self.now_s))
            while self._frames:
                self._deliver(*self._frames.popleft())
            serves = self.followed in self.holders() and not self.machines[self.followed].is_paused
            used.add(self.followed if serves else None)
        return 0 if None in used else min(map(self.reach, used))

    def _do(self, number, steps):
        machine = self.machines[number]
        for step in steps:
            if step in (AddressAction.TAKE, AddressAction.DROP):
                machine.has_address = step is AddressAction.TAKE
                self.takes += machine.has_address
            elif step in (AddressAction.PAUSE, AddressAction.RESUME):
                machine.is_paused = step is AddressAction.PAUSE
            elif isinstance(step, Message) and step.kind is MessageKind.BID:
                self._frames.append((number, step.peer[0], step))
            else:
                self._frames += [
                    (number, other, step) for other in range(CLIENT, len(self.machines)) if other != number
                ]

    def _deliver(self, sender, receiver, frame):
        if not self.passes(sender, receiver):
            return
        if receiver == CLIENT:
            self.followed = sender if frame is AddressAction.ANNOUNCE else self.followed
        elif isinstance(frame, Message):
            self._do(receiver, self.machines[receiver].election.heard(frame, self.now_s))
        elif frame is AddressAction.ANNOUNCE:
            self._do(receiver, self.machines[receiver].election.heard_arp(self.now_s))
        elif self.machines[receiver].has_address:  # the kernel answers a probe
            self._frames.append((receiver, sender, AddressAction.ANNOUNCE))


def play(count, cut, seed):
    """Cut links, heal them, and return the rules that were broken."""
    network, broken = Network(count, seed), []
    network.loss = dict.fromkeys(cut, 1.0)
    network.run(GOAL_S)
    best = max(map(network.reach, range(count)))
    # Of five machines, holders that hear nothing of each other may reach different numbers.
    needed = best if count <= 3 or best == count else 1
    if (least := network.run(5.0)) < needed:
        broken.append(f"the client reached {least} machines instead of {needed}, with the holders {network.holders()}")
    network.loss = {}
    network.run(GOAL_S)
    if network.run(4.0) < count or len(network.holders()) != 1:
        broken.append(f"the address did not settle after the healing, with the holders {network.holders()}")
    return broken


def play_five(seed):
    chance = random.Random(seed)
    return play(5, chance.sample(list(permutations(range(5), 2)), chance.randint(1, 12)), seed)


if __name__ == "__main__":
    first, seeds = map(int, sys.argv[1:])
    failures = [
        f"seed {seed}: {'; '.join(broken)}" for seed in range(first, first + seeds) if (broken := play_five(seed))
    ]
    print(*failures, f"{seeds} seeds, {len(failures)} failed", sep="\n")  # noqa: T201
    sys.exit(bool(failures))
