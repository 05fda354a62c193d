"""The session of a node with the control plane. It is one stream to one replica.

An agent leaves a replica only if another one does better. It looks for one if its replica has not answered a heartbeat
for :data:`SILENCE_MAX_S`, says that it is cut off, or is out of date and has not stored statuses for
:data:`STATUS_ACK_MAX_S`. Meanwhile the session goes on. It ends when another replica sends a welcome, which needs a
leader. If the replica recovers first, the agent stays.

The agent tries one replica after the other, with random pauses, so that the agents of a failed replica do not all
connect at the same moment. If no replica is available, the agent tries forever, with pauses of at most a second.
Meanwhile its pods keep running.

All time limits follow ``base.timing.patience``. In a large cluster, the replica extends the interval of heartbeats by a
*slack*. The limits and all pauses then grow with that too. There, the handshakes of agents that look for a better
replica would themselves slow down every replica. So an agent stays longer with a replica that has been slow before.

A replica confirms a goodbye by ending the stream without an error. Until then, the agent repeats the goodbye in each
new session, because gRPC discards the unread messages of a cancelled stream.

A broken session is never a reason to stop a pod. Handlers are called only with messages from a replica.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Final, Protocol

import grpc

from controlplane.base.agent_state.duplicates import DuplicateMachineError
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.base.security.revocations import Revocations
from controlplane.base.timing import default_timeouts
from controlplane.base.timing.backoff import Backoff
from controlplane.base.timing.patience import Patience, Stopwatch, within
from controlplane.client.endpoints import PATIENT_CHANNEL_OPTIONS, EndpointPool
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    AgentMessage,
    Assignments,
    Goodbye,
    Heartbeat,
    HeartbeatAck,
    Hello,
    PodStatusReport,
    ReplicaMessage,
    StatusAck,
    Welcome,
)
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import NodesStub
from controlplane.transport.channel import Credentials
from controlplane.transport.tls import Reloader
from node import metrics
from node.link.connections import ConnectionAttempts, PortClosedError, SessionEndedError, is_ready, stream_errors
from node.link.outbox import StatusOutbox

if TYPE_CHECKING:
    _Call = grpc.aio.StreamStreamCall[AgentMessage, ReplicaMessage]

__all__ = ["GOODBYE_MAX_S", "AgentSession", "SessionEndedError", "SessionHandler"]

log = logging.getLogger("quarterdeck.session")

#: The usual time limits for the answer to a heartbeat, for a connection, for the Welcome message, and for statuses.
SILENCE_MAX_S: Final = default_timeouts.REPLICA_SILENT_S
CONNECT_MAX_S: Final = 1.0
WELCOME_MAX_S: Final = 2.0
STATUS_ACK_MAX_S: Final = 5.0
#: The limit for a heartbeat grows only to this, so that an agent leaves a paused replica before its node is dead.
_SILENCE_LONGEST_S: Final = 4.0
#: All other limits grow to this.
_LONGEST_S: Final = 60.0
#: The time in which one replica must confirm a goodbye, and the time that a stopping agent spends on all attempts.
_CONFIRM_MAX_S: Final = 2.0
GOODBYE_MAX_S: Final = 6.0
#: The time for which statuses are collected before they are sent.
COALESCE_S: Final = 0.02
#: The longest pause before the agent tries another replica for the first time. The pause is random.
MOVE_JITTER_S: Final = 0.2
RETRY_CAP_S: Final = 1.0
#: The time between two checks of the node's conditions, and of the time limits while an answer is missing.
_LOOK_S: Final = 0.5
_STEP_S: Final = 1.2 * _LOOK_S
_INTERVAL_S_MAX: Final = default_timeouts.LEASE_RENEWAL_S
#: An agent of a large cluster waits at most this many slacks longer for a replica that is probably only busy.
_BUSY_SLACKS: Final = 2


class _Trouble(Enum):
    """A reason to look for another replica."""

    SILENT = "the replica answers no heartbeats"
    CUT_OFF = "the replica is cut off from the leader"
    NOT_STORING = "the replica stores no pod statuses"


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
        pool: the pool of the agent's client, which then uses the session's replica and connection.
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
        pool: EndpointPool | None = None,
    ) -> None:
        self._discover = discover
        self._owns_pool = pool is None
        self._pool = pool or EndpointPool(
            endpoints, rand=rand, options=PATIENT_CHANNEL_OPTIONS, credentials=credentials, clock=clock
        )
        self._handler = handler
        self._credentials = credentials
        self._clock = clock
        self._rand = rand
        self._connections = ConnectionAttempts(self._pool, credentials, clock)
        self._heartbeats = Patience(longest_s=_SILENCE_LONGEST_S)
        self._rare_heartbeats = Patience(longest_s=_LONGEST_S, half_life_s=_LONGEST_S)
        self._welcomes = Patience(longest_s=_LONGEST_S)
        self._statuses = Patience(longest_s=_LONGEST_S)
        self.outbox = StatusOutbox()
        self._open: _OpenSession | None = None
        #: Set while there is no session, or its replica is in trouble.
        self._needs_replica = asyncio.Event()
        #: The digest of the assignments that the handler has. Empty if it is unknown.
        self._digest = b""
        self._to_send = asyncio.Event()
        #: Wakes the sender of heartbeats before the next one is due.
        self._must_look = asyncio.Event()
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
    def endpoint(self) -> str:
        """The ``host:port`` of the open session. Empty if there is none."""
        return "" if self._open is None else self._open.endpoint

    @property
    def connected(self) -> bool:
        """Whether a replica answers, and the leader hears of that. The fence of volumes depends on both."""
        return self._open is not None and self._open.has_leader and self._open.trouble is not _Trouble.SILENT

    @property
    def silent_s(self) -> float:
        """The seconds since the last message from a replica with a leader."""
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
        """Wait until all reports are stored or refused. Return False if this takes longer than ``timeout_s``."""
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

    async def follow_conditions(self) -> None:
        """Report changes of the node's conditions before the next heartbeat is due, until cancelled."""
        while True:
            await self._clock.sleep(_LOOK_S)
            if self.slack_s:
                self._must_look.set()

    async def run(self) -> None:
        """Keep a session open until :meth:`say_goodbye` ends it, or this call is cancelled. Raises
        DuplicateMachineError if another agent runs this node."""
        self._digest = b""
        self._needs_replica.set()
        self._pool.settle_on(self._pool.current)
        search = asyncio.create_task(self._search(""))
        try:
            while (found := await search) is not None:
                self._open = found
                self._needs_replica.clear()
                self.outbox.resend_unacknowledged()
                self._begin(found.endpoint, found.welcome)
                search = asyncio.create_task(self._search(found.endpoint))
                if await self._hold(found, search):
                    self.goodbye_confirmed = True
                    return
        finally:
            search.cancel()
            await asyncio.gather(search, return_exceptions=True)
            if self._owns_pool:
                with keep_cancellation():
                    await self._pool.close()

    async def _hold(self, session: _OpenSession, search: asyncio.Task[_OpenSession | None]) -> bool:
        """Run a session until it ends, or until the search has found a better one. Return whether the replica has
        confirmed a goodbye."""
        try:
            with stream_errors():
                await run_until_first(session.run(), asyncio.wait({search}))
            if session.is_closed:
                return True
            why = "another replica has answered first" if session.trouble is None else session.trouble.value
        except SessionEndedError as ended:
            why = str(ended)
        finally:
            session.call.cancel()
            self._open = None
            self.replica = ""
        self._needs_replica.set()
        metrics.SESSION_MOVES.inc()
        log.warning("session ended endpoint=%s why=%s", session.endpoint, why)
        return False

    async def _search(self, former: str) -> _OpenSession | None:
        """Wait until a replica is needed, and return a session with the first one that sends a welcome. The ``former``
        endpoint is tried last. Return None if the agent stops, and all replicas refuse connections."""
        while True:
            await self._needs_replica.wait()
            if former:
                await wait_event(self._leaving, self._clock, self._rand.random() * (MOVE_JITTER_S + self.slack_s / 2))
                await self._wait_for_busy_replica()
            try:
                found = await self._try_in_turn(sorted(self._pool.endpoints, key=lambda one: one == former))
            finally:
                self._connections.forget()
            if found is not None or self._open is None:
                return found

    async def _wait_for_busy_replica(self) -> None:
        """In a large cluster, give a silent replica as much time as its recent delays suggest. A busy replica still
        answers earlier heartbeats. If it answers none, leave while the leader's grace has a slack left for the move."""
        longest_s = min(self._rare_heartbeats.limit_s(0.0, self._clock.monotonic()), _BUSY_SLACKS * self.slack_s)
        end_s = self._clock.monotonic() + longest_s
        while self._open is not None and self._open.trouble is _Trouble.SILENT and self._clock.monotonic() < end_s:
            if self.silent_s >= (default_timeouts.MOVING_SLACKS - 1) * self.slack_s:
                return
            if await wait_event(self._leaving, self._clock, self._usual_s(_LOOK_S)):
                return

    async def _try_in_turn(self, endpoints: Sequence[str]) -> _OpenSession | None:
        """Return a new session. Return None if the open session has recovered, or the agent gives up its goodbye."""
        backoff = Backoff(self._rand, base_s=0.1, cap_s=self._usual_s(RETRY_CAP_S))
        attempts = 0
        refusals = 0
        while True:
            if self._open is not None:
                await self._open.excuse_slow_statuses()
            if not self._needs_replica.is_set():
                return None
            try:
                if found := await self._attempt(endpoints[attempts % len(endpoints)]):
                    return found
            except SessionEndedError as ended:
                log.warning("no session why=%s", ended)
                refusals = refusals + 1 if self._leaving.is_set() and isinstance(ended, PortClosedError) else 0
            attempts += 1
            if not self._leaving.is_set():
                # Try all replicas once with short pauses, because most likely only one of them has failed.
                pause_s = self._rand.random() * MOVE_JITTER_S / 4 if attempts < len(endpoints) else backoff.next_s()
                await wait_event(self._leaving, self._clock, pause_s)
            elif refusals >= len(endpoints) and self._clock.monotonic() >= self._restart_until_s:
                return None
            else:
                await self._clock.sleep(self._rand.random() * MOVE_JITTER_S)

    async def _attempt(self, endpoint: str) -> _OpenSession | None:
        """Return a new session, or None if the open one is no worse. Raises SessionEndedError."""
        if self._open is not None and self._open.endpoint == endpoint:
            if self._open.trouble is not _Trouble.SILENT:
                return None
            if len(self._pool.endpoints) == 1 and self._open.channel is self._pool.channel(endpoint):
                self._pool.renew(endpoint)  # the address may be that of a load balancer
        after_loss_s = _BUSY_SLACKS * self.slack_s if self._open is None else 0.0
        endpoint, took_s = await self._connections.first_to_answer(endpoint, self._usual_s(CONNECT_MAX_S), after_loss_s)
        self._welcomes.answered(took_s, self._clock.monotonic())
        if endpoint == self.endpoint:  # the answers to the heartbeats probably follow
            await self._clock.sleep(self._heartbeats.limit_s(_LOOK_S, self._clock.monotonic()))
        if not self._needs_replica.is_set():
            return None
        channel = self._pool.channel(endpoint)
        with stream_errors():
            call = NodesStub(channel).Session()
            try:
                return _OpenSession(self, endpoint, channel, call, await self._say_hello(endpoint, call))
            except BaseException:
                call.cancel()
                raise

    async def _say_hello(self, endpoint: str, call: _Call) -> Welcome:
        hello = self._handler.hello()
        hello.chooses_replica = True
        hello.assignments_digest = self._digest
        began_s = self._clock.monotonic()
        limit_s = self._welcomes.limit_s(self._usual_s(WELCOME_MAX_S), began_s)
        try:
            welcome = await within(self._clock, limit_s, _welcome(call, hello))
        except TimeoutError:
            self._welcomes.missed(limit_s, self._clock.monotonic())
            raise SessionEndedError(f"{endpoint} sent no welcome within {limit_s:.1f} s") from None
        self._welcomes.answered(self._clock.monotonic() - began_s, self._clock.monotonic())
        if hello.assignments_digest not in (b"", self._digest):
            raise SessionEndedError(f"the node's pods have changed since the hello to {endpoint}")
        return welcome

    def _usual_s(self, limit_s: float) -> float:
        """Return a time limit for the size of this cluster."""
        return limit_s * max(1.0, self.slack_s / 2)

    def _begin(self, endpoint: str, welcome: Welcome) -> None:
        self.replica = welcome.replica or endpoint
        self._last_contact_s = self._clock.monotonic()
        self._pool.add(welcome.endpoints if self._discover else ())
        self._pool.settle_on(endpoint)
        log.info("session opened replica=%s endpoint=%s pods=%s", self.replica, endpoint, welcome.pod_cidr)
        self._to_send.set()
        self._handler.welcomed(welcome)


