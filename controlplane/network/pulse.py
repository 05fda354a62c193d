"""Finds out which other machines do not answer, without help from the control plane.

A probe is a TCP connection to a closed port of a machine's address in the pod network. The machine's kernel refuses it,
so a busy or restarting agent makes no difference, and the probe takes the same path as the packets of pods.

Silence is measured in rounds of this process, so its own pauses make no other machine silent. A machine that has never
answered is never silent, because a firewall may drop the probes.

A round sends a limited number of probes, whatever the size of the cluster. In a large cluster, the machines therefore
take turns. Those that have missed a probe, or that the control plane suspects, get one in each round.
"""

from __future__ import annotations

import errno
import logging
import select
import socket
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from itertools import islice
from typing import Final, Protocol

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.network.plan import TUNNEL_PORT

__all__ = ["DEAD_S", "PROBES_MAX", "ROUND_S", "Pulse", "PulseProbe", "TcpProbe"]

log = logging.getLogger("quarterdeck.network")

#: With three rounds, rules can change before a client repeats its first packet, which it does after a second.
ROUND_S: Final = 0.15
_SILENT_ROUNDS: Final = 3
#: A silent machine is dead after this time, so an outage of five seconds ends no connection.
DEAD_S: Final = 7.5
_DEAD_ROUNDS: Final = 10
#: A silent machine must answer in this many consecutive rounds, so that a lossy link stays unused.
_RETURN_ROUNDS: Final = 5
#: A dead machine has probably rebooted. Its old endpoints refuse connections until the control plane has removed them,
#: which it could not do while the majority was lost.
_REVIVAL_ROUNDS: Final = 40
#: An answer counts if it arrives within this many rounds.
_WAIT_ROUNDS: Final = 6
#: The limit of a round for the machines that take turns, and again for the doubtful ones.
PROBES_MAX: Final = 8


class PulseProbe(Protocol):
    """A probe that has been sent."""

    def is_answered(self) -> bool: ...
    def close(self) -> None: ...


class TcpProbe:
    """A connection that is only begun. The constructor raises OSError if this machine cannot send it."""

    def __init__(self, source: IPv4Address, target: IPv4Address) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.bind((str(source), 0))
        except OSError:
            self._socket.close()
            raise
        self._code = self._socket.connect_ex((str(target), TUNNEL_PORT))

    def is_answered(self) -> bool:
        if self._code == errno.EINPROGRESS:
            poll = select.poll()
            poll.register(self._socket, select.POLLOUT)
            if poll.poll(0):
                self._code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return self._code in (0, errno.ECONNREFUSED)

    def close(self) -> None:
        self._socket.close()


@dataclass(slots=True)
class _Machine:
    #: The probes without an answer, the oldest first, each with the round in which it was sent.
    probes: deque[tuple[int, PulseProbe]] = field(default_factory=deque)
    has_answered: bool = False
    #: The numbers of consecutive rounds without an answer, and with one.
    missed: int = 0
    answered: int = 0
    missed_since_s: float = 0.0
    is_silent: bool = False
    is_dead: bool = False
    #: The number of consecutive answers that end the silence.
    needed: int = _RETURN_ROUNDS


