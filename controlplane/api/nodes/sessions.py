"""Node sessions: the replica's side of ``quarterdeck.v1.Nodes.Session``. Each node agent has one stream.

Each replica reports its sessions to the leader, which keeps them in a
:class:`~controlplane.api.nodes.session_table.SessionTable`. ``controllers.nodes.nodelifecycle`` decides what to do
about silent nodes.

* Heartbeats change only memory. Each replica sends the leader one report for all its sessions, at regular intervals and
  whenever a session opens or closes. So the leader learns of a broken session within milliseconds.
* In a large cluster, agents send their heartbeats less often. The additional time is the *slack*, and every limit for
  their silence grows with it. Reports then omit the sessions without news, so they cost no more than the heartbeats.
* Sessions get their pods from the replica's pod cache, so a session needs no watch of its own.
* If the Node object of an open session is deleted, or loses labels that the agent has set, the node is registered
  again.
* A replica that did not run for a while (paused, swapped) could not receive heartbeats. It counts no node as silent for
  that time.
* A replica that is late, for that reason or because it is overloaded, closes no silent session, and tells the leader.
* A replica without a leader keeps its sessions. If it is cut off from replicas that may have a leader (``reporter``),
  it tells its agents so, or ends the sessions of agents that would not understand that. Otherwise the leader would
  count the nodes as silent.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import grpc
from google.protobuf.message import DecodeError

from controlplane.api.access.node_access import check_node_session
from controlplane.api.flow.control import FlowControl
from controlplane.api.nodes import metrics_sessions as metrics
from controlplane.api.nodes.agents import Agents, agent_address
from controlplane.api.nodes.lineage import LineageGuard
from controlplane.api.nodes.node_registration import NodeRegistration
from controlplane.api.nodes.node_session import NodeSession, Send
from controlplane.api.nodes.pod_status import PodStatusWriter
from controlplane.api.nodes.podcidr import PodCIDRs
from controlplane.api.nodes.reporter import SESSIONS_CHANNEL, SessionReporter
from controlplane.api.nodes.session_table import SessionTable
from controlplane.api.replica_group import ReplicaGroup
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import Rand
from controlplane.base.security.identity import Identity
from controlplane.base.security.revocations import Revocations
from controlplane.base.timing.default_timeouts import NODE_HEARTBEAT_S, heartbeat_interval_s
from controlplane.base.timing.patience import Stopwatch
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import ApiError
from controlplane.kube.node_kinds import why_agent_is_too_old
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.internal.v1 import sessions_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2, node_pb2_grpc
from controlplane.store.kv import KVStore
from controlplane.transport.tls import caller_of

__all__ = ["PROTOCOL_VERSION", "PodCache", "SessionConfig", "Sessions"]

log = logging.getLogger("quarterdeck.sessions")

#: The version of the session protocol of this replica. An agent may have a lower version, but not a higher one.
PROTOCOL_VERSION: Final = 1
#: Pause before a broken watch of the nodes is opened again.
_WATCH_RETRY_S: Final = 0.2
#: An agent waits twice as long for its welcome.
_IDENTIFY_S: Final = 1.0
#: If a wait ends this much too late, the process did not run in the meantime.
_LATE_S: Final = 0.5
_CUT_OFF: Final = "this replica cannot reach a leader: try another"
_CLOSING: Final = "this replica is shutting down: try another replica"


class PodCache(Protocol):
    """The part of the replica's cache of all pods (an ``Informer[Pod]``) that sessions use."""

    def on_change(self, handler: Callable[[Pod | None, Pod | None], None], /) -> None: ...

    def on_relist(self, handler: Callable[[], None], /) -> None: ...

    async def wait_synced(self) -> None: ...


@dataclass(frozen=True, slots=True)
class SessionConfig:
    """Settings of node sessions.

    Attributes:
        cluster_cidr: the address range of pods; each node gets a /24 of it.
        service_cidr: the address range of Services, which agents need for their proxies.
        heartbeat_interval_ms: how often agents send heartbeats. Half the interval doubles the cost of idle agents.
        adapts_heartbeats: whether that interval grows with the number of nodes.
        report_interval_ms: the longest time between two reports to the leader.
        report_gap_ms: the shortest time between two reports. It limits the cost when many agents reconnect at once,
            and grows with the number of sessions.
        isolation_ms: if no report was delivered for this long, agents are told so. It must be longer than an election,
            and shorter than the time after which the leader gives up on a silent replica.
        leader_needs_majority: False if a replica can lead without the others, as on an external etcd.
        idle_max_ms: a session that is silent for this long is closed: its connection is broken, but TCP has not
            detected it.
        departure_ms: how long an agent's goodbye is repeated in reports to the leader.
        release_ms: how long a session that this replica ended itself is still reported. Agents need this time to
            connect to another replica.
    """

    cluster_cidr: str = "127.128.0.0/16"
    service_cidr: str = "127.96.0.0/16"
    heartbeat_interval_ms: int = 500
    report_interval_ms: int = 500
    report_gap_ms: int = 20
    isolation_ms: int = 1_500
    idle_max_ms: int = 10_000
    departure_ms: int = 10_000
    release_ms: int = 2_000
    adapts_heartbeats: bool = True
    leader_needs_majority: bool = True


