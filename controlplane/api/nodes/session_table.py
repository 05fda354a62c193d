"""The leader's table of the last contact with every node. ``controllers.nodes.nodelifecycle_decide`` decides what to do
about silent nodes.

The times of the last contact come from the replicas' session reports, and are measured on this process's monotonic
clock. Timestamps of other machines are never compared; reports contain only durations. This module reads no clock
itself: the current time is an argument.

Every replica has a table, but only the leader gets reports. ``arm`` clears the table, so silence counts only from the
moment when this process started to listen. While a replica is silent, the silence of its nodes is attributed to the
replica, not to the nodes. The table also notices when reports and agents are late (``observed_delays``).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.api.nodes.observed_delays import NEGLIGIBLE_S, ObservedDelays
from controlplane.base.timing.default_timeouts import (
    KUBELET_LEASE_S,
    NODE_DEAD_AFTER_S,
    NODE_HEARTBEAT_S,
    NODE_SUSPECT_S,
)
from controlplane.pb.quarterdeck.internal.v1 import sessions_pb2

__all__ = ["NodeContact", "SessionTable"]

#: The slack that a replica has reported counts for this long, because its agents may still extend their intervals.
_SLACK_LASTS_S: Final = 60.0
#: A replica reports at least twice in this time. In a large cluster, a report may take a quarter of the slack more.
_REPORTS_S: Final = 1.0
#: In a healthy cluster, an agent whose replica has failed has a new session after this time and two slacks.
_MOVE_S: Final = 2.0
#: If the leader is this much too late, it could not receive reports meanwhile.
_STALL_S: Final = 0.5
#: After a stall of this length, all that the leader knows is outdated.
_LONG_STALL_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class NodeContact:
    """What is known about the contact with one node. Times are in seconds of the table's clock. None means that it has
    not happened since ``arm``."""

    #: Silence counts from this time at the earliest: when the table was armed, or when the node was first expected.
    known_since_s: float
    #: When a replica last received a message from the node.
    last_seen_s: float | None = None
    #: Whether the node has a session, according to the last report of its replica.
    open: bool = False
    #: When the replica with the node's last session sent its last report.
    source_heard_s: float | None = None
    #: When the node's last session was closed, if it has no new one.
    broken_since_s: float | None = None
    #: Whether the agent said goodbye before the session was closed.
    departed: bool = False
    #: Whether the agent's goodbye said that nothing is left running on the node.
    drained: bool = False
    #: Why the node cannot run pods, according to its agent; empty if it can.
    not_ready: str = ""
    #: When the leader or the node's replica was last late. For a node without a replica, any replica counts.
    source_late_s: float | None = None
    #: Whether the session was already silent for too long. ``last_seen_s`` hides that, as it is never before ``arm``.
    is_idle: bool = False
    #: The time by which agents extend the interval of their heartbeats in a large cluster.
    slack_s: float = 0.0
    #: The time that recent delays add to every limit.
    patience_s: float = 0.0
    #: Whether the last session, in a large cluster, had been silent for too long before it was closed.
    fell_silent: bool = False

    @property
    def silent_since_s(self) -> float:
        """The time from which the silence of the node counts."""
        return self.known_since_s if self.last_seen_s is None else self.last_seen_s


@dataclass(slots=True)
class _Replica:
    boot_id: str
    sequence: int
    heard_s: float
    #: For each node with a session, whether it follows a view.
    sessions: dict[str, bool]
    slack_s: float
    view_nodes: Sequence[str]


@dataclass(slots=True)
class _Node:
    known_since_s: float
    last_seen_s: float | None = None
    holder: str = ""  # the replica with the node's newest session
    listed_s: float = 0.0  # when that replica last reported the session
    boot_id: str = ""  # the boot id of that session
    broken_since_s: float | None = None
    departed: bool = False
    drained: bool = False
    not_ready: str = ""
    is_idle: bool = False
    fell_silent: bool = False


class SessionTable:
    """Combines the session reports of all replicas into one contact for each node."""

    def __init__(self) -> None:
        self._replicas: dict[str, _Replica] = {}
        self._nodes: dict[str, _Node] = {}
        self._armed_s = 0.0
        self._delays = ObservedDelays()
        self._patience_s = 0.0
        #: When this process last noticed that it had stalled.
        self._stalled_s: float | None = None
        #: When each replica last reported that it was late.
        self._late_s: dict[str, float] = {}
        #: The slack that this replica gives its own agents, and the largest one in the last reports.
        self.own_slack_s = self._reported_slack_s = 0.0

    @property
    def slack_s(self) -> float:
        """The longest time by which an agent may extend the interval of its heartbeats."""
        return max(self.own_slack_s, self._reported_slack_s)

    def arm(self, now_s: float) -> None:
        """Clear the table and start to listen now. Needed when this replica becomes the leader."""
        self._replicas.clear()
        self._nodes.clear()
        self._late_s.clear()
        self._stalled_s = None
        self._armed_s = now_s

    def note_own_delay(self, delay_s: float, now_s: float) -> bool:
        """Record by how much periodic work of this process is late. Return whether that is a stall."""
        delay_s -= self.slack_s / 4
        self._delays.process_was_late("", delay_s, now_s)
        self._patience_s = self._delays.patience_s(now_s)
        if delay_s > _LONG_STALL_S:
            self.arm(now_s)
        if delay_s > _STALL_S:
            self._stalled_s = now_s
        return delay_s > _STALL_S

    def expect(self, node: str, now_s: float) -> None:
        """Count the silence of an existing node from now on, unless the node is already known."""
        self._nodes.setdefault(node, _Node(now_s))

    def forget(self, node: str) -> None:
        """Drop a node whose object was deleted, unless it still has a session."""
        if not self.is_open(node):
            self._nodes.pop(node, None)

    def report(self, report: sessions_pb2.SessionReport, now_s: float) -> bool:
        """Process the report of a replica, received at ``now_s``. Return whether all sessions of that replica are known
        now. If not, its next report must omit none."""
        before = self._replicas.get(report.replica)
        previous = before if before is not None and before.boot_id == report.replica_boot_id else None
        if previous is not None and report.sequence <= previous.sequence:
            return False
        sessions = dict(previous.sessions) if previous is not None and report.omitted else {}
        sessions.update((session.node_name, session.expects_view) for session in report.sessions)
        self._replicas[report.replica] = _Replica(
            report.replica_boot_id, report.sequence, now_s, sessions, report.slack_ms / 1000, report.view_nodes
        )
        recent = [one for one in self._replicas.values() if now_s - one.heard_s < _SLACK_LASTS_S]
        self._reported_slack_s = max(one.slack_s for one in recent)
        if before is not None:
            delay_s = now_s - before.heard_s - _REPORTS_S / 2 - self.slack_s / 4
            self._delays.process_was_late(report.replica, delay_s, now_s)
        if report.is_late:
            self._late_s[report.replica] = now_s
        interval_s = NODE_HEARTBEAT_S + self.slack_s
        for session in report.sessions:
            self._note_open(session, report.replica, now_s, interval_s)
        self._patience_s = self._delays.patience_s(now_s)
        # A restarted replica does not know its former sessions. Their end does not indicate a problem of the nodes.
        if previous is not None and not report.omitted:
            for name in previous.sessions:
                if name not in sessions and not self.is_open(name):
                    state = self._nodes[name]
                    idle_s = 0.0 if state.last_seen_s is None else previous.heard_s - state.last_seen_s
                    state.fell_silent = self.slack_s > 0 and idle_s >= NODE_SUSPECT_S + self.slack_s + self._patience_s
                    state.broken_since_s = now_s
        for departure in report.departures:
            self._note_departure(departure, now_s)
        is_next = previous is not None and report.sequence == previous.sequence + 1
        return not report.omitted or (is_next and len(sessions) == len(report.sessions) + report.omitted)

    def connected(self, now_s: float) -> list[str]:
        """Return the nodes that have their session and their view on replicas that still report."""
        alive = [one for one in self._replicas.values() if now_s - one.heard_s < _REPORTS_S + self.slack_s / 4]
        views = {name for one in alive for name in one.view_nodes}
        sessions = (session for one in alive for session in one.sessions.items())
        return [name for name, expects_view in sessions if name in views or not expects_view]

    def is_open(self, node: str) -> bool:
        """Whether a node has a session, according to the last reports."""
        for replica in self._replicas.values():  # noqa: SIM110 - a generator takes three times as long
            if node in replica.sessions:
                return True
        return False

    def contact(self, node: str) -> NodeContact | None:
        """The contact with a node. None if the node was neither expected nor reported."""
        state = self._nodes.get(node)
        if state is None:
            return None
        source = self._replicas.get(state.holder)
        late_s = self._late_s.get(state.holder) if state.holder else max(self._late_s.values(), default=None)
        if self._stalled_s is not None:
            late_s = max(self._stalled_s, late_s or self._stalled_s)
        return NodeContact(
            known_since_s=max(state.known_since_s, self._armed_s),
            last_seen_s=state.last_seen_s,
            open=self.is_open(node),
            source_heard_s=source.heard_s if source is not None else None,
            broken_since_s=state.broken_since_s,
            departed=state.departed,
            drained=state.drained,
            not_ready=state.not_ready,
            is_idle=state.is_idle,
            slack_s=self.slack_s,
            patience_s=self._patience_s,
            fell_silent=state.fell_silent,
            source_late_s=late_s,
        )

    def _note_open(self, session: sessions_pb2.OpenSession, replica: str, now_s: float, interval_s: float) -> None:
        state = self._nodes.setdefault(session.node_name, _Node(now_s))
        seen_s = max(now_s - session.idle_ms / 1000, self._armed_s)
        if state.last_seen_s is None or seen_s >= state.last_seen_s:
            if state.last_seen_s is None or state.holder != replica or state.broken_since_s is not None:
                self._note_delay(session.node_name, state, now_s - self._expected_s(session.node_name, state), now_s)
            elif seen_s > state.last_seen_s + interval_s and state.listed_s > state.last_seen_s + interval_s:
                self._note_delay(session.node_name, state, state.listed_s - state.last_seen_s - interval_s, now_s)
            state.last_seen_s = seen_s
            state.is_idle = seen_s == self._armed_s and session.idle_ms / 1000 >= NODE_SUSPECT_S + self.slack_s
            state.holder = replica
            state.boot_id = session.boot_id
            state.not_ready = session.not_ready
            # Another replica may still list a session of this node. If that replica is dead, its entry is outdated; if
            # it is alive, it will report the session again.
            for name, other in self._replicas.items():
                if name != replica:
                    other.sessions.pop(session.node_name, None)
        if state.holder == replica:
            state.listed_s = now_s
        state.broken_since_s = None
        state.departed = state.drained = state.fell_silent = False

    def _expected_s(self, node: str, state: _Node) -> float:
        """Return the time by which an agent has a new session in a healthy cluster."""
        if state.broken_since_s is not None:
            return state.broken_since_s + _MOVE_S + self.slack_s  # the agent has noticed the failure already
        holder = self._replicas.get(state.holder)
        held_s = holder.heard_s if holder is not None and node in holder.sessions else state.listed_s
        return max(state.known_since_s, held_s) + _MOVE_S + 2 * self.slack_s

    def _note_delay(self, node: str, state: _Node, delay_s: float, now_s: float) -> None:
        """Record that an agent is heard again. If it has stopped or counted as dead, it was probably not just slow."""
        usual_s = KUBELET_LEASE_S if state.last_seen_s is None else NODE_SUSPECT_S + NODE_DEAD_AFTER_S
        if NEGLIGIBLE_S < delay_s <= usual_s + self.slack_s + self._patience_s and not state.departed:
            self._delays.agent_was_late(node, delay_s, now_s)

    def _note_departure(self, departure: sessions_pb2.Departure, now_s: float) -> None:
        state = self._nodes.setdefault(departure.node_name, _Node(now_s))
        of_last_session = state.boot_id in ("", departure.boot_id)
        if of_last_session and not self.is_open(departure.node_name):
            if state.broken_since_s is None:
                state.broken_since_s = now_s
            state.departed = True
            state.drained = departure.drained