class Pulse:
    """Probes machines, which it knows by their addresses in the pod network.

    Args:
        send: sends a probe to an address. It may raise OSError.
        report: is called with the silent and the dead machines when they change.
    """

    def __init__(
        self,
        send: Callable[[IPv4Address], PulseProbe],
        report: Callable[[set[IPv4Address], set[IPv4Address]], None],
        *,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._send = send
        self._report = report
        self._clock = clock
        self._rand = rand
        self._round = 0
        self._machines: dict[IPv4Address, _Machine] = {}
        self._turns: deque[IPv4Address] = deque()
        #: The machines that get a probe in each round. The dictionary keeps their order.
        self._doubtful: dict[IPv4Address, None] = {}
        #: The machines with probes that are not judged yet.
        self._waiting: set[IPv4Address] = set()

    @property
    def is_isolated(self) -> bool:
        """Whether there are other machines, and none of them answers."""
        machines = self._machines.values()
        return bool(machines) and all(one.is_silent and one.answered < _RETURN_ROUNDS for one in machines)

    def follow(self, addresses: Collection[IPv4Address]) -> None:
        """Set the machines to probe."""
        if self._machines.keys() == set(addresses):
            return
        had_silent = any(one.is_silent for one in self._machines.values())
        for address in self._machines.keys() - set(addresses):
            self._forget(address)
        for address in addresses:
            self._machines.setdefault(address, _Machine())
        # Each node has its own order, so that a machine does not get the probes of all nodes at once.
        self._turns = deque(sorted(addresses, key=lambda _: self._rand.randint(0, 1 << 30)))
        if had_silent:
            self._tell()

    def doubt(self, address: IPv4Address) -> None:
        """Probe a machine without waiting for its turn."""
        if address in self._machines:
            self._doubtful[address] = None

    async def run(self) -> None:
        """Probe until cancelled."""
        try:
            while True:
                self.step()
                await self._clock.sleep(ROUND_S)
        finally:
            for machine in self._machines.values():
                _close(machine)

    def step(self) -> None:
        """Judge the earlier probes, and send those of the next round."""
        self._round += 1
        waiting, self._waiting = self._waiting, set()
        if [address for address in waiting if self._judge(address, self._machines[address])]:
            self._tell()
        doubtful = list(islice(self._doubtful, PROBES_MAX))
        for address in doubtful:  # the others come first in the next round
            self._doubtful[address] = self._doubtful.pop(address)
        self._probe({*doubtful, *islice(self._turns, PROBES_MAX)})
        self._turns.rotate(-PROBES_MAX)

    def _probe(self, addresses: Iterable[IPv4Address]) -> None:
        for address in addresses:
            try:
                self._machines[address].probes.append((self._round, self._send(address)))
            except OSError as error:  # a lack of files or addresses says nothing about the other machine
                log.debug("event=probe_not_sent address=%s reason=%s", address, error)
            else:
                self._waiting.add(address)

    def _judge(self, address: IPv4Address, machine: _Machine) -> bool:
        """Count a round for a machine that has got a probe. Return whether its state has changed."""
        before, now_s = (machine.is_silent, machine.is_dead), self._clock.monotonic()
        newest = max((sent for sent, probe in machine.probes if probe.is_answered()), default=0)
        _close(machine, max(newest, self._round - _WAIT_ROUNDS))
        if newest:
            machine.has_answered, machine.missed, machine.is_dead = True, 0, False
            machine.answered += 1
            machine.is_silent &= machine.answered < machine.needed
        else:
            machine.missed_since_s = machine.missed_since_s if machine.missed else now_s
            machine.missed, machine.answered = machine.missed + 1, 0
            machine.is_silent |= machine.has_answered and machine.missed >= _SILENT_ROUNDS
            is_long = machine.missed >= _DEAD_ROUNDS and now_s - machine.missed_since_s >= DEAD_S
            machine.is_dead = machine.is_silent and is_long
        if machine.is_dead or not machine.is_silent:
            machine.needed = _REVIVAL_ROUNDS if machine.is_dead else _RETURN_ROUNDS
        is_hopeless = machine.is_dead or (not machine.has_answered and machine.missed >= _DEAD_ROUNDS)
        if is_hopeless or not (machine.missed or machine.is_silent):
            self._doubtful.pop(address, None)
        else:
            self._doubtful[address] = None
        return before != (machine.is_silent, machine.is_dead)

    def _forget(self, address: IPv4Address) -> None:
        self._doubtful.pop(address, None)
        self._waiting.discard(address)
        _close(self._machines.pop(address))

    def _tell(self) -> None:
        silent = {address for address, one in self._machines.items() if one.is_silent}
        self._report(silent, {address for address in silent if self._machines[address].is_dead})


def _close(machine: _Machine, last_round: float = float("inf")) -> None:
    """Close the probes up to a round."""
    while machine.probes and machine.probes[0][0] <= last_round:
        machine.probes.popleft()[1].close()
