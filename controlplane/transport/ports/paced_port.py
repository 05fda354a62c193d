"""A port for clients: it accepts connections, groups them by caller, and shares connections and memory among callers.

The caller of a connection is the holder of its certificate, or the user of its first authenticated request. Until then
it is the client's address. If the port has too many connections or buffers too much, the caller that holds most loses a
connection. ``pacing`` shares the time.
"""

from __future__ import annotations

import asyncio
import logging
import resource
import socket
import ssl
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, cast

from prometheus_client import Counter

from controlplane.base.limits import MIB
from controlplane.base.security.identity import ADMINS, MEMBERS, NODES
from controlplane.transport.ports.listener import ACCEPT_PAUSE_S, Refusals, configure
from controlplane.transport.ports.paced_transport import PacedTransport
from controlplane.transport.ports.pacing import READABLE, SOCKET_CLOCK, Lane, PortCaller, TurnScheduler

__all__ = ["PacedPort"]

_log = logging.getLogger("quarterdeck.tls")

_EVICTED: Final = Counter(
    "quarterdeck_connections_evicted_total",
    "Connections that a port closed because it had too many connections or handshakes, or buffered too much memory.",
    ["port", "reason"],
)
_TLS_HANDSHAKE: Final = 0x16
#: The position of the session id in a ClientHello. The cipher suites follow it.
_SESSION_ID_AT: Final = 43
#: The time that a client has for its first byte, and for the rest of its handshake. A wait for a turn does not count.
_HANDSHAKE_S: Final = 10.0
#: The handshakes that may wait for their clients. Each takes about 50 KiB.
_HANDSHAKES_MAX: Final = 1_024
#: While this number of an origin's recent handshakes wait for their clients, its other connections wait too. So a
#: program that opens thousands of connections gets its answers only as fast as it can process them.
_UNFINISHED_MAX: Final = 8
#: The port favours handshakes while administrators finish this many within this time. Otherwise the first connections
#: of a large client would take the processor, and its last ones would wait for seconds.
_BURST_HANDSHAKES, _BURST_S = 16, 0.75
#: Replaces ``_UNFINISHED_MAX`` during such a burst.
_BURST_UNFINISHED_MAX: Final = 64
#: A handshake counts as recent for this time.
_UNFINISHED_S: Final = 0.2
#: An origin with this number of unfinished handshakes has silent clients. The others do not wait for those.
_SILENT_MIN: Final = 128
#: Beyond this number of callers with handshakes, a whole network is one origin. Otherwise a client would wait for a
#: turn of each of the hundreds of agents that move here from a failed replica, at each step of its handshake.
_ORIGINS_MAX: Final = 32
#: After the server has answered a ClientHello, the connection belongs to a caller whose name ends with this.
_ANSWERED: Final = ", answered"
_ACCEPTED_IN_A_TURN: Final = 32
#: A caller with no more connections than this never loses one to a new connection.
_FEW_CONNECTIONS: Final = 8
#: The bytes that stalled connections may buffer, and that all connections may. The second number includes the lists
#: that flow control has admitted, which are in these buffers while they are sent.
_STALLED_BYTES_MAX, _BYTES_MAX = 48 * MIB, 224 * MIB
#: A connection is stalled if its buffers have not shrunk for this long. Smaller buffers than this are never a reason.
_STALLED_S, _SMALL_BYTES = 2.0, 16 * 1024
#: While connections are active, their memory is added up at this interval, if that takes at most this share of it.
_AUDIT_S, _AUDIT_SHARE = 0.05, 0.005
_SWEEP_S: Final = 1.0
_LOG_S: Final = 10.0