class Sessions(node_pb2_grpc.NodesServicer):
    """All node sessions of this replica. Register this object as the ``Nodes`` service, and keep :meth:`run`
    running. ``unread_s`` returns how long messages of agents have been waiting in their sockets, ``nodes`` the
    number of nodes in the cluster, and ``view_nodes`` the nodes that get their view from this replica."""

    def __init__(
        self,
        api: ResourceCalls,
        kv: KVStore,
        group: ReplicaGroup,
        pods: PodCache,
        *,
        config: SessionConfig,
        clock: Clock,
        rand: Rand,
        flow: FlowControl | None = None,
        unread_s: Callable[[], float] = lambda: 0.0,
        revocations: Callable[[], Revocations] = Revocations,
        agents: Agents | None = None,
        nodes: Callable[[], int] = lambda: 0,
        view_nodes: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._nodes, self._view_nodes = nodes, view_nodes
        self._revocations = revocations
        self._agents = agents
        self._unread_s = unread_s
        self._is_late = False
        self._api = api
        self._pods = pods
        self._group = group
        self._config = config
        self._clock = clock
        self._registration = NodeRegistration(api, PodCIDRs(kv, config.cluster_cidr), clock)
        self.lineage = LineageGuard(api, kv, clock)
        self._statuses = PodStatusWriter(api, flow or FlowControl(clock, rand), clock, self._reporting)
        self._reporter = SessionReporter(
            group, config, clock, slack_s=self._granted_slack_s, on_change=self._contact_changed
        )
        self._boot_id = rand.token(8).hex()
        self._sequence = 0
        self._reported_s = -math.inf
        self._sessions: dict[str, NodeSession] = {}
        self._departures: dict[str, tuple[float, sessions_pb2.Departure]] = {}
        self._released: dict[str, tuple[float, NodeSession]] = {}
        self._closing = False
        self._reopened = asyncio.Event()
        #: The last contact with every node, as the leader knows it. It is valid only while this replica leads.
        self.table = SessionTable()
        pods.on_change(self._pod_changed)
        pods.on_relist(self._relisted)
        group.serve(SESSIONS_CHANNEL, self._take_report)
        group.on_leadership(self._leadership_changed)

    @property
    def open_nodes(self) -> Sequence[str]:
        """The nodes whose sessions this replica holds."""
        return tuple(self._sessions)

    def connected_nodes(self) -> list[str]:
        """Return the nodes whose agents are connected to a replica. Only the leader knows them."""
        if self._group.status().role != "leader":
            return []
        now_s = self._clock.monotonic()
        if not (connected := self.table.connected(now_s)):  # a new leader need not wait for its own first report
            self.table.report(self._report(), now_s)
        return connected or self.table.connected(now_s)

    # -- one session -----------------------------------------------------------------------------------------------

    async def Session(  # type: ignore[override]  # noqa: N802 - gRPC allows it, but its types do not
        self,
        request_iterator: AsyncIterator[node_pb2.AgentMessage],
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> None:
        """Serve the RPC. It writes to the context instead of yielding messages, so that the writer can wait for flow
        control."""
        await self.serve(request_iterator, context.write, caller_of(context))

    async def serve(
        self, requests: AsyncIterator[node_pb2.AgentMessage], send: Send, caller: Identity | None = None
    ) -> None:
        """Serve one session until it ends. If ``caller`` is given, its certificate must be that of the session's node.

        Raises:
            StatusError: the session was refused or ended, with the reason. On UNAVAILABLE, the agent connects to
                another replica.
        """
        first = await self._first_message(requests)
        check_node_session(caller, first.restart.node_name if first.HasField("restart") else first.hello.node_name)
        if self._reporter.is_isolated:
            raise StatusError(Code.UNAVAILABLE, _CUT_OFF)
        if first.HasField("restart"):
            self._refuse_if_closing()
            self._note_departure(first.restart.node_name, first.restart.boot_id, drained=False)
            self._reporter.at_once()
            return
        hello = first.hello
        if why := why_agent_is_too_old(hello.node_name, hello.node):
            raise StatusError(Code.FAILED_PRECONDITION, why)
        await self.lineage.admit(hello.node_name, hello.lineage)
        await self._refuse_duplicate(hello)
        self._refuse_if_closing()
        session = NodeSession(
            hello,
            api=self._api,
            statuses=self._statuses,
            clock=self._clock,
            on_ready=self._reporter.at_once,
            pods_cached=self._pods.wait_synced,
            revocations=self._revocations,
            slack_s=self._granted_slack_s,
        )
        self._open(session)
        reason = "closed"
        try:
            await run_until_first(session.closed(), self._run_session(session, hello, requests, send))
            reason = "goodbye" if session.goodbye is not None else "closed"
        except StatusError as error:
            reason = error.code.name.lower()
            raise
        finally:
            self._close(session, reason)

    def _refuse_if_closing(self) -> None:
        if self._closing:
            raise StatusError(Code.UNAVAILABLE, _CLOSING)

    async def _refuse_duplicate(self, hello: node_pb2.Hello) -> None:
        """Refuse an agent at a new address while another agent of its node answers at the registered address."""
        if self._agents is None:
            return
        name = hello.node_name
        try:
            node = (await self._api.get(api_pb2.GetRequest(resource="nodes", name=name, serializable=True))).node
            if agent_address(node) == agent_address(hello.node):
                return
            other = await self._agents.ask(node, "Identify", node_pb2.IdentifyRequest(), timeout_s=_IDENTIFY_S)
        except ApiError:  # the node is new, or has really moved
            return
        if (other.node_name, other.cluster_id) == (name, self.cluster_id) and other.boot_id != hello.boot_id:
            log.warning("event=duplicate_refused node=%s address=%s", name, agent_address(hello.node))
            raise StatusError(Code.ALREADY_EXISTS, f"another machine runs as {name} at {agent_address(node)}")

    async def _run_session(
        self,
        session: NodeSession,
        hello: node_pb2.Hello,
        requests: AsyncIterator[node_pb2.AgentMessage],
        send: Send,
    ) -> None:
        lineage = hello.lineage

        async def welcome() -> node_pb2.Welcome:
            nonlocal lineage
            lineage = await self.lineage.admit(hello.node_name, lineage)
            return self._welcome(await self._registration.register(hello), lineage)

        async def send_within_lineage(message: node_pb2.ReplicaMessage) -> None:
            """End the session before it ends the pods of an emptied store, or assigns pods without naming a lineage."""
            pods = message.assignments
            is_decisive = pods.full or pods.removed_uids or (pods.upserts and not lineage)
            if is_decisive and await self.lineage.admit(hello.node_name, lineage) != lineage:
                raise StatusError(Code.UNAVAILABLE, "the cluster's lineage has changed: connect again")
            await send(message)

        await session.run(welcome, requests, send_within_lineage)

    async def _first_message(self, requests: AsyncIterator[node_pb2.AgentMessage]) -> node_pb2.AgentMessage:
        async for message in requests:
            if message.WhichOneof("message") not in ("hello", "restart"):
                raise StatusError(Code.INVALID_ARGUMENT, "the first message of a node session must be hello")
            if message.hello.protocol_version > PROTOCOL_VERSION:
                raise StatusError(
                    Code.FAILED_PRECONDITION,
                    f"the agent speaks session protocol {message.hello.protocol_version}, this replica at most "
                    f"{PROTOCOL_VERSION}: upgrade the replicas before the agents",
                )
            return message
        raise StatusError(Code.CANCELLED, "the agent closed the stream without a hello")

    @property
    def cluster_id(self) -> str:
        """The id by which agents recognize their cluster."""
        return f"{self._group.status().cluster_id:016x}"

    def _welcome(self, node: Node, lineage: str) -> node_pb2.Welcome:
        status = self._group.status()
        return node_pb2.Welcome(
            replica=status.name,
            pod_cidr=node.spec.podCIDR,
            service_cidr=self._config.service_cidr,
            heartbeat_interval_ms=self._config.heartbeat_interval_ms,
            endpoints=self._endpoints(),
            cluster_id=self.cluster_id,
            node_uid=node.metadata.uid,
            lineage=lineage,
        )

    def _endpoints(self) -> list[str]:
        return [member.client_endpoint for member in self._group.status().members if member.client_endpoint]

    def _open(self, session: NodeSession) -> None:
        former = self._sessions.get(session.node_name)
        if former is not None:
            former.close(StatusError(Code.ABORTED, f"node {session.node_name!r} opened a newer session"))
        self._sessions[session.node_name] = session
        session.tell_contact(self._reporter.contact)
        self._departures.pop(session.node_name, None)
        self._released.pop(session.node_name, None)
        metrics.OPEN.set(len(self._sessions))
        log.info("event=session_opened node=%s boot_id=%s", session.node_name, session.boot_id)
        self._reporter.at_once()

    def _close(self, session: NodeSession, reason: str) -> None:
        metrics.ENDS.labels(reason).inc()
        log.info("event=session_closed node=%s boot_id=%s reason=%s", session.node_name, session.boot_id, reason)
        if self._sessions.get(session.node_name) is not session:
            return
        del self._sessions[session.node_name]
        metrics.OPEN.set(len(self._sessions))
        now_s = self._clock.monotonic()
        # An agent that gives up before its welcome has, or seeks, a session elsewhere.
        if session.sent_away or not session.is_welcomed:
            self._released[session.node_name] = (now_s + self._config.release_ms / 1000 + session.slack_s, session)
        elif session.goodbye is not None:
            self._note_departure(session.node_name, session.boot_id, drained=session.goodbye.drained)
        self._reporter.at_once()

    def _note_departure(self, node: str, boot_id: str, *, drained: bool) -> None:
        departure = sessions_pb2.Departure(node_name=node, boot_id=boot_id, drained=drained)
        self._departures[node] = (self._clock.monotonic() + self._config.departure_ms / 1000, departure)

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        pod = new if new is not None else old
        session = self._sessions.get(pod.spec.nodeName) if pod is not None else None
        if session is not None:
            session.pod_changed(old, new)

    def _reporting(self, pod: Pod, phase: str | None) -> None:
        if (session := self._sessions.get(pod.spec.nodeName)) is not None:
            session.reporting(pod, phase)

    def _relisted(self) -> None:
        """Restart all sessions without breaking their streams. A snapshot may have replaced the state, so that Node
        objects are missing and pods are older."""
        log.info("event=sessions_renewed sessions=%d", len(self._sessions))
        for session in self._sessions.values():
            session.renew()

    # -- reports ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Report to the leader, and keep the Node objects of all sessions registered, until cancelled. This pauses from
        :meth:`close` until :meth:`reopen`."""
        while True:
            await run_until_first(self._report_on(), self._reporter.watch(), self._watch_nodes())
            await self._reopened.wait()

    async def _watch_nodes(self) -> None:
        while True:
            try:
                async with self._api.watch(api_pb2.WatchRequest(resource="nodes")) as events:
                    await self._follow_nodes(events)
            except ApiError as error:
                log.debug("event=node_watch_broke reason=%s", error)
            await self._clock.sleep(_WATCH_RETRY_S)

    async def _follow_nodes(self, events: AsyncIterator[api_pb2.WatchEvent]) -> None:
        """Pass changes of Node objects to their sessions. The watch first yields all existing nodes and a bookmark,
        then the changes. Sessions whose node is missing at the bookmark are told so."""
        missing = dict(self._sessions)
        async for event in events:
            if event.type == api_pb2.WatchEvent.BOOKMARK:
                for session in missing.values():
                    session.node_changed(None)
                missing.clear()
                continue
            node = event.object.node
            missing.pop(node.metadata.name, None)
            if node.metadata.name in self._sessions:
                gone = event.type == api_pb2.WatchEvent.DELETED
                self._sessions[node.metadata.name].node_changed(None if gone else node)

    async def _report_on(self) -> None:
        told = set(self._endpoints())
        step_s = self._config.report_interval_ms / 1000 + _LATE_S
        async with TaskGroup() as deliveries:
            while not self._closing:
                stopwatch = Stopwatch(self._clock.monotonic(), step_s=step_s)
                await self._reporter.wait(len(self._sessions))
                if self._config.adapts_heartbeats:
                    self.table.own_slack_s = heartbeat_interval_s(self._nodes()) - NODE_HEARTBEAT_S
                # Agents are told about new replicas, but not about removed ones: each new welcome makes the agents of
                # 0.9.0 report all their pods again.
                if not told.issuperset(endpoints := self._endpoints()):
                    told.update(endpoints)
                    for session in self._sessions.values():
                        session.replicas_changed(endpoints)
                self._judge_silence(has_stalled=stopwatch.read(self._clock.monotonic()) >= step_s)
                if not self._closing:
                    deliveries.create_task(self._reporter.deliver(self._report))

    def _judge_silence(self, *, has_stalled: bool) -> None:
        """Close the sessions that have been silent for very long, unless this replica is late itself."""
        now_s = self._clock.monotonic()
        if has_stalled:
            metrics.STALLS.inc()
            log.warning("event=stalled sessions=%d: not counting the silence of any node", len(self._sessions))
            for session in self._sessions.values():
                session.last_heard_s = now_s
        unread_s = self._unread_s()
        self._reporter.note_delay(unread_s)
        self._is_late = has_stalled or unread_s > _LATE_S
        for session in () if self._is_late else self._sessions.values():
            if session.is_welcomed and now_s - session.last_heard_s > self._config.idle_max_ms / 1000 + session.slack_s:
                session.close(
                    StatusError(Code.DEADLINE_EXCEEDED, f"no message for {self._config.idle_max_ms} ms: connect again")
                )

    def _contact_changed(self) -> None:
        for session in self._sessions.values():
            session.tell_contact(self._reporter.contact)
            if self._reporter.is_isolated and not (session.chooses_replica and session.is_welcomed):
                _send_away(session, _CUT_OFF)

    def _granted_slack_s(self) -> float:
        return self.table.own_slack_s

    def close(self) -> None:
        """Send all agents to other replicas and refuse new sessions, because this replica stops. No more reports are
        sent, so the leader grants these agents the same time as those of a dead replica."""
        self._closing = True
        self._reopened.clear()
        for session in self._sessions.values():
            _send_away(session, _CLOSING)

    def reopen(self) -> None:
        """Accept sessions again, because this replica does not stop after all."""
        self._closing = False
        self._reopened.set()

    def _idle_s(self, session: NodeSession, now_s: float) -> float:
        waits_for_welcome = not session.is_welcomed and session.node_name in self._sessions
        return 0.0 if waits_for_welcome else now_s - session.last_heard_s

    def _report(self, may_omit: bool = False) -> sessions_pb2.SessionReport:
        now_s = self._clock.monotonic()
        self._sequence += 1
        self._departures = {name: d for name, d in self._departures.items() if d[0] > now_s}
        self._released = {name: r for name, r in self._released.items() if r[0] > now_s}
        sessions = [*self._sessions.values(), *(released for _, released in self._released.values())]
        known_until_s = self._reported_s if may_omit else -math.inf
        listed = [one for one in sessions if not now_s - one.slack_s < one.last_heard_s < known_until_s]
        self._reported_s = now_s
        return sessions_pb2.SessionReport(
            replica=self._group.status().name,
            replica_boot_id=self._boot_id,
            sequence=self._sequence,
            sessions=[
                sessions_pb2.OpenSession(
                    node_name=session.node_name,
                    boot_id=session.boot_id,
                    idle_ms=int(self._idle_s(session, now_s) * 1000),
                    not_ready=session.not_ready,
                    expects_view=session.expects_view,
                )
                for session in listed
            ],
            omitted=len(sessions) - len(listed),
            departures=[departure for _, departure in self._departures.values()],
            # Without these two, a leader of 0.9.0 takes this replica for an older one.
            spares_pods=True,
            knows_slack=True,
            view_nodes=self._view_nodes() if heartbeat_interval_s(self._nodes()) > NODE_HEARTBEAT_S else (),
            is_late=self._is_late,
            slack_ms=int(1000 * max((session.slack_s for session in self._sessions.values()), default=0.0)),
        )

    async def _take_report(self, peer: str, payload: bytes) -> bytes:
        try:
            report = sessions_pb2.SessionReport.FromString(payload)
        except DecodeError as error:
            raise StatusError(Code.INVALID_ARGUMENT, f"session report of {peer}: {error}") from error
        knows_all = self.table.report(report, self._clock.monotonic())
        return sessions_pb2.SessionReportAck(
            leading=self._group.status().role == "leader",
            allows_slack=True,  # a replica of 0.9.0 gives its agents no slack without it
            knows_all_sessions=knows_all,
        ).SerializeToString()

    def _leadership_changed(self, term: int, leading: bool) -> None:
        if leading:
            self.table.arm(self._clock.monotonic())
        self._reporter.at_once()


def _send_away(session: NodeSession, why: str) -> None:
    session.sent_away = True
    session.close(StatusError(Code.UNAVAILABLE, why))
