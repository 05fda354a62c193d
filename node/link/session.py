"""The session of a node with the control plane. It is one stream to one replica. If this replica fails or does not
answer, the agent opens a session with another replica.

A session ends in three cases: the stream breaks, a heartbeat has no answer for :data:`SILENCE_MAX_S`, or the replica
has not stored statuses for :data:`STATUS_ACK_MAX_S`. Then the agent tries the next replica after a short random pause.
Without this pause, all agents of a failed replica would connect at the same moment. If no replica is available, the
agent tries forever, with pauses of at most a second. Meanwhile its pods keep running.

While replicas are slow, these time limits and pauses are longer; see ``patience``. In a large cluster, the replica
extends the interval of heartbeats by a *slack*. The limits and the first pause then grow with that too.

A replica confirms a goodbye by ending the stream without an error. Until then, the agent repeats the goodbye in each
new session, because gRPC discards the unread messages of a cancelled stream.

A broken session is never a reason to stop a pod. Handlers are called only with messages from a replica.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

import grpc

from controlplane.base import failure_timings
from controlplane.base.backoff import Backoff
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.duplicates import DuplicateMachineError
from controlplane.base.errors import QuarterdeckError
from controlplane.base.limits import GRPC_RECV_BYTES_MAX
from controlplane.base.rand import Rand
from controlplane.base.revocations import Revocations
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    AgentMessage,
    Assignments,
    Goodbye,
    Heartbeat,
    Hello,
    PodStatusReport,
    ReplicaMessage,
    Welcome,
)
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import NodesStub
from controlplane.transport.channel import Credentials, credentials_now
from controlplane.transport.tls import Reloader
from node import metrics
from node.link.outbox import StatusOutbox
from node.link.patience import Patience
from node.link.replica_build import why_replica_is_too_old

if TYPE_CHECKING:
    _Call = grpc.aio.StreamStreamCall[AgentMessage, ReplicaMessage]

__all__ = ["GOODBYE_MAX_S", "AgentSession", "SessionEndedError", "SessionHandler"]

log = logging.getLogger("quarterdeck.session")

#: The longest time without an answer to a heartbeat. After that, the replica has probably failed, or is paused or
#: disconnected.
SILENCE_MAX_S: Final = failure_timings.REPLICA_SILENT_S
#: The time limits for the connection and for the Welcome message.
CONNECT_MAX_S: Final = 1.0
WELCOME_MAX_S: Final = 2.0
#: The longest time in which a replica must store statuses. After that, the replica may have no quorum, and another
#: replica may have one.
STATUS_ACK_MAX_S: Final = 5.0
#: The time in which one replica must confirm a goodbye, and the time that a stopping agent spends on all attempts.
_CONFIRM_MAX_S: Final = 2.0
GOODBYE_MAX_S: Final = 6.0
#: The time for which statuses are collected before they are sent.
COALESCE_S: Final = 0.02
#: The longest pause before the agent tries another replica for the first time. The pause is random.
MOVE_JITTER_S: Final = 0.2
RETRY_CAP_S: Final = 1.0
#: Pauses and the limit for a connection grow at most by this factor. After a partition, the agent must be back within
#: the five seconds that the leader gives it.
_RETURN_FACTOR_MAX: Final = 2.0
#: If the event loop was blocked for this time, for example because the process was paused, the silence of the replica
#: counts only from now on.
_OWN_PAUSE_S: Final = 0.25
#: The longest time between two checks of the time limits and of the node's readiness.
_LOOK_S: Final = 0.5
_INTERVAL_S_MAX: Final = failure_timings.LEASE_RENEWAL_S

_CHANNEL_OPTIONS: Final = (
    ("grpc.max_receive_message_length", 16 * GRPC_RECV_BYTES_MAX),
    ("grpc.max_send_message_length", 16 * GRPC_RECV_BYTES_MAX),
    ("grpc.enable_retries", 0),
    # Each session has its own connection, because a shared subchannel would keep the back-off of the previous attempt.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)


T = TypeVar("T")


class SessionEndedError(QuarterdeckError):
    """The session has ended. The message contains the reason."""


class _TooSlowError(SessionEndedError):
    """The replica has not answered in time."""


class _RefusedError(SessionEndedError):
    """The replica accepts no connection."""


class SessionHandler(Protocol):
    """Handles the messages of replicas. Its methods are called in the event loop and must not block."""

    def hello(self) -> Hello:
        """Return the current description of the agent."""
        ...

    def welcomed(self, welcome: Welcome) -> None: ...

    def assigned(self, assignments: Assignments) -> None: ...

    def pressures(self) -> Sequence[str]:
        """Return the types of the node's conditions that are true, such as ``MemoryPressure``."""
        ...

    def not_ready(self) -> str:
        """Return the reason why the node cannot run pods now, for its Ready condition. Empty if it can."""
        ...

    def network_problem(self) -> str:
        """Return the reason why pods of this node and of other nodes cannot reach each other. Empty if they can."""
        ...