class PacedPort:
    """The listening sockets and the connections of one server.

    Args:
        name: the port's name in metrics and logs.
        factory: creates the protocol of a connection. Not called for connections whose handshake failed.
        connections_max: the limit of connections, including those in their handshake.
        files_share: the share of the process's limit of open files that connections may take.
        detects_tls: whether the first byte of a connection decides between TLS and no TLS.
    """

    def __init__(
        self,
        name: str,
        factory: Callable[[], asyncio.BaseProtocol],
        *,
        connections_max: int,
        files_share: float,
        detects_tls: bool = False,
    ) -> None:
        self._name = name
        self._factory = factory
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._connections_max = connections_max if files < 0 else min(connections_max, int(files * files_share))
        self._detects_tls = detects_tls
        self._refusals = Refusals(name)
        self._loop = asyncio.get_running_loop()
        self._scheduler = TurnScheduler(self._after_turns)
        self._acceptors: list[_Acceptor] = []
        self._callers: dict[tuple[Lane, str], PortCaller] = {}
        #: The connections of each caller, and the handshakes that have begun, with that time. The oldest is first.
        self._members: dict[PortCaller, dict[PacedTransport, None]] = {}
        self._handshakes: dict[PacedTransport, float] = {}
        #: Maps the caller of an origin's answered handshakes to the held origin, and the timer that releases it.
        self._waits: dict[PortCaller, tuple[PortCaller, asyncio.TimerHandle]] = {}
        #: When the last handshakes of administrators ended.
        self._burst: deque[float] = deque([float("-inf")] * _BURST_HANDSHAKES, _BURST_HANDSHAKES)
        self._count = self._origins = 0
        #: The bytes of each connection at the last audit, and for how long they have not shrunk.
        self._held: dict[PacedTransport, tuple[int, float]] = {}
        #: The times of the last audit and of the next one.
        self._audited_s = self._audit_s = 0.0
        self._logged_s = float("-inf")
        self._sweeper: asyncio.TimerHandle | None = None
        self._is_closed = False

    def start(self, sockets: Sequence[socket.socket], context: ssl.SSLContext | None) -> None:
        """Accept connections from listening sockets, which the port closes when it stops. None means no TLS."""
        for listening in sockets:
            acceptor = _Acceptor(self._name, self._scheduler, listening, lambda new, at: self._admit(new, at, context))
            self._acceptors.append(acceptor)

    def stop_listening(self) -> None:
        """Refuse new connections. Those that the kernel has already accepted are served."""
        acceptors, self._acceptors = self._acceptors, []
        for acceptor in acceptors:
            acceptor.close(accepts_rest=True)

    def stop_accepting(self) -> None:
        """Close the listening sockets and the connections that have no protocol yet. Other connections continue."""
        acceptors, self._acceptors = self._acceptors, []
        for acceptor in acceptors:
            acceptor.close()
        for transport in list(self.connections()):
            if transport.caller.lane is Lane.HANDSHAKES:
                transport.abort()

    def close(self) -> None:
        """Stop accepting, and abort all connections. Safe to call twice."""
        if self._is_closed:
            return
        self._is_closed = True
        self.stop_accepting()
        for transport in list(self.connections()):
            transport.abort()
        if self._sweeper is not None:
            self._sweeper.cancel()
        self._scheduler.close()

    def connections(self) -> Iterator[PacedTransport]:
        """Return all connections, also those in their handshake."""
        for members in self._members.values():
            yield from members

    def cluster_wait_s(self) -> float:
        """Return how long data of agents has been waiting to be read."""
        return self._scheduler.cluster_wait_s()

    # -- interface for connections

    def name(self, transport: PacedTransport, user: str) -> None:
        """Count a connection for an authenticated user."""
        self._move(transport, self._caller(Lane.CLIENTS, f"user {user}", is_known=True))

    def forget(self, transport: PacedTransport) -> None:
        """Remove a connection whose socket is about to close."""
        self._leave(transport)
        self._count -= 1
        self._handshakes.pop(transport, None)
        self._held.pop(transport, None)
        self._scheduler.remove(transport.socket.fileno())

    def on_first_bytes(self, transport: PacedTransport, first: bytes) -> None:
        """Group a new connection by its address and its TLS library. Nothing else is known before the handshake, but
        this already gives agents their own turns in a storm of other clients from the same address."""
        is_tls = first[:1] == bytes((_TLS_HANDSHAKE,))
        if self._detects_tls and not first:
            transport.abort()
        elif self._detects_tls and is_tls and transport.context is None:
            self.on_handshake_failed(transport, "the client uses TLS, but this port does not")
            transport.abort()
        else:
            if self._detects_tls and not is_tls:
                transport.context = None
            library = _library_of(first) if is_tls else "none"
            self._move(transport, self._caller(Lane.HANDSHAKES, f"{transport.caller.name} with TLS library {library}"))
            self._wait_for_clients(transport.caller)

    def on_handshake_begun(self, transport: PacedTransport) -> None:
        """Note that the server has answered a ClientHello. The rest of the handshake does not wait behind new ones."""
        now_s, origin = SOCKET_CLOCK.monotonic(), transport.caller
        transport.deadline_s = now_s + _HANDSHAKE_S
        self._move(transport, self._caller(Lane.HANDSHAKES, origin.name + _ANSWERED))
        self._handshakes[transport] = now_s
        if len(self._handshakes) > _HANDSHAKES_MAX:
            self._evict(next(iter(self._handshakes)), "handshakes")
        self._wait_for_clients(origin)

    def on_handshake_failed(self, transport: PacedTransport, reason: str) -> None:
        """Count and log a failed handshake."""
        self._refusals.note(f"{transport.address[0]}:{transport.address[1]}", reason)

    def on_established(self, transport: PacedTransport) -> asyncio.BaseProtocol:
        """Group a connection by its certificate, and return its protocol."""
        self._handshakes.pop(transport, None)
        certificate = None if transport.tls is None else transport.tls.getpeercert()
        if certificate:
            subject = [pair for part in cast(Any, certificate.get("subject", ())) for pair in part]
            groups = {value for key, value in subject if key == "organizationName"}
            name = next((value for key, value in subject if key == "commonName"), "")
            lane = Lane.ADMINISTRATORS if ADMINS in groups else Lane.CLIENTS
            caller = self._caller(Lane.CLUSTER if groups & {NODES, MEMBERS} else lane, f"user {name}", is_known=True)
        else:
            caller = self._caller(Lane.CLIENTS, transport.address[0])
        if caller.lane is Lane.ADMINISTRATORS:
            self._burst.append(SOCKET_CLOCK.monotonic())
            self._scheduler.favours_handshakes_until_s = self._burst[0] + _BURST_S
        self._move(transport, caller)
        return self._factory()

    # -- callers

    def _caller(self, lane: Lane, name: str, *, is_known: bool = False) -> PortCaller:
        caller = self._callers.get((lane, name))
        if caller is None:
            caller = self._callers[lane, name] = PortCaller(name, lane, is_known=is_known)
            self._members[caller] = {}
            self._origins += lane is Lane.HANDSHAKES
        return caller

    def _move(self, transport: PacedTransport, caller: PortCaller) -> None:
        if caller is not transport.caller:
            self._leave(transport)
            transport.caller = caller
            self._members[caller][transport] = None

    def _leave(self, transport: PacedTransport) -> None:
        caller = transport.caller
        members = self._members[caller]
        del members[transport]
        self._end_wait(caller)
        if not members:
            del self._members[caller], self._callers[caller.lane, caller.name]
            self._origins -= caller.lane is Lane.HANDSHAKES

    # -- limits

    def _wait_for_clients(self, origin: PortCaller) -> None:
        """Hold the new connections of an origin while too many of its handshakes are unfinished."""
        answered = self._callers.get((Lane.HANDSHAKES, origin.name + _ANSWERED))
        if answered is None or origin.is_held or len(self._members[answered]) >= _SILENT_MIN:
            return
        now_s = SOCKET_CLOCK.monotonic()
        most = _BURST_UNFINISHED_MAX if now_s < self._scheduler.favours_handshakes_until_s else _UNFINISHED_MAX
        oldest = next(islice(reversed(self._members[answered]), most - 1, None), None)
        if oldest is not None and (wait_s := self._handshakes[oldest] + _UNFINISHED_S - now_s) > 0:
            self._end_wait(answered)
            self._scheduler.hold(origin)
            self._waits[answered] = origin, self._loop.call_later(wait_s, self._end_wait, answered)

    def _end_wait(self, answered: PortCaller) -> None:
        """Let an origin begin another handshake, because one of its unfinished ones has ended or is old."""
        if (wait := self._waits.pop(answered, None)) is not None:
            origin, timer = wait
            timer.cancel()
            self._scheduler.release(origin)

    def _admit(self, connection: socket.socket, address: Any, context: ssl.SSLContext | None) -> None:
        if self._count >= self._connections_max and not self._make_room():
            _EVICTED.labels(self._name, "connections").inc()
            connection.close()
            return
        try:
            connection.setblocking(False)
            configure(connection)
        except OSError:  # the client has reset the connection already
            connection.close()
            return
        caller = self._caller(Lane.HANDSHAKES, address[0] if self._origins < _ORIGINS_MAX else _network_of(address[0]))
        transport = PacedTransport(self, self._scheduler, connection, address, caller, context)
        transport.deadline_s = SOCKET_CLOCK.monotonic() + _HANDSHAKE_S
        self._scheduler.add(connection.fileno(), transport)
        self._members[caller][transport] = None
        self._count += 1
        if self._sweeper is None:
            self._sweeper = self._loop.call_later(_SWEEP_S, self._sweep)
        if context is None and not self._detects_tls:
            transport.take_turn()  # creates the protocol at once, because the server may speak first

    def _make_room(self) -> bool:
        """Close a connection of the caller that has most. Return False if all callers have few."""
        members = max(self._members.values(), key=len, default={})
        if len(members) <= _FEW_CONNECTIONS:
            return False
        oldest = next(iter(members))
        # A known caller keeps its established watches. Among strangers, the newest may be about to prove its name.
        self._evict(next(reversed(members)) if oldest.caller.is_known else oldest, "connections")
        return True

    def _evict(self, transport: PacedTransport, reason: str) -> None:
        _EVICTED.labels(self._name, reason).inc()
        if (now_s := SOCKET_CLOCK.monotonic()) - self._logged_s >= _LOG_S:
            self._logged_s = now_s
            _log.warning(
                "event=connection_evicted port=%s caller=%r limit=%s", self._name, transport.caller.name, reason
            )
        transport.evict()

    def _after_turns(self, now_s: float) -> None:
        if now_s >= self._audit_s:
            self.limit_memory(now_s)
            self._audit_s = now_s + min(_SWEEP_S, max(_AUDIT_S, (SOCKET_CLOCK.monotonic() - now_s) / _AUDIT_SHARE))

    def _sweep(self) -> None:
        self._sweeper = self._loop.call_later(_SWEEP_S, self._sweep) if self._count else None
        now_s = SOCKET_CLOCK.monotonic()
        self.enforce_deadlines(now_s)
        self._after_turns(now_s)

    def enforce_deadlines(self, now_s: float) -> None:
        """End the connections that take too long to open or to close. This also happens automatically."""
        late = [one for one in self.connections() if one.is_late(now_s)]
        for transport in late:
            if transport.caller.lane is Lane.HANDSHAKES:
                if transport.is_waiting:  # the port is late, not the client
                    continue
                if transport.tls is not None or not self._detects_tls:
                    self.on_handshake_failed(transport, f"no handshake within {_HANDSHAKE_S:g} s")
            transport.abort()

    def limit_memory(self, now_s: float) -> None:
        """Add up the buffers of all connections, and close some if they are too large. This also happens
        automatically."""
        before, held = self._held, {}
        # A longer interval means that this process was paused or busy, so its clients had nothing to read.
        passed_s, self._audited_s = min(_SWEEP_S, now_s - self._audited_s), now_s
        for members in self._members.values():
            for transport in members:
                if size := transport.held_bytes():
                    last, stalled_s = before.get(transport, (0, 0.0))
                    held[transport] = size, stalled_s + passed_s if 0 < last <= size else 0.0
        self._held = held
        sizes = {transport: size for transport, (size, _) in held.items()}
        if sum(sizes.values()) > _STALLED_BYTES_MAX:
            stalled = {one: sizes[one] for one, (_, stalled_s) in held.items() if stalled_s >= _STALLED_S}
            self._shed(stalled, _STALLED_BYTES_MAX)
            self._shed({one: sizes[one] for one in held}, _BYTES_MAX)  # without the connections that were just closed

    def _shed(self, sizes: dict[PacedTransport, int], bytes_max: int) -> None:
        """Close connections until the others hold at most ``bytes_max``. Begin with the caller that holds most."""
        excess = sum(sizes.values()) - bytes_max
        if excess <= 0:
            return
        excess -= max(sizes, key=sizes.__getitem__).largest_answer_bytes()  # one answer may exceed the limits
        of_caller: dict[PortCaller, int] = defaultdict(int)
        for transport, size in sizes.items():
            of_caller[transport.caller] += size
        for transport in sorted(sizes, key=lambda one: (of_caller[one.caller], sizes[one]), reverse=True):
            if excess > 0 and sizes[transport] > _SMALL_BYTES:
                excess -= sizes[transport]
                self._evict(transport, "memory")


