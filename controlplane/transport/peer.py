"""Links between replicas. A link is a TCP connection that carries validated frames, and each peer has one outgoing
link.

:class:`PeerLinks` opens, accepts and maintains links. :class:`Handshake` authenticates peers. :class:`PeerCalls` sends
requests and answers over links.

- A link carries frames in one direction. Each replica opens a connection to every peer and sends on it. Only answers to
  the handshake and to pings are sent back on the same connection.
- Before a valid ``Hello``, a connection may send only one small frame, within a few seconds.
- A replica may connect before this one knows it as a member. This replica then connects back to the address in its
  ``Hello``, until the member is known or its connection ends.
- A peer may have a new address. So this replica tries in turn the address that the peer last sent, the one in the
  member list, and the one in the settings. The peer is authenticated in all cases.
- A new connection of a peer replaces its old one. Remaining frames of the old connection are dropped, so stale frames
  are never processed.
- If the queue of a link is full, frames are dropped and counted. Raft sends them again. So a link never blocks, and its
  memory is limited.
- If a link breaks and the peer's address then refuses connections, the process of the peer is dead. ``peer_died``
  reports this.
- A peer whose release is too old (``base.releases``) is refused in the handshake, in both directions.
- With TLS, the calling side must present the certificate of the member in its ``Hello``, and the other side that of the
  member that was called. Any other connection is closed before its data is read.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import ssl
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, MutableMapping
from dataclasses import dataclass, replace
from typing import Any, Protocol, cast

from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code, ConfigError, StatusError, StoppedError
from controlplane.base.limits import FRAME_BYTES_MAX
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import version
from controlplane.base.rand import Rand
from controlplane.base.releases import refusal, why_too_old
from controlplane.base.security.identity import IdentityError
from controlplane.base.timing.backoff import Backoff
from controlplane.base.timing.patience import Stopwatch, within
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import (
    CallRequest,
    CallResponse,
    Frame,
    Hello,
    HelloAck,
    Ping,
    Pong,
    RaftMessage,
)
from controlplane.transport.peer_connection import (
    PROTOCOL_REVISION,
    PROTOCOL_VERSION,
    RECEIVED_BYTES,
    REFUSED,
    ROUND_TRIP_SECONDS,
    SENT_BYTES,
    SENT_FAILURES,
    FrameError,
    PeerConnection,
)
from controlplane.transport.ports.listener import Listener
from controlplane.transport.tls import Reloader, warn_if_open

_log = logging.getLogger("quarterdeck.peer")

#: Handles a request. The arguments are the name of the calling peer and the payload.
CallHandler = Callable[[str, bytes], Awaitable[bytes]]


#: Advice for errors when binding an address.
_WAYS_OUT = {
    errno.EADDRNOTAVAIL: "this machine does not have it. Give the one that it has in --initial-cluster, or, if peers "
    "reach it there all the same, say with --listen-peer where to listen",
}
#: The limit for TLS on an accepted connection is fixed, so it is as long as the longest stretched limit.
_TLS_TIMEOUT_S = 20.0
_HANDSHAKE_TIMEOUT_S = 5.0
_DIAL_TIMEOUT_S = 1.0
_BACKOFF_MIN_S = 0.02
_BACKOFF_MAX_S = 1.0
_PING_PERIOD_S = 1.0
_SILENCE_MAX_S = 3.0
#: Maximum number of connections without a completed handshake.
_UNIDENTIFIED_MAX = 32


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """The address of a member for its peers. ``address`` is ``host:port``. ``name`` is empty until the member has
    started for the first time."""

    id: int
    name: str
    address: str

    def split(self) -> tuple[str, int]:
        host, _, port = self.address.rpartition(":")
        return host.strip("[]"), int(port)


class PeerEvents(Protocol):
    """Receives messages and changes of links. The methods are called on the event loop and must not raise."""

    def receive(self, peer_id: int, message: RaftMessage, size_bytes: int) -> None: ...
    def link_up(self, peer_id: int) -> None: ...
    def link_down(self, peer_id: int) -> None: ...
    def peer_died(self, peer_id: int) -> None: ...


class PeerLinks:
    """All links of a replica. ``start`` binds the port and connects to the peers. ``stop`` closes everything.

    Args:
        cluster_id: the id of the cluster. Members of other clusters are refused.
        me: this replica, with the address that is sent to peers.
        peers: the other members.
        events: receives messages and changes of links.
        clock, rand: for the times of back-off and pings, and for the epoch of this process.
        tls: the certificate of this member. None means no TLS, and then peers are not authenticated.
        removed: id of a former member -> index of the log entry that removed it. Such members are informed when they
            connect.
        empty_disk, first_epochs: see :class:`Handshake`.
        on_outcast: called when a peer reports that this member was removed or must be replaced.
        dial: address of a peer -> address to connect to instead, such as a proxy or a tunnel. Both are ``host:port``.
        listen: the ``host:port`` to bind. The default is the address of ``me``.
        elsewhere: name of a member -> an additional ``host:port`` to try.
        listener: creates the listener. The simulation replaces it, because it has its own network.
        stretch: returns the present time limit, given the usual one and the time. It grows while a replica is slow.
    """

    def __init__(
        self,
        *,
        cluster_id: int,
        me: PeerAddress,
        peers: Iterable[PeerAddress],
        events: PeerEvents,
        clock: Clock,
        rand: Rand,
        tls: Reloader | None = None,
        removed: Mapping[int, int] | None = None,
        empty_disk: bool = False,
        first_epochs: MutableMapping[int, bytes] | None = None,
        on_outcast: Callable[[PeerAddress, HelloAck], None] = lambda peer, ack: None,
        dial: Mapping[str, str] | None = None,
        listen: str | None = None,
        elsewhere: Mapping[str, str] | None = None,
        listener: Callable[..., Listener] = Listener,
        stretch: Callable[[float, float], float] = lambda usual_s, now_s: usual_s,
    ) -> None:
        self._stretch = stretch
        self._me = me
        self._peers = {peer.id: peer for peer in peers}
        self._newcomers: dict[int, PeerAddress] = {}
        self._events = events
        self._clock = clock
        self._rand = rand
        self._handshake = Handshake(
            cluster_id=cluster_id,
            member_id=me.id,
            name=me.name,
            address=me.address,
            epoch=rand.token(8),
            empty_disk=empty_disk,
            first_epochs=first_epochs,
            certified=tls is not None,
        )
        self._handshake.set_peers({peer.id: peer.name for peer in self._peers.values()}, removed or {})
        self._tls = tls
        context = tls.server() if tls is not None else None
        if context is not None:
            context.on_change.append(self._end_distrusted)
        self._listener = listener(
            "peer",
            lambda: cast(asyncio.Protocol, PeerConnection(self._on_incoming_frame, self._on_accepted)),
            context,
            handshakes_max=_UNIDENTIFIED_MAX,
            handshake_timeout_s=_TLS_TIMEOUT_S,
        )
        self._unidentified: set[PeerConnection] = set()
        self._incoming: dict[int, PeerConnection] = {}
        self._links: dict[int, PeerConnection] = {}
        self._calls = PeerCalls(
            me=me.name,
            first_id=int.from_bytes(rand.token(6), "big"),
            send=self.send,
            name=self._handshake.name,
            spawn=self._spawn,
        )
        self._on_outcast = on_outcast
        self._dials = dict(dial or {})
        self._unreached: dict[int, str] = {}
        self._bound = me if listen is None else replace(me, address=listen)
        self._elsewhere = dict(elsewhere or {})
        #: Peer id -> the address that the peer sent in its last handshake.
        self._said: dict[int, str] = {}
        self._revisions: dict[int, int] = {}
        self._link_tasks: dict[int, asyncio.Task[None]] = {}
        #: Set when the peer connects to this replica. The peer is then running, so this replica retries its
        #: own connection without delay.
        self._called: defaultdict[int, asyncio.Event] = defaultdict(asyncio.Event)
        #: Whether the links are running. Only then may tasks for links be created.
        self._running = False
        self._pings: dict[int, float] = {}
        self._ping_seq = 0
        #: All tasks in the order of their creation. They are also cancelled in this order, because the
        #: simulator needs a fixed order.
        self._tasks: dict[asyncio.Task[None], None] = {}

    # -- life cycle --------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Bind the peer address and start connecting to the peers.

        Raises:
            ConfigError: the address cannot be bound. The message contains the reason.
        """
        host, port = self._bound.split()
        if self._tls is None:
            warn_if_open("peer", host)
        self._running = True
        try:
            self._listener.listen(host, port)
        except OSError as error:
            raise ConfigError(
                f"peer address {self._bound.address} cannot be bound: {error.strerror or error}; "
                f"{_WAYS_OUT.get(error.errno or 0, 'is another replica running on it?')}"
            ) from error
        self._keep_links()

    def set_peers(
        self, peers: Iterable[PeerAddress], removed: Mapping[int, int], *, keep: Collection[int] = ()
    ) -> None:
        """Replace the list of other members. This connects to new or moved members, and closes the links to members
        that left. Links to members in ``keep`` stay open for now. ``removed`` is explained in the class."""
        kept = {peer_id: peer for peer_id, peer in self._peers.items() if peer_id in keep}
        before, self._peers = self._peers | self._newcomers, kept | {peer.id: peer for peer in peers}
        self._handshake.set_peers({peer.id: peer.name for peer in self._peers.values()}, removed)
        self._newcomers = {g: newcomer for g, newcomer in self._newcomers.items() if self._handshake.is_newcomer(g)}
        spoken_to = self._peers | self._newcomers
        for peer_id, peer in before.items():
            now = spoken_to.get(peer_id)
            moved = now is None or now.address != peer.address
            if moved and (link_task := self._link_tasks.pop(peer_id, None)) is not None:
                link_task.cancel()
            connection = self._incoming.get(peer_id)
            if connection is not None and (now is None or not self._handshake.is_holder(peer_id, connection.certified)):
                del self._incoming[peer_id]
                connection.close()
        if self._running:
            self._keep_links()

    def _keep_links(self) -> None:
        for peer_id, peer in self._peers.items():
            if peer_id not in self._link_tasks:
                self._link_tasks[peer_id] = self._spawn(self._keep_link(peer))

    def revision(self, peer_id: int) -> int:
        """The protocol revision of the peer (see Hello.revision), from the handshake of its last link."""
        return self._revisions.get(peer_id, 0)

    def unreached(self) -> Mapping[int, str]:
        """Peers without a link, each with the reason as text for users."""
        return {peer_id: why for peer_id, why in self._unreached.items() if peer_id in self._peers}

    def below(self, revision: int) -> list[int]:
        """Peers whose protocol revision was lower than this in their last handshake with this process. Peers that were
        never reached are not included, because their revision is unknown."""
        return [peer_id for peer_id, known in self._revisions.items() if known < revision and peer_id in self._peers]

    async def stop(self) -> None:
        """Close all links and the listener. Waiting calls fail."""
        self._running = False
        await self._listener.stop()
        # Each task aborts its connection when it ends. An orderly shutdown would have to wait for answers of the peers.
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._calls.stop()

    # -- sending -----------------------------------------------------------------------------------------------

    def send(self, peer_id: int, message: Frame | RaftMessage) -> bool:
        """Queue a message on the link to a peer. Returns False and counts a failure if there is no link or its queue is
        full."""
        connection = self._links.get(peer_id)
        if connection is not None and connection.send(message):
            return True
        SENT_FAILURES.labels(f"{peer_id:x}").inc()
        return False

    def serve(self, channel: str, handler: CallHandler) -> None:
        """Handle requests of peers on ``channel``. The handler gets the name of the calling peer and the payload."""
        self._calls.serve(channel, handler)

    def call(self, peer_id: int, channel: str, payload: bytes, *, timeout_ms: int) -> Coroutine[None, None, bytes]:
        """Send a request to a peer; see ``PeerCalls.call``."""
        return self._calls.call(peer_id, channel, payload, timeout_ms=timeout_ms)

    # -- outgoing connections ----------------------------------------------------------------------------------

    async def _keep_link(self, peer: PeerAddress) -> None:
        backoff = Backoff(base_s=_BACKOFF_MIN_S, cap_s=_BACKOFF_MAX_S)
        just_lost = False
        called = self._called[peer.id]
        attempt = 0
        while True:
            called.clear()
            places = self._places(peer)
            place = replace(peer, address=places[attempt % len(places)])
            limit_s = self._limit_s(_DIAL_TIMEOUT_S)
            try:
                connection = await self._dial(place, limit_s)
            except TimeoutError:
                just_lost = False
                self._unreached[peer.id] = f"no answer from {place.address} in {limit_s:.2g} s" + (
                    "; it reaches us, so its peer port seems closed by a firewall" if peer.id in self._incoming else ""
                )
            except (ssl.SSLError, IdentityError) as error:  # another process uses the address
                just_lost = False
                REFUSED.labels("certificate").inc()
                self._unreached[peer.id] = f"the certificate at {place.address} is not accepted: {error}"
                _log.error("peer not trusted name=%s address=%s error=%r", peer.name, place.address, str(error))
            except (OSError, FrameError, UnicodeError) as error:  # UnicodeError: the host name is invalid
                self._unreached[peer.id] = f"{place.address}: {error}"
                if just_lost:
                    _log.info("peer is dead name=%s error=%r", self._handshake.name(peer.id), str(error))
                    self._events.peer_died(peer.id)
                just_lost = False
            else:
                backoff.reset()
                self._unreached.pop(peer.id, None)
                await self._use(place, connection)
                just_lost = True
                continue
            attempt += 1
            if attempt % len(places):
                continue
            await wait_event(called, self._clock, backoff.next_s() * (0.5 + self._rand.random()))

    def _limit_s(self, usual_s: float) -> float:
        return self._stretch(usual_s, self._clock.monotonic())

    def _places(self, peer: PeerAddress) -> list[str]:
        """The addresses of a peer in the order to try them: the one that it sent itself, the one in the member list,
        and the one in the settings."""
        known = (self._said.get(peer.id, ""), peer.address, self._elsewhere.get(peer.name, ""))
        return list(dict.fromkeys(filter(None, known)))

    async def _dial(self, peer: PeerAddress, limit_s: float) -> PeerConnection:
        """Connect to a peer and complete the handshake. Raises OSError or TimeoutError, or FrameError if the peer
        refuses."""
        host, port = replace(peer, address=self._dials.get(peer.address, peer.address)).split()
        welcome: asyncio.Future[HelloAck] = asyncio.get_running_loop().create_future()

        def on_frame(connection: PeerConnection, frame: Frame) -> None:
            connection.heard_at = self._clock.monotonic()
            if not welcome.done() and frame.HasField("hello_ack"):
                welcome.set_result(frame.hello_ack)
            elif frame.HasField("pong"):
                self._on_pong(peer.id, frame.pong)
            else:
                raise FrameError(f"unexpected {frame.WhichOneof('kind')} on a dialled connection")

        async def greet() -> None:
            context = self._tls.client if self._tls is not None else None
            protocol = cast(asyncio.Protocol, connection)
            await asyncio.get_running_loop().create_connection(lambda: protocol, host, port, ssl=context)
            if self._tls is not None and not self._handshake.is_holder(peer.id, (holder := connection.holder()).name):
                raise IdentityError(f"{peer.address} has the certificate of {holder}, not of {peer.name}")
            connection.send(Frame(hello=self._handshake.hello(peer.id)))
            await _first(welcome, connection.lost)

        connection = PeerConnection(on_frame, lambda c: None)
        try:
            await within(self._clock, limit_s, greet())
            if not welcome.done():
                raise ConnectionResetError(f"{peer.name} closed the connection during the handshake")
            if self._is_distrusted(connection):
                raise IdentityError(f"the certificate of {peer.name} was revoked")
            ack = welcome.result()
            if ack.refused:
                _log.error("peer refuses us name=%s address=%s reason=%r", peer.name, peer.address, ack.refused)
                if ack.removed_at_index or ack.disk_lost:
                    self._on_outcast(peer, ack)
                raise FrameError(ack.refused)
            if ack.member_id != peer.id:
                raise FrameError(f"{peer.address} is member {ack.member_id:x}, not {peer.name} ({peer.id:x})")
            if too_old := self._why_too_old(ack):
                raise FrameError(too_old)
        except BaseException:
            connection.abort()
            raise
        connection.peer_id, connection.epoch = peer.id, ack.epoch
        connection.sent_bytes = SENT_BYTES.labels(f"{peer.id:x}")
        self._revisions[peer.id] = ack.revision
        return connection

    async def _use(self, peer: PeerAddress, connection: PeerConnection) -> None:
        """Use the link until it is closed or the peer is silent for too long."""
        connection.heard_at = self._clock.monotonic()
        self._links[peer.id] = connection
        _log.info("link up peer=%s address=%s", self._handshake.name(peer.id), peer.address)
        self._events.link_up(peer.id)
        pinging = asyncio.ensure_future(self._ping(connection))
        try:
            await _first(connection.lost, pinging)
        finally:
            pinging.cancel()
            connection.abort()
            if self._links.get(peer.id) is connection:
                del self._links[peer.id]
            _log.info("link down peer=%s address=%s", self._handshake.name(peer.id), peer.address)
            self._events.link_down(peer.id)
            self._calls.link_broke(peer.id)

    async def _ping(self, connection: PeerConnection) -> None:
        """Send pings until the peer has been silent for too long. Its host may be down, or a firewall may have dropped
        the connection."""
        now = self._clock.monotonic()
        silence = Stopwatch(now, step_s=_PING_PERIOD_S)
        while silence.read(now) < (limit_s := self._limit_s(_SILENCE_MAX_S)):
            self._ping_seq += 1
            self._pings = {s: t for s, t in self._pings.items() if now - t < limit_s}
            self._pings[self._ping_seq] = now
            connection.send(Frame(ping=Ping(seq=self._ping_seq)))
            await self._clock.sleep(_PING_PERIOD_S)
            if connection.heard_at >= now:
                silence = Stopwatch(connection.heard_at, step_s=_PING_PERIOD_S)
            now = self._clock.monotonic()

    def _is_distrusted(self, connection: PeerConnection) -> bool:
        tls = connection.tls() if self._tls is not None else None
        return self._tls is not None and tls is not None and self._tls.has_lost_trust_in(tls)

    def _end_distrusted(self) -> None:
        for connection in (*self._incoming.values(), *self._links.values()):
            if self._is_distrusted(connection):
                connection.abort()

    def _on_pong(self, peer_id: int, pong: Pong) -> None:
        sent_at = self._pings.pop(pong.seq, None)
        if sent_at is not None:
            ROUND_TRIP_SECONDS.labels(f"{peer_id:x}").observe(self._clock.monotonic() - sent_at)

    # -- incoming connections ----------------------------------------------------------------------------------

    def _on_accepted(self, connection: PeerConnection) -> None:
        if len(self._unidentified) >= _UNIDENTIFIED_MAX:
            REFUSED.labels("too_many").inc()
            connection.abort()
            return
        if self._tls is not None:
            try:
                connection.certified = connection.holder().name
            except IdentityError as error:
                REFUSED.labels("certificate").inc()
                _log.warning("connection refused remote=%s reason=%r", connection.remote, str(error))
                connection.abort()
                return
        self._unidentified.add(connection)
        # Use a callback instead of a `finally` in the task, because stop() may cancel the task before its first step.
        self._spawn(self._watch_accepted(connection)).add_done_callback(lambda _: connection.abort())

    async def _watch_accepted(self, connection: PeerConnection) -> None:
        sleeper = asyncio.ensure_future(self._clock.sleep(self._limit_s(_HANDSHAKE_TIMEOUT_S)))
        try:
            await _first(sleeper, connection.lost)
            if connection in self._unidentified:
                if not connection.closing:
                    REFUSED.labels("no_hello").inc()
                    _log.warning("no hello in time remote=%s", connection.remote)
                connection.abort()
                self._unidentified.discard(connection)
            await connection.lost
        finally:
            sleeper.cancel()
            if self._incoming.get(connection.peer_id) is connection:
                del self._incoming[connection.peer_id]
                self._forget_newcomer(connection.peer_id)

    def _on_incoming_frame(self, connection: PeerConnection, frame: Frame) -> None:
        if not self._running:
            return
        if connection in self._unidentified:
            self._welcome(connection, frame)
            return
        peer_id = connection.peer_id
        if self._incoming.get(peer_id) is not connection:
            return  # a newer connection replaced this one, or it was refused; its remaining frames are stale
        kind = frame.WhichOneof("kind")
        if kind == "raft":
            self._events.receive(peer_id, frame.raft, connection.frame_bytes)
        elif kind == "ping":
            connection.send(Frame(pong=Pong(seq=frame.ping.seq)))
        elif kind == "call_request":
            self._calls.on_request(peer_id, frame.call_request)
        elif kind == "call_response":
            self._calls.on_response(peer_id, frame.call_response)
        else:
            raise FrameError(f"unexpected {kind} from {self._handshake.name(peer_id)}")

    def _why_too_old(self, greeting: Hello | HelloAck) -> str:
        """Return why the sender's release must not run beside this one, or an empty string."""
        who = f"replica {self._handshake.name(greeting.member_id)}"
        if not greeting.build:
            return refusal(who, "0.9.0 or earlier")
        return why_too_old(who, greeting.build)

    def _welcome(self, connection: PeerConnection, frame: Frame) -> None:
        hello = frame.hello
        is_revoked = self._is_distrusted(connection)
        too_old = self._why_too_old(hello)
        ack = self._handshake.answer(frame, connection.certified, is_revoked=is_revoked, too_old=too_old)
        self._unidentified.discard(connection)
        connection.send(Frame(hello_ack=ack))
        if ack.refused:
            REFUSED.labels("handshake").inc()
            _log.warning("connection refused remote=%s reason=%r", connection.remote, ack.refused)
            connection.close()
            return
        connection.peer_id, connection.epoch = hello.member_id, hello.epoch
        connection.received_bytes = RECEIVED_BYTES.labels(f"{hello.member_id:x}")
        connection.frame_bytes_max = FRAME_BYTES_MAX
        older = self._incoming.get(hello.member_id)
        self._incoming[hello.member_id] = connection
        if _is_address(hello.peer_address):
            self._said[hello.member_id] = hello.peer_address
        self._called[hello.member_id].set()
        if hello.member_id not in self._peers:
            self._dial_newcomer(PeerAddress(hello.member_id, hello.member_name, hello.peer_address))
        if older is not None:
            older.abort()

    def _dial_newcomer(self, newcomer: PeerAddress) -> None:
        if self._newcomers.get(newcomer.id) == newcomer:
            return
        _log.info(
            "guest: not known as a member yet name=%s id=%x address=%s", newcomer.name, newcomer.id, newcomer.address
        )
        if (link_task := self._link_tasks.pop(newcomer.id, None)) is not None:
            link_task.cancel()
        self._newcomers[newcomer.id] = newcomer
        self._link_tasks[newcomer.id] = self._spawn(self._keep_link(newcomer))

    def _forget_newcomer(self, newcomer_id: int) -> None:
        if self._newcomers.pop(newcomer_id, None) is not None:
            self._handshake.forget(newcomer_id)
            self._link_tasks.pop(newcomer_id).cancel()
            self._called.pop(newcomer_id, None)
            self._revisions.pop(newcomer_id, None)

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task