class AgentSession:
    """Keeps one session open, with any replica that answers.

    Args:
        endpoints: the ``host:port`` of the replicas that are known at the start.
        handler: the agent.
        credentials: this node's certificate; None: the connection is not encrypted.
        discover: whether to add the replicas in Welcome messages to the endpoints.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        handler: SessionHandler,
        *,
        clock: Clock,
        rand: Rand,
        credentials: Credentials | None = None,
        discover: bool = True,
    ) -> None:
        self._discover = discover
        self._endpoints = list(dict.fromkeys(endpoints))
        self._handler = handler
        self._credentials = credentials
        self._clock = clock
        self._rand = rand
        self._backoff = Backoff(rand, base_s=0.1, cap_s=RETRY_CAP_S)
        self._patience = Patience()
        self.outbox = StatusOutbox()
        #: Statuses wait for the first assignments, from which adopted pods may learn that they are ready.
        self._has_assignments = False
        self._to_send = asyncio.Event()
        self._changed = asyncio.Event()
        #: The Goodbye message to send, and the time until which replicas that refuse connections may return.
        self._goodbye: Goodbye | None = None
        self._restart_until_s = 0.0
        self._leaving = asyncio.Event()
        self.goodbye_confirmed = False
        self.replica = ""
        self._last_contact_s = clock.monotonic()
        #: The slack in the last answer to a heartbeat.
        self.slack_s = 0.0

    @property
    def connected(self) -> bool:
        return bool(self.replica)

    @property
    def silent_s(self) -> float:
        """The seconds since the last message from a replica."""
        return self._clock.monotonic() - self._last_contact_s

    @property
    def overdue_s(self) -> float:
        """The part of :attr:`silent_s` that the slack does not explain."""
        return max(0.0, self.silent_s - self.slack_s)

    def report(self, report: PodStatusReport) -> None:
        """Report a pod's status to the control plane, now or as soon as there is a session."""
        if self.outbox.put(report):
            self._to_send.set()

    def drop(self, uid: str) -> None:
        """Send no further reports of a pod."""
        self.outbox.drop(uid)

    async def wait_stored(self, timeout_s: float) -> bool:
        """Wait until all reports are stored. Return False if this takes longer than ``timeout_s``."""
        deadline = self._clock.monotonic() + timeout_s
        while not self.outbox.all_stored:
            remaining_s = deadline - self._clock.monotonic()
            self._changed.clear()
            if remaining_s <= 0 or not await wait_event(self._changed, self._clock, remaining_s):
                return False
        return True

    def say_goodbye(self, goodbye: Goodbye, *, restart_s: float = 0.0) -> None:
        """End the session with a Goodbye message. :meth:`run` returns when a replica has confirmed it, or when all
        replicas still refuse connections after ``restart_s``."""
        self._goodbye = goodbye
        self._restart_until_s = self._clock.monotonic() + restart_s
        self._leaving.set()
        self._to_send.set()

    async def run(self) -> None:
        """Keep a session open until :meth:`say_goodbye` ends it, or this call is cancelled. Raises
        DuplicateMachineError if another agent runs this node."""
        order = self._shuffled()
        failures = 0
        down: set[str] = set()
        while True:
            endpoint = order.pop(0)
            try:
                await self._hold(endpoint)
            except SessionEndedError as ended:
                down = down | {endpoint} if self._leaving.is_set() and isinstance(ended, _RefusedError) else set()
                held = bool(self.replica)
                self.replica = ""
                metrics.SESSION_MOVES.inc()
                log.warning("session ended endpoint=%s why=%s", endpoint, ended)
                if isinstance(ended, _TooSlowError):
                    self._patience.timed_out(endpoint, len(self._endpoints), self._clock.monotonic())
                if held:
                    failures = 0
                    self._backoff.reset()
                    order = [e for e in self._shuffled() if e != endpoint]
                order.append(endpoint)
            else:
                self.goodbye_confirmed = True
                return
            if self._leaving.is_set():
                if down.issuperset(order) and self._clock.monotonic() >= self._restart_until_s:
                    return
                await self._clock.sleep(self._rand.random() * MOVE_JITTER_S)
                continue
            failures += 1
            if failures <= len(self._endpoints):
                # Try all replicas once with short pauses, because most likely only one of them has failed.
                pause_s = self._rand.random() * (MOVE_JITTER_S if failures == 1 else MOVE_JITTER_S / 4)
            else:
                pause_s = self._backoff.next_s()
            spread_s = self._rand.random() * self.slack_s / 2 if held and self.slack_s else 0.0
            await wait_event(self._leaving, self._clock, pause_s * self._return_factor + spread_s)

    @property
    def _return_factor(self) -> float:
        return min(_RETURN_FACTOR_MAX, self._patience.factor)

    def _shuffled(self) -> list[str]:
        keyed = [(self._rand.random(), endpoint) for endpoint in self._endpoints]
        return [endpoint for _, endpoint in sorted(keyed)]

    async def _hold(self, endpoint: str) -> None:
        """Run one session from its connection to its end. Return after a confirmed goodbye. Otherwise raise
        SessionEndedError."""
        connect_s = max(CONNECT_MAX_S * self._return_factor, self.slack_s / 2)
        welcome_s = max(WELCOME_MAX_S * self._patience.factor, self.slack_s)
        async with _stream(endpoint, self._clock, self._credentials, connect_s) as call:
            try:
                await call.write(AgentMessage(hello=self._handler.hello()))
                welcome = await _within(self._clock, welcome_s, call.read(), "the replica sent no welcome")
                if not isinstance(welcome, ReplicaMessage) or not welcome.HasField("welcome"):
                    raise SessionEndedError("the first message of the replica was not a welcome")
                self._begin(endpoint, welcome.welcome)
                await _OpenSession(self, call, welcome.welcome.heartbeat_interval_ms / 1000).run()
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.ALREADY_EXISTS and not self.connected:
                    raise DuplicateMachineError(error.details()) from error
                if error.details() == "Internal error from Core":  # grpcio's words for a write to a broken stream
                    raise SessionEndedError("the stream broke during a write") from error
                raise SessionEndedError(f"{error.code().name}: {error.details()}") from error
            except (grpc.aio.UsageError, asyncio.InvalidStateError) as error:
                raise SessionEndedError(f"stream closed: {error}") from error

    def _begin(self, endpoint: str, welcome: Welcome) -> None:
        self.replica = welcome.replica or endpoint
        self._note_contact()
        for known in welcome.endpoints if self._discover else ():
            if known not in self._endpoints:
                self._endpoints.append(known)
        log.info("session opened replica=%s endpoint=%s pods=%s", self.replica, endpoint, welcome.pod_cidr)
        self.outbox.resend_all()
        self._to_send.set()
        self._handler.welcomed(welcome)

    def _note_contact(self) -> None:
        self._last_contact_s = self._clock.monotonic()