def _network_of(address: str) -> str:
    """Return the first two parts of an IPv4 address. An IPv6 address is returned unchanged."""
    return f"{address.rsplit('.', 2)[0]}.0.0/16" if "." in address else address


def _library_of(hello: bytes) -> str:
    """Describe a ClientHello by what differs between TLS libraries: the cipher suites, and the offer of HTTP/1."""
    at = _SESSION_ID_AT + 1 + int.from_bytes(hello[_SESSION_ID_AT : _SESSION_ID_AT + 1])
    suites = int.from_bytes(hello[at : at + 2]) // 2
    return f"{min(suites, 64)}{'h' if b'http/1.1' in hello else ''}"


class _Acceptor:
    """A listening socket. It takes turns with the handshakes."""

    def __init__(
        self, port: str, scheduler: TurnScheduler, listening: socket.socket, admit: Callable[[socket.socket, Any], None]
    ) -> None:
        self._port = port
        self._scheduler = scheduler
        self._listening = listening
        self._admit = admit
        self._caller = PortCaller("new connections", Lane.HANDSHAKES, is_known=False)
        self._retry: asyncio.TimerHandle | None = None
        self._is_closed = False
        scheduler.add(listening.fileno(), self)

    def close(self, *, accepts_rest: bool = False) -> None:
        """Closing resets the connections in the kernel's queue, unless ``accepts_rest`` takes them first."""
        self._is_closed = True
        if self._retry is not None:
            self._retry.cancel()
        self._scheduler.remove(self._listening.fileno())
        rest = []
        with suppress(OSError):  # the queue is empty, or no file is left
            while accepts_rest:
                rest.append(self._listening.accept())
        self._listening.close()
        for accepted in rest:
            self._admit(*accepted)

    def on_events(self, events: int) -> None:
        if not self._caller.waiting and self._retry is None:
            self._scheduler.ask(self._caller, self)

    def take_turn(self) -> float:
        if self._is_closed:
            return 0.0
        for _ in range(_ACCEPTED_IN_A_TURN):
            try:
                self._admit(*self._listening.accept())
            except BlockingIOError:
                if self._scheduler.needs_rearming:
                    self._scheduler.rearm(self._listening.fileno(), READABLE)
                return 0.0
            except ConnectionAbortedError:
                continue
            except OSError as error:
                _log.warning("event=accept_failed port=%s error=%r", self._port, str(error))
                self._retry = asyncio.get_running_loop().call_later(ACCEPT_PAUSE_S, self._try_again)
                return 0.0
        self.on_events(0)
        return 0.0

    def _try_again(self) -> None:
        self._retry = None
        self.on_events(0)
