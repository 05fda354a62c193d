"""Decides whether this machine holds an address. The module has no side effects.

The holder broadcasts an advert five times a second. If the adverts stop, the other machines ask for the address with
ARP, and the fittest one takes it if nobody answers. The holder's kernel answers even while its programs are busy or
being upgraded, and so does a foreign host that has the address. So a machine never takes an address that is in use.

An address stays where it is unless another machine is strictly fitter, because a move ends open connections. That
machine bids. The holder then delays new connections, lets the current ones finish for a moment, and names the bidder as
its successor. A holder that does not answer bids cannot receive, so the bidder then takes the address anyway.

If two holders hear each other after a partition, the less fit one gives up at once. If it cannot hear, the fitter one
answers each of its announcements, because clients follow the last one.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from controlplane.base.timing.default_timeouts import ADVERT_MISSED_S, ADVERT_S

__all__ = ["AddressAction", "AddressElection", "Fitness", "Message", "MessageKind"]


class Fitness(enum.IntFlag):
    """How well a machine serves an address. The numbers are part of the frames."""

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
        hears: the sender is known to receive from other machines.
        unreached: the number of nodes that do not answer the sender. None: it does not probe them.
    """

    kind: MessageKind
    sender: bytes
    fitness: int
    term: int
    peer: bytes = b""
    hears: bool = False
    unreached: int | None = None


class AddressAction(enum.Enum):
    """What the machine must do, beside sending messages."""

    PROBE = "ask with ARP who has the address"
    TAKE = "add the address"
    ANNOUNCE = "tell the neighbours with ARP that the address is here"
    PAUSE = "ignore new connections, whose clients try again after a second"
    DROP = "remove the address"
    RESUME = "stop ignoring new connections"


Step = AddressAction | Message

_ORDER: Final = (
    "STAYING",
    "hears",
    "APPLICATIONS",
    "CONNECTED",
    "ENDPOINTS",
    "INGRESS",
    "reach",
    "SCHEDULABLE",
    "REACHES_API",
)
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
#: A machine with a bad link often misses adverts, and would disturb the clients each time. So it waits this long.
_CUT_OFF_WAIT_S: Final = 6.0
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
#: How long a bidder must stay fitter. Some properties get lost on all machines, but not at the same instant: with the
#: first Ingress, in an outage of the switch or of another machine, and during an election of the replicas.
_OUTBID_S: Final = 0.2
_OUTBID_BY_PROPERTY_S: Final = {"CONNECTED": 0.4, "INGRESS": 0.6, "reach": 0.6, "REACHES_API": 3.0}
#: These properties return at even more different times, so a machine bids with one only after this long.
_UNSTEADY: Final = ("CONNECTED", "INGRESS", "reach")
_STEADY_S: Final = 3.0
#: A bidder takes the address if the holder's release is this late.
_UNANSWERED_S: Final = 0.4
#: For this long, a message of another machine proves that this one receives.
_HEARS_S: Final = 1.0
#: A machine that hears no other one, or no majority, may be cut off, so it seldom draws the clients to itself.
_ANNOUNCE_ALONE_S: Final = 30.0
#: The shortest time between two answers to the announcements of a rival.
_DEFEND_S: Final = 0.02
_BID_VALID_S: Final = 0.5
#: Current requests get this time. A client that was ignored at its beginning must find the successor a second later.
_PAUSE_S: Final = 0.4
_SUCCESSOR_S: Final = 1.0
_NEVER: Final = float("inf")
_TERM_MAX: Final = 2**32 - 1


def _properties(one: Message, other: Message) -> dict[str, int]:
    """Return the properties by which a machine is compared with another one, the most important first."""
    bits = {str(bit.name): one.fitness & bit.value for bit in Fitness}
    reach = 0 if one.unreached is None or other.unreached is None else -one.unreached
    known = {**bits, "hears": one.hears, "reach": reach}
    return {name: known[name] for name in _ORDER}