class _OpenSession:
    """One open session. It reads messages, and sends heartbeats and statuses, until the session ends."""

    def __init__(self, session: AgentSession, call: _Call, interval_s: float) -> None:
        self._session = session
        self._call = call
        self._clock = session._clock
        self._interval_s = min(max(interval_s, 0.05), _INTERVAL_S_MAX)
        self._sequence = 0
        #: Heartbeats without an answer: their sequence numbers and the times at which they were sent.
        self._unanswered: deque[tuple[int, float]] = deque()
        self._batch_sent_s: float | None = None
        self._said_goodbye = self._has_slack = False
        # grpc.aio allows one write at a time on a stream.
        self._write_turn = asyncio.Lock()

    async def run(self) -> None:
        """Return after a Goodbye message, when the replica has read it and closes the stream. Until then, continue to
        read. If the read was cancelled, gRPC would cancel the whole call, and the last message might be lost."""
        await run_until_first(self._read(), self._send_heartbeats(), self._send())

    async def _write(self, message: AgentMessage) -> None:
        async with self._write_turn:
            if not self._said_goodbye:
                self._said_goodbye = message.HasField("goodbye")
                await self._call.write(message)

    async def _read(self) -> None:
        session = self._session
        while True:
            message = await self._call.read()
            if not isinstance(message, ReplicaMessage):
                if self._said_goodbye:
                    return
                raise SessionEndedError("closed by the replica")
            session._note_contact()
            match message.WhichOneof("message"):
                case "heartbeat_ack":
                    session.slack_s = min(message.heartbeat_ack.slack_ms / 1000, _INTERVAL_S_MAX)
                    self._has_slack = True
                    if message.heartbeat_ack.revoked and isinstance(session._credentials, Reloader):
                        session._credentials.learn(Revocations(dict(message.heartbeat_ack.revoked)))
                    while self._unanswered and self._unanswered[0][0] <= message.heartbeat_ack.sequence:
                        now_s = self._clock.monotonic()
                        session._patience.answered(now_s - self._unanswered.popleft()[1], now_s)
                case "welcome":
                    # The state of the control plane was replaced by a snapshot, so later statuses are lost there.
                    self._batch_sent_s = None
                    session._begin(session.replica, message.welcome)
                case "assignments":
                    session._handler.assigned(message.assignments)
                    if not session._has_assignments:
                        session._has_assignments = True
                        session._to_send.set()
                    for pod in message.assignments.upserts:
                        if session.outbox.restore(pod):
                            session._to_send.set()
                case "status_ack":
                    if session.outbox.ack(message.status_ack.sequence):
                        self._batch_sent_s = None
                        session._changed.set()
                        session._to_send.set()
                case _:
                    pass  # ignore messages of later protocol versions

    async def _send_heartbeats(self) -> None:
        clock = self._clock
        due_s, sent_s, said = clock.monotonic(), -math.inf, Heartbeat()
        #: The share of the slack before the next heartbeat. It varies, so that agents that move together drift apart.
        share = 1.0
        while not self._said_goodbye:
            now = clock.monotonic()
            if now - due_s > _OWN_PAUSE_S:
                # This process was paused, and not the replica. The replica's answers are still in the socket.
                self._unanswered = deque((sequence, now) for sequence, _ in self._unanswered)
                self._batch_sent_s = now if self._batch_sent_s is not None else None
            factor = max(self._session._patience.factor, self._session.slack_s / 2 / SILENCE_MAX_S)
            silence_s = SILENCE_MAX_S * factor
            if self._unanswered and now - self._unanswered[0][1] >= silence_s:
                raise _TooSlowError(f"no answer to a heartbeat for {now - self._unanswered[0][1]:.1f} s")
            if self._batch_sent_s is not None and now - self._batch_sent_s > STATUS_ACK_MAX_S * factor:
                raise _TooSlowError(f"the replica has not stored the pod statuses for {now - self._batch_sent_s:.1f} s")
            handler, slack_s = self._session._handler, self._session.slack_s
            beat = Heartbeat(sequence=self._sequence, pressures=handler.pressures(), not_ready=handler.not_ready())
            beat.network_problem = handler.network_problem()
            # A new session has no slack until the replica has granted one.
            next_beat_s = sent_s + self._interval_s + (share * slack_s if self._has_slack else 0.0)
            if now >= next_beat_s or beat != said:
                beat.sequence = self._sequence = self._sequence + 1
                sent_s, said, next_beat_s = now, beat, now + self._interval_s
                share = 1 - self._session._rand.random() / 10 if slack_s else 1.0
                self._unanswered.append((self._sequence, now))
                # The write has a time limit, because a paused replica could block it, and this loop must continue.
                await _within(
                    clock, silence_s, self._write(AgentMessage(heartbeat=beat)), "the heartbeat could not be sent"
                )
            due_s = min(next_beat_s, now + _LOOK_S)
            if self._unanswered and self._unanswered[0][1] + silence_s < due_s:
                due_s = self._unanswered[0][1] + silence_s
            await clock.sleep(max(0.001, due_s - clock.monotonic()))
        # After a goodbye, the replica answers no more heartbeats.
        await clock.sleep(_CONFIRM_MAX_S)
        raise _TooSlowError(f"the replica has not confirmed the agent's shutdown within {_CONFIRM_MAX_S:g} s")

    async def _send(self) -> None:
        session = self._session
        while True:
            await session._to_send.wait()
            if session._goodbye is None:
                await self._clock.sleep(COALESCE_S)
            session._to_send.clear()
            batch = session.outbox.next_batch() if session._has_assignments or session._goodbye else None
            if batch is not None:
                self._batch_sent_s = self._clock.monotonic()
                await self._write(AgentMessage(statuses=batch))
            if session._goodbye is not None and not self._said_goodbye:
                await self._write(AgentMessage(goodbye=session._goodbye))
                await self._call.done_writing()