def _is_address(text: str) -> bool:
    try:
        return split_address(text)[1] > 0
    except ConfigError:  # version 0.1 sends no address
        return False


async def _first(*futures: asyncio.Future[Any]) -> None:
    """Wait until one of the futures is done. The others continue."""
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


#: Maximum number of connected members that this replica does not know yet. Members are added one at a time, but this
#: replica may be several changes behind.
NEWCOMERS_MAX = 8


class Handshake:
    """The handshake of a replica with its peers.

    Args:
        cluster_id: the id of the cluster. Members of other clusters are refused.
        member_id, name, address: this replica, and its address for peers.
        epoch: a random value that identifies this process.
        empty_disk: whether the log of this member was empty at this start. It then keeps its first epoch.
        first_epochs: member id -> the first epoch of that member, which reveals a member that returns with an empty
            log. The handshake adds to it. Default: an empty dictionary.
        certified: whether links use TLS. Then every peer must present the certificate for its name.
    """

    def __init__(
        self,
        *,
        cluster_id: int,
        member_id: int,
        name: str,
        address: str,
        epoch: bytes,
        empty_disk: bool,
        certified: bool,
        first_epochs: MutableMapping[int, bytes] | None = None,
    ) -> None:
        self._cluster_id = cluster_id
        self._member_id = member_id
        self._name = name
        self._address = address
        self._first_epochs = {} if first_epochs is None else first_epochs
        self._epoch = self._first_epochs.setdefault(member_id, epoch) if empty_disk else epoch
        self._empty_disk = empty_disk
        self._certified = certified
        self._names: dict[int, str] = {}
        self._newcomers: dict[int, str] = {}
        self._removed: dict[int, int] = {}

    def set_peers(self, names: Mapping[int, str], removed: Mapping[int, int]) -> None:
        """Set the members to accept, as id -> name. An empty name means that it is not known yet. ``removed`` has the
        ids of former members and the index of the log entry that removed each of them. Such members are informed when
        they connect."""
        self._names = dict(names)
        self._removed = {peer_id: index for peer_id, index in removed.items() if peer_id not in self._names}
        known = self._names.keys() | self._removed.keys()
        self._newcomers = {peer_id: name for peer_id, name in self._newcomers.items() if peer_id not in known}

    def forget(self, peer_id: int) -> None:
        """Forget a newcomer whose connection has ended."""
        self._newcomers.pop(peer_id, None)

    def name(self, peer_id: int) -> str:
        """The name of a peer, or its id in hexadecimal if the name is unknown."""
        return self._name_of(peer_id) or f"{peer_id:x}"

    def is_newcomer(self, peer_id: int) -> bool:
        return peer_id in self._newcomers

    def is_holder(self, peer_id: int, certified: str) -> bool:
        """Whether the owner of the certificate for the member ``certified`` may act as this peer. If the name of the
        peer is not known yet, any member's certificate is accepted. Without TLS, the result is always true."""
        return not self._certified or self._name_of(peer_id) in ("", certified)

    def hello(self, peer_id: int) -> Hello:
        """The first message on a new connection to a peer."""
        return Hello(
            protocol_version=PROTOCOL_VERSION,
            cluster_id=self._cluster_id,
            member_id=self._member_id,
            member_name=self._name,
            to_member_id=peer_id,
            epoch=self._epoch,
            revision=PROTOCOL_REVISION,
            empty_disk=self._empty_disk,
            peer_address=self._address,
            build=version(),
        )

    def answer(self, frame: Frame, certified: str, *, is_revoked: bool = False, too_old: str = "") -> HelloAck:
        """Answer the first frame of a connection. The peer is accepted if ``refused`` in the answer is empty; otherwise
        it contains the reason.

        Args:
            certified: the name in the certificate that the peer presented, or an empty string without TLS.
            is_revoked: such a peer still learns that it was removed, because it then deletes its keys.
            too_old: why the peer's release is too old, if that is known.
        """
        hello = frame.hello
        refused, disk_lost = "", False
        if not frame.HasField("hello"):
            refused = "say hello first"
        elif hello.protocol_version != PROTOCOL_VERSION:
            refused = f"protocol version {hello.protocol_version}: {self._name} speaks {PROTOCOL_VERSION}"
        elif hello.cluster_id != self._cluster_id:
            refused = f"cluster {hello.cluster_id:x}: {self._name} is in cluster {self._cluster_id:x}"
        elif hello.member_id in self._removed:
            refused = f"member {hello.member_id:x} was removed from the cluster"
        elif is_revoked:
            refused = "your certificate was revoked: run `qd join ADDRESS --token TOKEN` with a new token"
        elif hello.member_id not in self._names and not self._may_be_newcomer(hello):
            refused = f"member {hello.member_id:x} ({hello.member_name[:64]!r}) is not in this cluster"
        elif hello.to_member_id != self._member_id:
            refused = f"you want member {hello.to_member_id:x}, this is {self._name} ({self._member_id:x})"
        elif self._certified and not (
            certified == hello.member_name and self._name_of(hello.member_id) in (None, "", hello.member_name)
        ):
            refused = f"your certificate is that of {certified}, you say {hello.member_name[:64]!r}"
        elif too_old:
            refused = too_old
        elif disk_lost := hello.empty_disk and self._first_epochs.get(hello.member_id, hello.epoch) != hello.epoch:
            refused = f"member {hello.member_name[:64]!r} has lived before and comes with an empty disk"
        ack = HelloAck(member_id=self._member_id, epoch=self._epoch, refused=refused, revision=PROTOCOL_REVISION)
        ack.build = version()
        if refused:
            ack.removed_at_index = self._removed.get(hello.member_id, 0) if hello.cluster_id == self._cluster_id else 0
            ack.disk_lost = disk_lost
        elif hello.member_id in self._names:
            self._first_epochs.setdefault(hello.member_id, hello.epoch)
        else:
            self._newcomers[hello.member_id] = hello.member_name
        return ack

    def _name_of(self, peer_id: int) -> str | None:
        """The name of a peer. An empty name means that any name is accepted, and None means that the peer is
        unknown."""
        return self._names.get(peer_id, self._newcomers.get(peer_id))

    def _may_be_newcomer(self, hello: Hello) -> bool:
        try:
            split_address(hello.peer_address)
        except ConfigError:
            return False  # version 0.1 sends no address
        there_is_room = hello.member_id in self._newcomers or len(self._newcomers) < NEWCOMERS_MAX
        return hello.member_id != self._member_id and there_is_room