class _OpenSession:
    """One open session. It reads messages, sends heartbeats and statuses, and judges its replica."""

    def __init__(
        self, session: AgentSession, endpoint: str, channel: grpc.aio.Channel, call: _Call, welcome: Welcome
    ) -> None:
        self.endpoint = endpoint
        self.channel = channel
        self.call = call
        self.welcome = welcome
        self.trouble: _Trouble | None = None
        #: Whether the replica has confirmed the goodbye.
        self.is_closed = False
        self._session = session
        self._clock = session._clock
        self._interval_s = min(max(welcome.heartbeat_interval_ms / 1000, 0.05), _INTERVAL_S_MAX)
        self._contact = HeartbeatAck.REACHES_LEADER
        self._stopwatch = Stopwatch(self._clock.monotonic(), step_s=_STEP_S)
        #: Heartbeats without an answer: their sequence numbers, and the stopwatch's times at which they were sent.
        self._unanswered: deque[tuple[int, float]] = deque()
        self._batch_sent_s: float | None = None
        self._batch_limit_s = 0.0
        #: Statuses wait for the first assignments. These show which statuses are stored, and adopted pods may learn
        #: from them that they are ready.
        self._has_assignments = False
        self._said_goodbye = False
        self._has_slack = False
        # grpc.aio allows one write at a time on a stream, and a paused replica can block a write.
        self._outgoing: asyncio.Queue[AgentMessage] = asyncio.Queue()

    @property
    def has_leader(self) -> bool:
        return self._contact == HeartbeatAck.REACHES_LEADER

    async def run(self) -> None:
        """Return after a Goodbye message, when the replica has read it and closes the stream. Until then, continue to
        read. If the read was cancelled, gRPC would cancel the whole call, and the last message might be lost."""
        await run_until_first(self._read(), self._write(), self._send_heartbeats(), self._send_statuses())

    async def excuse_slow_statuses(self) -> None:
        """Wait longer for the statuses if the replica is ready. It then has every write, so it is only busy, and a move
        would discard its work."""
        if self.trouble is not _Trouble.NOT_STORING:
            return
        is_busy = await is_ready(self.channel, self._clock, _SILENCE_LONGEST_S)
        if self._batch_sent_s is None or self._session._open is not self:
            return
        now_s = self._clock.monotonic()
        self._session._statuses.missed(self._batch_limit_s, now_s)  # another replica may be as slow
        if is_busy:
            self._batch_limit_s = self._session._statuses.limit_s(self._batch_limit_s, now_s)
            self._judge()

    def _judge(self) -> float:
        """Update :attr:`trouble`. Return the seconds until the next heartbeat is overdue."""
        if self._said_goodbye:  # the replica answers no more heartbeats
            return math.inf
        session = self._session
        now_s = self._clock.monotonic()
        counted_s = self._stopwatch.read(now_s)
        left_s = math.inf
        if self._unanswered:
            limit_s = session._heartbeats.limit_s(session._usual_s(SILENCE_MAX_S), now_s)
            left_s = self._unanswered[0][1] + limit_s - counted_s
        if self._batch_sent_s is not None and not self.has_leader:
            self._batch_sent_s = counted_s
        if left_s <= 0:
            self.trouble = _Trouble.SILENT
        elif self._contact == HeartbeatAck.CUT_OFF:
            self.trouble = _Trouble.CUT_OFF
        elif self._batch_sent_s is not None and counted_s - self._batch_sent_s > self._batch_limit_s:
            self.trouble = _Trouble.NOT_STORING
        else:
            self.trouble = None
        if self.trouble is None:
            session._needs_replica.clear()
        else:
            session._needs_replica.set()
        return left_s if left_s > 0 else math.inf

    async def _read(self) -> None:
        session = self._session
        while isinstance(message := await self.call.read(), ReplicaMessage):
            match message.WhichOneof("message"):
                case "heartbeat_ack":
                    self._take_answer(message.heartbeat_ack)
                case "welcome":
                    session._begin(self.endpoint, message.welcome)
                case "assignments":
                    self._take_assignments(message.assignments)
                case "status_ack":
                    self._take_status_ack(message.status_ack)
                case _:
                    pass  # ignore messages of later protocol versions
            self._judge()
            session._pool.heard(self.endpoint)
            if self.has_leader:
                session._last_contact_s = self._clock.monotonic()
        if not self._said_goodbye:
            raise SessionEndedError("closed by the replica")
        self.is_closed = True

    def _take_answer(self, ack: HeartbeatAck) -> None:
        session = self._session
        slack_s = min(ack.slack_ms / 1000, _INTERVAL_S_MAX)
        if slack_s < session.slack_s:
            session._must_look.set()
        session.slack_s = slack_s
        session._digest = ack.assignments_digest or session._digest
        self._has_slack = True
        self._contact = ack.leader_contact
        if ack.revoked and isinstance(session._credentials, Reloader):
            session._credentials.learn(Revocations(dict(ack.revoked)))
        while self._unanswered and self._unanswered[0][0] <= ack.sequence:
            _, sent_s = self._unanswered.popleft()
            self._note_delay(session._heartbeats, sent_s)
            self._note_delay(session._rare_heartbeats, sent_s)

    def _take_status_ack(self, ack: StatusAck) -> None:
        session = self._session
        for refused in ack.refused:
            if refused.reason != "NotFound":
                log.warning("event=status_refused uid=%s reason=%r", refused.uid, refused.message)
        if session.outbox.ack(ack.sequence) and self._batch_sent_s is not None:
            self._note_delay(session._statuses, self._batch_sent_s)
            self._batch_sent_s = None
            session._digest = b""  # it may describe a snapshot that lacks these statuses
            session._changed.set()
            session._to_send.set()

    def _take_assignments(self, assignments: Assignments) -> None:
        session = self._session
        session._digest = b""
        session._handler.assigned(assignments)
        if assignments.full:
            session.outbox.compare_with_list(assignments.upserts)
        else:
            for pod in assignments.upserts:
                session.outbox.restore(pod)
        self._has_assignments = True
        session._changed.set()
        session._to_send.set()

    def _note_delay(self, patience: Patience, sent_s: float) -> None:
        now_s = self._clock.monotonic()
        patience.answered(self._stopwatch.read(now_s) - sent_s, now_s)

    async def _write(self) -> None:
        while True:
            message = await self._outgoing.get()
            self._said_goodbye = message.HasField("goodbye")
            await self.call.write(message)
            if self._said_goodbye:
                await self.call.done_writing()
                await asyncio.Event().wait()

    async def _send_heartbeats(self) -> None:
        session = self._session
        handler = session._handler
        sent_s = -math.inf
        said = Heartbeat()
        #: The share of the slack before the next heartbeat. It varies, so that agents that move together drift apart.
        share = 1.0
        while True:
            now_s = self._clock.monotonic()
            beat = Heartbeat(sequence=said.sequence, pressures=handler.pressures(), not_ready=handler.not_ready())
            beat.network_problem = handler.network_problem()
            # A new session has no slack until the replica has granted one.
            due_s = sent_s + self._interval_s + (share * session.slack_s if self._has_slack else 0.0)
            if now_s >= due_s or beat != said:
                sent_s = now_s
                due_s = now_s + self._interval_s
                share = 1 - session._rand.random() / 10 if session.slack_s else 1.0
                if self._outgoing.empty():
                    beat.sequence += 1
                    said = beat
                    self._unanswered.append((beat.sequence, self._stopwatch.read(now_s)))
                    self._outgoing.put_nowait(AgentMessage(heartbeat=beat))
            pause_s = min(due_s - now_s, self._judge())
            if self._unanswered or self._batch_sent_s is not None:
                pause_s = min(pause_s, session._usual_s(_LOOK_S))
                self._stopwatch.step_s = session._usual_s(_STEP_S)
            session._must_look.clear()
            await wait_event(session._must_look, self._clock, max(0.001, pause_s))

    async def _send_statuses(self) -> None:
        session = self._session
        while True:
            await session._to_send.wait()
            if session._goodbye is None:
                await self._clock.sleep(COALESCE_S)
            session._to_send.clear()
            batch = session.outbox.next_batch() if self._has_assignments or session._goodbye else None
            if batch is not None:
                now_s = self._clock.monotonic()
                self._batch_sent_s = self._stopwatch.read(now_s)
                self._batch_limit_s = session._statuses.limit_s(session._usual_s(STATUS_ACK_MAX_S), now_s)
                self._outgoing.put_nowait(AgentMessage(statuses=batch))
                session._must_look.set()
            if session._goodbye is not None:
                self._outgoing.put_nowait(AgentMessage(goodbye=session._goodbye))
                limit_s = session._heartbeats.limit_s(_CONFIRM_MAX_S, self._clock.monotonic())
                with suppress(TimeoutError):
                    await within(self._clock, limit_s, asyncio.Event().wait())  # the end of the stream cancels this
                raise SessionEndedError(f"the replica has not confirmed the agent's shutdown within {limit_s:.1f} s")


async def _welcome(call: _Call, hello: Hello) -> Welcome:
    """Say hello, and return the answer. Raises DuplicateMachineError, SessionEndedError and the errors of gRPC."""
    try:
        await call.write(AgentMessage(hello=hello))
        answer = await call.read()
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.ALREADY_EXISTS:
            raise DuplicateMachineError(error.details()) from error
        raise
    if not isinstance(answer, ReplicaMessage) or not answer.HasField("welcome"):
        raise SessionEndedError("the first message of the replica was not a welcome")
    return answer.welcome