@asynccontextmanager
async def _stream(
    endpoint: str, clock: Clock, credentials: Credentials | None, connect_s: float
) -> AsyncIterator[_Call]:
    """Open a session stream on a new connection. Raises SessionEndedError if the connection takes too long."""
    now = credentials_now(credentials)
    if now is None:
        channel = grpc.aio.insecure_channel(endpoint, options=_CHANNEL_OPTIONS)
    else:
        channel = grpc.aio.secure_channel(endpoint, now, options=_CHANNEL_OPTIONS)
    try:
        await _within(clock, connect_s, _connected(channel), "no connection")
        try:
            checking = why_replica_is_too_old(channel, endpoint, credentials)
            if why := await _within(clock, connect_s + WELCOME_MAX_S, checking, "the replica did not tell its release"):
                raise SessionEndedError(why)
        except TimeoutError as error:
            raise _TooSlowError("the replica did not tell its release") from error
        call = NodesStub(channel).Session()
        try:
            yield call
        finally:
            call.cancel()
    finally:
        await channel.close()


async def _connected(channel: grpc.aio.Channel) -> None:
    """Return when the channel is connected. Raise an error immediately if the connection is refused, and do not try
    again."""
    state = channel.get_state(try_to_connect=True)
    while state is not grpc.ChannelConnectivity.READY:
        if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            raise _RefusedError("the connection was refused")
        await channel.wait_for_state_change(state)
        state = channel.get_state(try_to_connect=True)


async def _within(clock: Clock, timeout_s: float, awaitable: Awaitable[T], what: str) -> T:
    """Return the result of ``awaitable``. Raise SessionEndedError after ``timeout_s`` seconds."""
    work = asyncio.ensure_future(awaitable)
    sleeper = asyncio.ensure_future(clock.sleep(timeout_s))
    try:
        await asyncio.wait({work, sleeper}, return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            raise _TooSlowError(f"{what} within {timeout_s:g} s")
        return work.result()
    finally:
        sleeper.cancel()
        if not work.done():
            work.cancel()
        elif not work.cancelled():
            work.exception()  # read the exception, because asyncio would otherwise log it if this wait was cancelled