def _advantage(one: Message, other: Message) -> str:
    """Return the property that makes the first machine fitter. Empty if it is not fitter."""
    if (one.fitness, one.hears, one.unreached) == (other.fitness, other.hears, other.unreached):
        return ""
    ours, theirs = _properties(one, other), _properties(other, one)
    deciding = next((name for name in ours if ours[name] != theirs[name]), "")
    return deciding if deciding and ours[deciding] > theirs[deciding] else ""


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
        #: Whether the last holder reached another node while this machine reached none.
        self._is_cut_off = False
        #: The last advert of another machine.
        self._advert_s = now_s - _SUSPECT_S
        #: The next probe or, for a holder, the next advert.
        self._next_s = now_s if holds else now_s + self._wait_s()
        self._probes = 0
        self._announce_s = self._conflict_probe_s = now_s
        self._loud_until_s = self._suspected_s = self._outbid_since_s = self._bid_s = -_NEVER
        self._bid: Message | None = None
        self._release_s = self._resume_s = _NEVER
        self._unreached: int | None = None
        #: The last known number of unreached nodes. The number is unknown while a node joins or the agent restarts.
        self._last_unreached: int | None = None
        #: When this machine last gained and lost each property.
        self._gained_s: dict[str, float] = {}
        self._lost_s: dict[str, float] = {}
        self._heard_s = self._beaten_s = self._defended_s = self._asked_s = -_NEVER
        #: The holder to which this machine bids, and since when.
        self._bidding: tuple[bytes, float] | None = None
        #: The last holder that was at least as fit as this machine, and the time of its advert.
        self._accepted_holder = b"", -_NEVER

    @property
    def due_s(self) -> float:
        """The time at which :meth:`tick` must be called."""
        is_idle = not self.holds and self._fitness == Fitness.LEAVING
        return min(_NEVER if is_idle else self._next_s, self._release_s, self._resume_s)

    @property
    def is_involved(self) -> bool:
        """Whether the machine holds the address, or waits for its successor."""
        return self.holds or self._resume_s != _NEVER

    def set_fitness(self, fitness: int, now_s: float, unreached: int | None = None) -> None:
        """Set this machine's fitness, and the number of nodes that do not answer it, if it probes them."""
        if (fitness, unreached) == (self._fitness, self._unreached):
            return
        before = self._message(MessageKind.ADVERT, now_s)
        if self.holds:
            self._next_s = now_s
            if fitness == Fitness.LEAVING and self._release_s == _NEVER:
                self._bid, self._bid_s = None, now_s  # bids have some time to arrive
        self._fitness, self._unreached = fitness, unreached
        after = self._message(MessageKind.ADVERT, now_s)
        earlier = _properties(before, after)
        for name, value in _properties(after, before).items():
            if value != earlier[name]:
                (self._gained_s if value > earlier[name] else self._lost_s)[name] = now_s
        if unreached is not None:
            if self._last_unreached is None or unreached < self._last_unreached:
                self._gained_s["reach"] = now_s
            self._last_unreached = unreached
        if after.hears and fitness & Fitness.CONNECTED:
            # a machine that has been cut off takes the address too, and this one may not hear of it
            self._loud_until_s = now_s + 2 * _LOUD_S

    def tick(self, now_s: float) -> list[Step]:
        """Handle the passing of time. Hand in all messages that have arrived first."""
        steps: list[Step] = self._resume() if now_s >= self._resume_s else []
        if now_s >= self._release_s:
            successor = self._bid.sender if self._bid is not None else b""
            steps += [*self._drop(now_s), self._message(MessageKind.RELEASE, now_s, successor)]
        elif now_s >= self._next_s and self.holds:
            steps += self._advertise(now_s)
        elif now_s >= self._next_s and self._fitness != Fitness.LEAVING:
            steps += self._probe(now_s)
        return steps

    def heard(self, message: Message, now_s: float) -> list[Step]:
        """Handle a message of another machine."""
        is_able, self._heard_s = self._fitness != Fitness.LEAVING, now_s
        if message.kind is MessageKind.ADVERT:
            self._advert_s, self._suspected_s = now_s, -_NEVER
            if self.holds:
                return self._meet_rival(message, now_s)
            self._term, self._has_applications = message.term, bool(message.fitness & Fitness.APPLICATIONS)
            self._is_cut_off = bool(
                message.unreached is not None and message.fitness & ~int(self._fitness) & Fitness.CONNECTED.value
            )
            self._listen(now_s)
            return self._challenge(message, now_s) if is_able else []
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
            if now_s - self._beaten_s > _SUSPECT_S or now_s - self._defended_s < _DEFEND_S:
                return []
            self._defended_s = now_s
            return [AddressAction.ANNOUNCE]
        if now_s - self._suspected_s > _CONFLICT_PROBE_S:
            self._suspected_s, self._conflict_probe_s = now_s, now_s + _SUSPECT_S
        return self._drop(now_s) if now_s - self._suspected_s >= _SUSPECT_S else []

    # -- without the address -------------------------------------------------------------------------------------------

    def _wait_s(self) -> float:
        if self._is_cut_off:
            return _CUT_OFF_WAIT_S + self._jitter_s
        fitness = self._fitness if self._has_applications else self._fitness | Fitness.APPLICATIONS
        return (
            ADVERT_MISSED_S + self._jitter_s + sum(late_s for bit, late_s in _HANDICAP_S.items() if not fitness & bit)
        )

    def _listen(self, now_s: float, longer_s: float = 0.0) -> None:
        self._probes, self._next_s = 0, now_s + self._wait_s() + longer_s

    def _challenge(self, holder: Message, now_s: float) -> list[Step]:
        """Bid if this machine is fitter than all holders that it hears."""
        bid = self._message(MessageKind.BID, now_s, holder.sender)
        deciding = _advantage(bid, holder)
        if not deciding or (deciding in _UNSTEADY and now_s - self._gained_s.get(deciding, -_NEVER) < _STEADY_S):
            self._bidding, self._accepted_holder = None, (holder.sender, now_s)
            return []
        if holder.sender == self._accepted_holder[0]:
            self._accepted_holder = b"", -_NEVER
        elif now_s - self._accepted_holder[1] < _HEARS_S:
            return []
        if self._bidding is None or now_s - self._asked_s > _HEARS_S:
            self._bidding = holder.sender, now_s
        if holder.sender != self._bidding[0]:
            return [bid]
        self._asked_s = now_s
        outbid_s = _OUTBID_BY_PROPERTY_S.get(deciding, _OUTBID_S)
        patience_s = outbid_s + ADVERT_S + _PAUSE_S + _UNANSWERED_S
        return self._take(now_s) if now_s - self._bidding[1] >= patience_s else [bid]

    def _probe(self, now_s: float) -> list[Step]:
        if self._probes == _PROBES:
            return self._take(now_s)
        self._probes, self._next_s = self._probes + 1, now_s + _PROBE_S
        return [AddressAction.PROBE]

    def _take(self, now_s: float) -> list[Step]:
        self.holds, self._term = True, min(self._term + 1, _TERM_MAX)
        self._next_s, self._loud_until_s = now_s + ADVERT_S, now_s + _LOUD_S
        self._bid, self._bidding, self._suspected_s = None, None, -_NEVER
        # The advert comes first, because adding the address takes time in which another machine could take it too.
        advert = self._message(MessageKind.ADVERT, now_s)
        return [advert, *self._resume(), AddressAction.TAKE, AddressAction.ANNOUNCE]

    def _resume(self) -> list[Step]:
        was_paused, self._resume_s = self._resume_s != _NEVER, _NEVER
        return [AddressAction.RESUME] if was_paused else []

    # -- with the address ----------------------------------------------------------------------------------------------

    def _advertise(self, now_s: float) -> list[Step]:
        self._next_s = now_s + ADVERT_S
        if self._fitness == Fitness.LEAVING and self._release_s == _NEVER and now_s - self._bid_s > _BID_VALID_S:
            return self._drop(now_s)  # no other machine runs
        advert = self._message(MessageKind.ADVERT, now_s)
        steps: list[Step] = [advert]
        is_minority = self._unreached and not self._fitness & Fitness.REACHES_API
        has_peers = advert.hears and self._fitness & Fitness.CONNECTED and not is_minority
        if now_s - self._announce_s >= (_ANNOUNCE_S if has_peers else _ANNOUNCE_ALONE_S) or now_s < self._loud_until_s:
            self._announce_s = now_s
            steps.append(AddressAction.ANNOUNCE)
        if now_s >= self._conflict_probe_s:
            self._conflict_probe_s = now_s + _CONFLICT_PROBE_S
            steps.append(AddressAction.PROBE)
        return steps

    def _meet_rival(self, rival: Message, now_s: float) -> list[Step]:
        """Of two equally fit holders, the earlier one wins: the other one was probably cut off alone."""
        own = self._message(MessageKind.ADVERT, now_s)
        if deciding := _advantage(rival, own):
            # The rival may be about to notice the same loss.
            if (
                deciding not in _UNSTEADY
                or now_s - self._lost_s.get(deciding, -_NEVER) >= _OUTBID_BY_PROPERTY_S[deciding]
            ):
                return self._drop(now_s)
            return []
        if not _advantage(own, rival) and (-rival.term, rival.sender) > (-self._term, self._me):
            return self._drop(now_s)
        self._beaten_s = now_s
        self._loud_until_s = now_s + _LOUD_S  # some neighbours have learnt the rival's hardware address
        return [AddressAction.ANNOUNCE]

    def _weigh(self, bid: Message, now_s: float) -> list[Step]:
        deciding = _advantage(bid, self._message(MessageKind.ADVERT, now_s))
        if not deciding or self._release_s != _NEVER:
            return []
        best = self._bid if now_s - self._bid_s <= _BID_VALID_S else None
        if best is None:
            self._outbid_since_s = now_s
        elif bid.sender != best.sender and not _advantage(bid, best):
            return []
        self._bid, self._bid_s = bid, now_s
        if now_s - self._outbid_since_s < _OUTBID_BY_PROPERTY_S.get(deciding, _OUTBID_S):
            return []
        self._release_s = now_s + _PAUSE_S
        return [AddressAction.PAUSE]

    def _drop(self, now_s: float) -> list[Step]:
        if self._release_s != _NEVER:  # the rules of Services would still accept connections here
            self._release_s, self._resume_s = _NEVER, now_s + _SUCCESSOR_S
        self.holds = False
        self._listen(now_s)
        return [AddressAction.DROP]

    def _message(self, kind: MessageKind, now_s: float, peer: bytes = b"") -> Message:
        is_answered = self._unreached is not None and bool(self._fitness & Fitness.CONNECTED.value)
        hears = is_answered or now_s - self._heard_s < _HEARS_S
        return Message(kind, self._me, self._fitness, self._term, peer, hears, self._unreached)
