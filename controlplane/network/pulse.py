"""Finds out which other machines do not answer, without help from the control plane.

A probe is a TCP connection to a closed port of a machine's address in the pod network. The machine's kernel refuses it,
so a busy or restarting agent makes no difference, and the probe takes the same path as the packets of pods.

Silence is measured in rounds of this process, so its own pauses make no other machine silent. A machine that has never
answered is never silent, because a firewall may drop the probes.

A machine behind a bad link counts as silent too, but never as dead. Such a link loses many probes, fails repeatedly, or
passes small pings but no large ones.

A round sends a limited number of probes, whatever the size of the cluster. In a large cluster, the machines therefore
take turns. Those that have missed a probe, or that the control plane suspects, get one in each round.
"""

from __future__ import annotations

import enum
import errno
import logging
import select
import socket
import struct
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from itertools import islice
from typing import Final, Protocol

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.base.timing import default_timeouts
from controlplane.network.plan import TUNNEL_PORT

__all__ = ["DEAD_S", "PROBES_MAX", "ROUND_S", "LinkDefect", "PingProbe", "Pulse", "PulseProbe", "TcpProbe"]

log = logging.getLogger("quarterdeck.network")

ROUND_S: Final = default_timeouts.PULSE_ROUND_S
_SILENT_ROUNDS: Final = default_timeouts.PULSE_SILENT_ROUNDS
DEAD_S: Final = default_timeouts.PULSE_DEAD_S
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
#: After a loss, a burst of probes measures the link. It is unstable if the second number of them gets lost. That
#: happens to four of five bursts at a loss of 20 %, and to one of 2,500 at 2 %.
_BURST, _BURST_LOST = 32, 5
#: The most machines that are measured at a time.
_BURSTS_MAX: Final = 3
#: A link is also unstable after two outages within this time.
_FLAPPING_ROUNDS: Final = 100
#: It is stable again when neither has happened for this time.
_STABLE_ROUNDS: Final = 40
#: A new machine gets this time for its first answer.
_NEW_ROUNDS: Final = 20
#: A large ping follows every so many answers.
_PING_EVERY: Final = 4
#: Larger clusters get no pings, because a ping keeps its socket until the machine's next turn.
_PINGED_MAX: Final = 64
#: After this many missed rounds, the control plane has noticed if the whole machine has failed.
_BROKEN_ROUNDS: Final = 36
_ECHO_REQUEST, _ECHO_REPLY = 8, 0
_IP_HEADER_BYTES: Final = 20


class LinkDefect(enum.Enum):
    """A lasting defect of the link to a machine."""

    BROKEN = "passes no probes"
    UNSTABLE = "loses probes, or fails repeatedly"
    NARROW = "drops large packets"


class PulseProbe(Protocol):
    """A probe that has been sent."""

    def is_answered(self) -> bool: ...
    def close(self) -> None: ...


class TcpProbe:
    """A connection that is only begun. The constructor raises OSError if this machine cannot send it."""

    def __init__(self, source: IPv4Address, target: IPv4Address, port: int = TUNNEL_PORT) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.bind((str(source), 0))
        except OSError:
            self._socket.close()
            raise
        self._code = self._socket.connect_ex((str(target), port))

    def is_answered(self) -> bool:
        if self._code == errno.EINPROGRESS:
            poll = select.poll()
            poll.register(self._socket, select.POLLOUT)
            if poll.poll(0):
                self._code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        return self._code in (0, errno.ECONNREFUSED)

    def is_refused(self) -> bool:
        return self.is_answered() and self._code == errno.ECONNREFUSED

    def close(self) -> None:
        self._socket.close()


