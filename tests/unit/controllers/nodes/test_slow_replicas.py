"""The limits for the silence of nodes follow the delays that the leader observes. Reports and verdicts are real, and
the time is virtual."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.rand import SeededRand
from controlplane.controllers.nodes.nodelifecycle_decide import (
    LifecycleConfig,
    MarkNode,
    NodeHealth,
    decide,
    judge,
)
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.sessions_pb2 import SessionReport
from tests.unit.controllers.objects import whole

#: The time for which a node has been silent at a given time, or None if it has no session.
Idle = Callable[[int, float], float | None]


class Leader:
    """A leader that was elected at time 0. Its nodes are called 0, 1, and so on."""

    def __init__(self, nodes: int, slack_ms: int = 0) -> None:
        self.now_s = 0.0
        self.table = SessionTable()
        self.table.arm(0.0)
        self._slack_ms = slack_ms
        self._reports = 0
        self._nodes = [Node(metadata={"name": str(number)}) for number in range(nodes)]
        #: When each node was first found Suspect or dead.
        self.accused_s: dict[int, float] = {}
        for node in self._nodes:
            node.status.conditions.add(type="Ready", status="True")
            self.table.expect(node.metadata.name, 0.0)

    def run(self, until_s: float, idle: Idle, *, own_delay_s: float = 0.0, report_delay_s: float = 0.0) -> None:
        """Judge the nodes just before and after each report."""
        while self.now_s < until_s:
            self.now_s += 0.5 + self._slack_ms / 4000 + own_delay_s + report_delay_s
            self.table.note_own_delay(own_delay_s, self.now_s)
            self._judge()
            self._report(idle)
            self._judge()

    def _report(self, idle: Idle) -> None:
        self._reports += 1
        report = SessionReport(replica="r1", sequence=self._reports, knows_slack=True, slack_ms=self._slack_ms)
        for number in range(len(self._nodes)):
            if (idle_s := idle(number, self.now_s)) is not None:
                report.sessions.add(node_name=str(number), idle_ms=int(1000 * idle_s))
        self.table.report(report, self.now_s)

    def _judge(self) -> None:
        for intent in whole(decide(self._nodes, self.table.contact, self.now_s, LifecycleConfig())).intents:
            if isinstance(intent, MarkNode) and intent.health in (NodeHealth.SUSPECT, NodeHealth.DEAD):
                self.accused_s.setdefault(int(intent.node), self.now_s)


def first_falls_silent(at_s: float) -> Idle:
    return lambda node, now_s: max(0.0, now_s - at_s) if node == 0 else 0.0


def arriving(times_s: list[float]) -> Idle:
    return lambda node, now_s: 0.0 if now_s >= times_s[node] else None


def test_a_quick_cluster_finds_a_silent_node_within_the_usual_time() -> None:
    leader = Leader(5)
    leader.run(20, first_falls_silent(10))
    assert leader.accused_s == {0: 12.5}


@pytest.mark.parametrize("delay", ["own_delay_s", "report_delay_s"])
def test_a_slow_control_plane_waits_longer_for_an_agent_that_moves(delay: str) -> None:
    leader = Leader(5)
    leader.run(40, lambda node, now_s: None if node == 0 and 10 < now_s < 17 else 0.0, **{delay: 1.0})
    assert leader.accused_s == {}


@pytest.mark.parametrize("delay", ["own_delay_s", "report_delay_s"])
def test_a_control_plane_that_stays_slow_still_finds_a_dead_node(delay: str) -> None:
    leader = Leader(5)
    leader.run(70, first_falls_silent(10), **{delay: 1.0})
    assert list(leader.accused_s) == [0]


def test_the_patience_shrinks_when_the_delays_end() -> None:
    leader = Leader(5)
    leader.run(20, first_falls_silent(math.inf), own_delay_s=2.0)
    leader.run(90, first_falls_silent(80))
    assert leader.accused_s == {0: 82.5}


def test_one_pause_of_the_leader_accuses_nobody_and_leaves_no_patience() -> None:
    leader = Leader(5)
    leader.run(5, first_falls_silent(math.inf))
    leader.run(6, first_falls_silent(math.inf), own_delay_s=8.0)
    leader.run(30, first_falls_silent(20))
    assert leader.accused_s == {0: 22.5}


def test_one_agent_that_is_often_late_earns_no_patience_for_others() -> None:
    leader = Leader(5)
    leader.run(30, lambda node, now_s: now_s % 2 if node == 1 else first_falls_silent(20)(node, now_s))
    assert leader.accused_s == {0: 22.5}


def test_late_heartbeats_of_several_agents_earn_patience_for_all() -> None:
    leader = Leader(5)
    leader.run(10, lambda _node, now_s: now_s % 2)
    leader.run(15, lambda _node, now_s: now_s % 4)
    assert leader.accused_s == {}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("slack_ms", "first_s", "last_s"), [(0, 1, 15), (0, 30, 90), (9_500, 5, 200)])
def test_no_node_is_accused_while_agents_still_arrive(seed: int, slack_ms: int, first_s: int, last_s: int) -> None:
    """Regression: the handshakes of 1,700 agents took 50 s, and the last of them lost their pods. Node 0 is dead."""
    rand = SeededRand(seed)
    times_s = [math.inf, *(rand.randint(10 * first_s, 10 * last_s) / 10 for _ in range(last_s + 20))]
    leader = Leader(len(times_s), slack_ms)
    leader.run(last_s + 40, arriving(times_s))
    assert list(leader.accused_s) == [0]


def test_a_leader_that_hears_nobody_waits_as_long_as_kubernetes() -> None:
    leader = Leader(3)
    leader.run(60, arriving([math.inf] * 3))
    assert leader.accused_s == {0: 50, 1: 50, 2: 50}


def test_agents_that_arrive_in_time_do_not_delay_the_verdict_on_a_dead_node() -> None:
    leader = Leader(6)
    leader.run(10, arriving([math.inf, 0, 0, 1.5, 1.5, 2]))
    assert leader.accused_s == {0: 4}


def test_growing_patience_does_not_revive_a_silent_node() -> None:
    leader = Leader(5)
    leader.run(15, first_falls_silent(10))
    leader.run(19, first_falls_silent(10), report_delay_s=2.0)
    assert judge(leader.table.contact("0"), leader.now_s, LifecycleConfig()).health is NodeHealth.UNSURE
