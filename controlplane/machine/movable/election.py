"""Decides whether this machine holds an address. The module has no side effects.

The holder broadcasts an advert five times a second. If the adverts stop, the other machines ask for the address with
ARP, and the fittest one takes it if nobody answers. The holder's kernel answers even while its programs are busy or
being upgraded, and so does a foreign host that has the address. So a machine never takes an address that is in use.

An address stays where it is unless another machine is strictly fitter, because a move ends open connections. That
machine bids. The holder then delays new connections, lets the current ones finish for a moment, and names the bidder as
its successor.

If two holders hear each other after a partition, the less fit one gives up at once.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

__all__ = ["AddressAction", "AddressElection", "Fitness", "Message", "MessageKind"]


class Fitness(enum.IntFlag):
    """How well a machine serves an address. A larger number is better, so each bit outweighs all lower ones."""

    LEAVING = 0
    REACHES_API = 1
    SCHEDULABLE = 2
    #: Another node answers this machine, or the cluster has no other node.
    CONNECTED = 4
    #: The machine listens for the Ingresses, or they have another address.
    INGRESS = 8
    #: The machine has a ready endpoint of each Service with the policy Local.
    ENDPOINTS = 16
    #: The address has applications, and the machine's agent serves them.
    APPLICATIONS = 32
    STAYING = 64


class MessageKind(enum.IntEnum):
    """The kinds of messages. The numbers are part of the frames."""

    ADVERT = 1
    BID = 2
    RELEASE = 3


@dataclass(frozen=True, slots=True)
class Message:
    """A message about one address. Machines are named by their hardware addresses.

    Attributes:
        term: grows with each new holder.
        peer: the holder in a bid, and the successor in a release; otherwise empty.
    """

    kind: MessageKind
    sender: bytes
    fitness: int
    term: int
    peer: bytes = b""


class AddressAction(enum.Enum):
    """What the machine must do, beside sending messages."""

    PROBE = "ask with ARP who has the address"
    TAKE = "add the address"
    ANNOUNCE = "tell the neighbours with ARP that the address is here"
    PAUSE = "ignore new connections, whose clients try again after a second"
    DROP = "remove the address"
    RESUME = "stop ignoring new connections"


Step = AddressAction | Message

_ADVERT_S: Final = 0.2
#: After this time without an advert, the fittest machines begin to probe.
_MISSED_S: Final = 0.35
_PROBES: Final = 3
_PROBE_S: Final = 0.1
#: How much longer a machine waits for each bit that it lacks, so that the fittest one comes first.
_HANDICAP_S: Final = {
    Fitness.APPLICATIONS: 0.45,
    Fitness.ENDPOINTS: 0.3,
    Fitness.INGRESS: 0.1,
    Fitness.REACHES_API: 0.1,
    Fitness.SCHEDULABLE: 0.1,
}
_JITTER_S: Final = 0.08
#: An upgrade is over by then. A host that still has the address is foreign, and is asked less often.
_FOREIGN_AFTER_S: Final = 90.0
_FOREIGN_WAIT_S: Final = 3.0
_ANNOUNCE_S: Final = 1.0
#: Announcements follow each advert for this long after a change, because one may be lost.
_LOUD_S: Final = 1.0
_CONFLICT_PROBE_S: Final = 2.0
#: A second host with the address is foreign if it sends no advert within this time.
_SUSPECT_S: Final = 0.5
#: How long a bidder must stay fitter. Some bits change on all machines, but not at the same instant: at the start of
#: the Ingress servers, after an outage of the switch, and during an election of the replicas.
_OUTBID_S: Final = 0.2
_OUTBID_BY_BIT_S: Final = {Fitness.INGRESS: 3.0, Fitness.CONNECTED: 0.4, Fitness.REACHES_API: 3.0}
_BID_VALID_S: Final = 0.5
#: Current requests get this time. A client that was ignored at its beginning must find the successor a second later.
_PAUSE_S: Final = 0.4
_SUCCESSOR_S: Final = 1.0
_NEVER: Final = float("inf")
_TERM_MAX: Final = 2**32 - 1


class AddressElection:
    """One machine's part in the election for one address. Each method returns the steps to carry out, in order.

    Args:
        me: the machine's hardware address.
        chance: a random number from 0 to 1, which keeps machines of equal fitness apart.
        holds: the machine has the address already, from the command before an upgrade.
    """

    def __init__(self, me: bytes, fitness: int, now_s: float, *, chance: float, holds: bool = False) -> None:
        self.holds = holds
        self._me = me
        self._fitness = fitness
        self._jitter_s = chance * _JITTER_S
        self._term = 0
        #: Whether the last holder served applications. An address of only the API need not wait for an agent.
        self._has_applications = False
        #: The last advert of another machine.
        self._advert_s = now_s - _SUSPECT_S
        #: The next probe or, for a holder, the next advert.
        self._next_s = now_s if holds else now_s + self._wait_s()
        self._probes = 0
        self._announce_s = self._conflict_probe_s = now_s
        self._loud_until_s = self._suspected_s = self._outbid_since_s = self._bid_s = -_NEVER
        self._bid: Message | None = None
        self._release_s = self._resume_s = _NEVER

    @property
    def due_s(self) -> float:
        """The time at which :meth:`tick` must be called."""
        is_idle = not self.holds and self._fitness == Fitness.LEAVING
        return min(_NEVER if is_idle else self._next_s, self._release_s, self._resume_s)

    @property
    def is_involved(self) -> bool:
        """Whether the machine holds the address, or waits for its successor."""
        return self.holds or self._resume_s != _NEVER

    def set_fitness(self, fitness: int, now_s: float) -> None:
        if fitness != self._fitness and self.holds:
            self._next_s = now_s
            if fitness == Fitness.LEAVING and self._release_s == _NEVER:
                self._bid, self._bid_s = None, now_s  # bids have some time to arrive
        self._fitness = fitness

    def tick(self, now_s: float) -> list[Step]:
        """Handle the passing of time. Hand in all messages that have arrived first."""
        steps: list[Step] = self._resume() if now_s >= self._resume_s else []
        if now_s >= self._release_s:
            successor = self._bid.sender if self._bid is not None else b""
            steps += [*self._drop(now_s), self._message(MessageKind.RELEASE, successor)]
        elif now_s >= self._next_s and self.holds:
            steps += self._advertise(now_s)
        elif now_s >= self._next_s and self._fitness != Fitness.LEAVING:
            steps += self._probe(now_s)
        return steps

    def heard(self, message: Message, now_s: float) -> list[Step]:
        """Handle a message of another machine."""
        is_able = self._fitness != Fitness.LEAVING
        if message.kind is MessageKind.ADVERT:
            self._advert_s, self._suspected_s = now_s, -_NEVER
            if self.holds:
                return self._meet_rival(message, now_s)
            self._term, self._has_applications = message.term, bool(message.fitness & Fitness.APPLICATIONS)
            self._listen(now_s)
            return (
                [self._message(MessageKind.BID, message.sender)] if is_able and self._fitness > message.fitness else []
            )
        if message.peer != self._me:
            return []
        if message.kind is MessageKind.BID:
            return self._weigh(message, now_s) if self.holds else []
        return self._take(now_s) if is_able and not self.holds else []

    def heard_arp(self, now_s: float) -> list[Step]:
        """Handle an ARP packet in which another host says that it has the address."""
        if not self.holds:
            self._listen(now_s, _FOREIGN_WAIT_S if now_s - self._advert_s > _FOREIGN_AFTER_S else 0.0)
            return self._resume() if self._resume_s != _NEVER else []
        if now_s - self._advert_s < _SUSPECT_S:  # a rival, which the adverts deal with
            return []
        if now_s - self._suspected_s > _CONFLICT_PROBE_S:
            self._suspected_s, self._conflict_probe_s = now_s, now_s + _SUSPECT_S
        return self._drop(now_s) if now_s - self._suspected_s >= _SUSPECT_S else []

    # -- without the address -------------------------------------------------------------------------------------------

    def _wait_s(self) -> float:
        fitness = self._fitness if self._has_applications else self._fitness | Fitness.APPLICATIONS
        return _MISSED_S + self._jitter_s + sum(late_s for bit, late_s in _HANDICAP_S.items() if not fitness & bit)

    def _listen(self, now_s: float, longer_s: float = 0.0) -> None:
        self._probes, self._next_s = 0, now_s + self._wait_s() + longer_s

    def _probe(self, now_s: float) -> list[Step]:
        if self._probes == _PROBES:
            return self._take(now_s)
        self._probes, self._next_s = self._probes + 1, now_s + _PROBE_S
        return [AddressAction.PROBE]

    def _take(self, now_s: float) -> list[Step]:
        self.holds, self._term = True, min(self._term + 1, _TERM_MAX)
        self._next_s, self._loud_until_s = now_s + _ADVERT_S, now_s + _LOUD_S
        self._bid, self._suspected_s = None, -_NEVER
        # The advert comes first, because adding the address takes time in which another machine could take it too.
        return [self._message(MessageKind.ADVERT), *self._resume(), AddressAction.TAKE, AddressAction.ANNOUNCE]

    def _resume(self) -> list[Step]:
        was_paused, self._resume_s = self._resume_s != _NEVER, _NEVER
        return [AddressAction.RESUME] if was_paused else []

    # -- with the address ----------------------------------------------------------------------------------------------

    def _advertise(self, now_s: float) -> list[Step]:
        self._next_s = now_s + _ADVERT_S
        if self._fitness == Fitness.LEAVING and self._release_s == _NEVER and now_s - self._bid_s > _BID_VALID_S:
            return self._drop(now_s)  # no other machine runs
        steps: list[Step] = [self._message(MessageKind.ADVERT)]
        if now_s >= self._announce_s or now_s < self._loud_until_s:
            self._announce_s = now_s + _ANNOUNCE_S
            steps.append(AddressAction.ANNOUNCE)
        if now_s >= self._conflict_probe_s:
            self._conflict_probe_s = now_s + _CONFLICT_PROBE_S
            steps.append(AddressAction.PROBE)
        return steps

    def _meet_rival(self, rival: Message, now_s: float) -> list[Step]:
        """Of two equally fit holders, the earlier one wins: the other one was probably cut off alone."""
        if (rival.fitness, -rival.term, rival.sender) > (self._fitness, -self._term, self._me):
            return self._drop(now_s)
        self._loud_until_s = now_s + _LOUD_S  # some neighbours have learnt the rival's hardware address
        return [AddressAction.ANNOUNCE]

    def _weigh(self, bid: Message, now_s: float) -> list[Step]:
        if bid.fitness <= self._fitness or self._release_s != _NEVER:
            return []
        best = self._bid if now_s - self._bid_s <= _BID_VALID_S else None
        if best is None:
            self._outbid_since_s = now_s
        elif bid.sender != best.sender and bid.fitness <= best.fitness:
            return []
        self._bid, self._bid_s = bid, now_s
        deciding = Fitness(1 << ((bid.fitness ^ self._fitness).bit_length() - 1))
        if now_s - self._outbid_since_s < _OUTBID_BY_BIT_S.get(deciding, _OUTBID_S):
            return []
        self._release_s = now_s + _PAUSE_S
        return [AddressAction.PAUSE]

    def _drop(self, now_s: float) -> list[Step]:
        if self._release_s != _NEVER:  # the rules of Services would still accept connections here
            self._release_s, self._resume_s = _NEVER, now_s + _SUCCESSOR_S
        self.holds = False
        self._listen(now_s)
        return [AddressAction.DROP]

    def _message(self, kind: MessageKind, peer: bytes = b"") -> Message:
        return Message(kind, self._me, self._fitness, self._term, peer)