class PingProbe:
    """An ICMP echo request in a packet of ``size`` bytes. The constructor needs root, and raises OSError."""

    def __init__(self, source: IPv4Address, target: IPv4Address, size: int) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP)
        # The size is also the identifier. The data are zeros, so they do not change the checksum.
        self._header = struct.pack("!BBHHH", _ECHO_REQUEST, 0, ~((_ECHO_REQUEST << 8) + size) & 0xFFFF, size, 0)
        self._is_answered = False
        try:
            self._socket.bind((str(source), 0))
            self._socket.connect((str(target), 0))
            self._socket.send(self._header.ljust(size - _IP_HEADER_BYTES, b"\0"))
        except OSError:
            self._socket.close()
            raise

    def is_answered(self) -> bool:
        with suppress(OSError):  # nothing more has arrived
            while not self._is_answered:
                header = self._socket.recv(_IP_HEADER_BYTES + len(self._header))[_IP_HEADER_BYTES:]
                self._is_answered = header[4:] == self._header[4:] and header[0] == _ECHO_REPLY
        return self._is_answered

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
    burst: list[PulseProbe] = field(default_factory=list)
    #: The rounds of that burst, of the last sign of an unstable link, and of the end of the last outage.
    burst_round: int = 0
    unstable_round: int = -_STABLE_ROUNDS
    outage: int = -_FLAPPING_ROUNDS
    is_unstable: bool = False
    #: The pings of the last round: a large one and, after its loss, a small one.
    pings: list[PulseProbe] = field(default_factory=list)
    large_lost: int = 0
    has_passed_large: bool = False

    @property
    def defect(self) -> LinkDefect | None:
        if self.is_unstable:
            return LinkDefect.UNSTABLE
        if self.is_silent and self.missed >= _BROKEN_ROUNDS:
            return LinkDefect.BROKEN
        return LinkDefect.NARROW if self.large_lost > _SILENT_ROUNDS else None

    @property
    def has_bad_link(self) -> bool:
        """A link that has never passed a large ping may work even so, if the other machine knows its smaller MTU."""
        return self.is_unstable or (self.has_passed_large and self.large_lost > _SILENT_ROUNDS)

    @property
    def is_lost(self) -> bool:
        """Whether the machine has answered before, and does not answer well now."""
        return (self.is_silent and self.answered < _RETURN_ROUNDS) or self.has_bad_link

    @property
    def is_unreached(self) -> bool:
        return self.missed >= _SILENT_ROUNDS or not self.has_answered or self.has_bad_link

    @property
    def state(self) -> tuple[object, ...]:
        return self.is_silent, self.is_dead, self.is_lost, self.is_unreached, self.defect