#: Maximum number of concurrent requests from one peer.
_CALLS_MAX = 256
_CALL_BYTES_MAX = FRAME_BYTES_MAX // 2


class PeerCalls:
    """Requests between this replica and its peers, in both directions.

    Args:
        me: the name of this replica for error messages.
        first_id: the requests get the numbers after this one. It is different in each process, so that answers to old
            requests never match.
        send: queues a frame on the link to a peer. Returns False if the frame was dropped.
        name: returns the name of a peer.
        spawn: starts a task that handles a request.
    """

    def __init__(
        self,
        *,
        me: str,
        first_id: int,
        send: Callable[[int, Frame], bool],
        name: Callable[[int], str],
        spawn: Callable[[Coroutine[None, None, None]], object],
    ) -> None:
        self._me = me
        self._last_id = first_id
        self._send = send
        self._name = name
        self._spawn = spawn
        self._handlers: dict[str, CallHandler] = {}
        #: Request id -> the called peer, and the future for its answer.
        self._waiting: dict[int, tuple[int, asyncio.Future[bytes]]] = {}
        #: Peer id -> number of its requests that are being handled.
        self._answering: defaultdict[int, int] = defaultdict(int)

    def serve(self, channel: str, handler: CallHandler) -> None:
        """Handle requests of peers on ``channel``."""
        self._handlers[channel] = handler

    async def call(self, peer_id: int, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        """Send a request to a peer and wait for the answer.

        Raises:
            StatusError: Unavailable if there is no link or it breaks, DeadlineExceeded after the timeout,
                ResourceExhausted if the payload is too large, or the error that the handler raised.
        """
        _check_payload(payload)
        self._last_id += 1
        call_id = self._last_id
        request = CallRequest(id=call_id, channel=channel, payload=payload)
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[call_id] = (peer_id, future)
        try:
            if not self._send(peer_id, Frame(call_request=request)):
                raise StatusError(Code.UNAVAILABLE, f"no link to {self._name(peer_id)}")
            async with asyncio.timeout(timeout_ms / 1000):
                return await future
        except TimeoutError as error:
            text = f"{self._name(peer_id)} did not answer on {channel} within {timeout_ms} ms"
            raise StatusError(Code.DEADLINE_EXCEEDED, text) from error
        finally:
            self._waiting.pop(call_id, None)

    def on_request(self, peer_id: int, request: CallRequest) -> None:
        """Handle a request from a peer, or refuse it if the peer has too many requests in progress."""
        if self._answering[peer_id] >= _CALLS_MAX:
            refused = CallResponse(id=request.id, code=Code.RESOURCE_EXHAUSTED, error="too many requests of this peer")
            self._send(peer_id, Frame(call_response=refused))
            return
        self._answering[peer_id] += 1
        self._spawn(self._answer(peer_id, request))

    def on_response(self, peer_id: int, response: CallResponse) -> None:
        """Pass the answer of a peer to the waiting call."""
        asked, future = self._waiting.get(response.id, (0, None))
        if future is None or asked != peer_id or future.done():
            return  # the answer is too late, or comes from another peer
        if response.code == Code.OK:
            future.set_result(response.payload)
        else:
            code = Code(response.code) if response.code in Code._value2member_map_ else Code.UNKNOWN
            future.set_exception(StatusError(code, response.error))

    def link_broke(self, peer_id: int) -> None:
        """Fail all calls to a peer whose link broke."""
        for asked, future in self._waiting.values():
            if asked == peer_id and not future.done():
                future.set_exception(StatusError(Code.UNAVAILABLE, f"the link to {self._name(peer_id)} broke"))

    def stop(self) -> None:
        """Fail all waiting calls, because the replica is stopping."""
        for _, future in self._waiting.values():
            if not future.done():
                future.set_exception(StatusError(Code.UNAVAILABLE, "replica is stopping"))
        self._waiting.clear()

    async def _answer(self, peer_id: int, request: CallRequest) -> None:
        response = CallResponse(id=request.id)
        handler = self._handlers.get(request.channel)
        try:
            if handler is None:
                raise StatusError(Code.UNIMPLEMENTED, f"{self._me} serves no channel {request.channel[:64]!r}")
            payload = await handler(self._name(peer_id), request.payload)
            _check_payload(payload)
            response.payload = payload
        except StatusError as error:
            response.code, response.error = error.code, error.message
        except StoppedError as error:
            response.code, response.error = Code.UNAVAILABLE, str(error)
        except Exception as error:  # noqa: BLE001 - the calling replica gets the error, and this one continues
            _log.exception("peer request failed channel=%s peer=%s", request.channel, self._name(peer_id))
            response.code, response.error = Code.INTERNAL, f"{type(error).__name__}: {error}"
        finally:
            self._answering[peer_id] -= 1
        self._send(peer_id, Frame(call_response=response))


def _check_payload(payload: bytes) -> None:
    if len(payload) > _CALL_BYTES_MAX:
        raise StatusError(
            Code.RESOURCE_EXHAUSTED, f"message of {len(payload)} bytes to a peer: want at most {_CALL_BYTES_MAX}"
        )