class Pulse:
    """Probes machines, which it knows by their addresses in the pod network.

    Args:
        send: sends a probe to an address. It may raise OSError.
        report: is called with the silent and the dead machines when they change.
        ping: sends a ping to an address, a large one if its second argument is true. It may raise OSError.
    """

    def __init__(
        self,
        send: Callable[[IPv4Address], PulseProbe],
        report: Callable[[set[IPv4Address], set[IPv4Address]], None],
        *,
        clock: Clock,
        rand: Rand,
        ping: Callable[[IPv4Address, bool], PulseProbe] | None = None,
    ) -> None:
        #: Whether a machine can be silent although it has never answered.
        self.expects_answers = False
        #: The time after which a silent machine is dead.
        self.dead_s = DEAD_S
        self._ping = ping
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
        """Whether there are other machines, and each is silent, has a bad link, or has never answered."""
        machines = self._machines.values()
        is_unanswered = all(one.is_lost or one.defect or not one.has_answered for one in machines)
        return is_unanswered and any(one.is_lost or one.missed >= _SILENT_ROUNDS for one in machines)

    @property
    def unreached(self) -> int:
        """The number of machines that do not answer well. It is 0 if they take turns, because the nodes then notice a
        failure at very different times. It is -1 while a machine is new, or none is known."""
        machines = self._machines.values() if len(self._machines) <= PROBES_MAX else ()
        if not self._machines or any(not one.has_answered and one.missed < _NEW_ROUNDS for one in machines):
            return -1
        return sum(one.is_unreached for one in machines)

    def defects(self) -> dict[IPv4Address, LinkDefect]:
        return {address: defect for address, one in self._machines.items() if (defect := one.defect)}

    def follow(self, addresses: Collection[IPv4Address]) -> None:
        """Set the machines to probe."""
        if self._machines.keys() == set(addresses):
            return
        had_silent = any(one.is_silent or one.defect for one in self._machines.values())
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
                _close_all(machine.pings, machine.burst)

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
        before, now_s = machine.state, self._clock.monotonic()
        newest = max((sent for sent, probe in machine.probes if probe.is_answered()), default=0)
        self._test_stability(address, machine, newest)
        _close(machine, max(newest, self._round - _WAIT_ROUNDS))
        if newest:
            machine.has_answered, machine.missed, machine.is_dead = True, 0, False
            machine.answered += 1
            machine.is_silent &= machine.answered < machine.needed
        else:
            machine.missed_since_s = machine.missed_since_s if machine.missed else now_s
            machine.missed, machine.answered = machine.missed + 1, 0
            is_expected = machine.has_answered or self.expects_answers
            machine.is_silent = is_expected and (machine.is_silent or machine.missed >= _SILENT_ROUNDS)
            is_long = machine.missed >= _DEAD_ROUNDS and now_s - machine.missed_since_s >= self.dead_s
            machine.is_dead = machine.is_silent and is_long
        if machine.is_dead or not machine.is_silent:
            machine.needed = _REVIVAL_ROUNDS if machine.is_dead else _RETURN_ROUNDS
        self._test_size(address, machine)
        is_hopeless = machine.is_dead or (not machine.has_answered and machine.missed >= _DEAD_ROUNDS)
        if is_hopeless or not (machine.missed or machine.is_silent or machine.is_unstable or machine.burst):
            self._doubtful.pop(address, None)
        else:
            self._doubtful[address] = None
        return before != machine.state

    def _test_stability(self, address: IPv4Address, machine: _Machine, newest: int) -> None:
        """Look for losses. ``newest`` is the round of the last answered probe, so earlier ones are not merely late."""
        is_outage = machine.missed >= _SILENT_ROUNDS
        if machine.burst and (is_outage or newest > machine.burst_round):
            if _BURST_LOST <= sum(not probe.is_answered() for probe in machine.burst) < _BURST:
                machine.unstable_round = self._round
            _close_all(machine.burst)
        sent, oldest = machine.probes[0]
        if newest > sent and machine.has_answered and not machine.is_dead and not oldest.is_answered():
            if is_outage and self._round - machine.outage < _FLAPPING_ROUNDS:
                machine.unstable_round = self._round
            machine.outage = self._round if is_outage else machine.outage
            self._send_burst(address, machine)
        machine.is_unstable = self._round - machine.unstable_round < _STABLE_ROUNDS

    def _send_burst(self, address: IPv4Address, machine: _Machine) -> None:
        is_known = self._round - machine.unstable_round < _STABLE_ROUNDS // 4
        if not (machine.burst or is_known or sum(bool(one.burst) for one in self._machines.values()) >= _BURSTS_MAX):
            machine.burst_round = self._round
            with suppress(OSError):  # a shorter burst only proves less
                machine.burst.extend(self._send(address) for _ in range(_BURST))

    def _test_size(self, address: IPv4Address, machine: _Machine) -> None:
        """Judge the last pings, and send the next ones. If small pings get lost too, a firewall may drop them all."""
        if machine.pings:
            large, *small = (ping.is_answered() for ping in machine.pings)
            machine.has_passed_large |= large
            machine.large_lost = machine.large_lost + 1 if all(small) and not large else 0
            _close_all(machine.pings)
        is_due = machine.answered % _PING_EVERY == 1 and len(self._machines) <= _PINGED_MAX
        if self._ping is not None and (machine.large_lost or is_due):
            try:
                for is_large in (True, False) if machine.large_lost else (True,):
                    machine.pings.append(self._ping(address, is_large))
            except OSError as error:
                log.debug("event=ping_not_sent address=%s reason=%s", address, error)
                machine.large_lost = 0
                _close_all(machine.pings)

    def _forget(self, address: IPv4Address) -> None:
        self._doubtful.pop(address, None)
        self._waiting.discard(address)
        _close(machine := self._machines.pop(address))
        _close_all(machine.pings, machine.burst)

    def _tell(self) -> None:
        silent = {address for address, one in self._machines.items() if one.is_silent or one.has_bad_link}
        self._report(silent, {address for address in silent if self._machines[address].is_dead})


def _close(machine: _Machine, last_round: float = float("inf")) -> None:
    """Close the probes up to a round."""
    while machine.probes and machine.probes[0][0] <= last_round:
        machine.probes.popleft()[1].close()


def _close_all(*groups: list[PulseProbe]) -> None:
    for probes in groups:
        while probes:
            probes.pop().close()
