"""In a large cluster, agents send fewer heartbeats, and no healthy node is taken for dead because of that."""

from __future__ import annotations

import pytest

from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.timing.default_timeouts import (
    KUBELET_LEASE_S,
    MOVING_SLACKS,
    VOLUME_FENCE_S,
    heartbeat_interval_s,
)
from controlplane.pb.quarterdeck.internal.v1.sessions_pb2 import SessionReport
from tests.unit.api.session_rig import Agent
from tests.unit.controllers.nodes.lifecycle_support import ALIVE, Ship, ship

SLACK_S = 2.0


async def grown(s: Ship, *, adapts: bool = True) -> list[Agent]:
    """Return three agents of a cluster with 500 nodes, after their first answered heartbeat."""
    for replica in s.rig.replicas:
        replica.nodes = 500
    agents = [s.rig.agent(f"n{i}", replica=i) for i in range(3)]
    for agent in agents:
        agent.adapts_heartbeats = adapts
        await agent.hello()
    await s.pass_time(1.5, *agents)
    return agents


async def beat_slowly(s: Ship, times: int, *agents: Agent) -> None:
    for _ in range(times):
        await s.pass_time(0.1, *agents)
        await s.pass_time(SLACK_S + 0.4)


def test_the_cluster_sends_200_heartbeats_a_second_until_agents_are_as_slow_as_kubelets() -> None:
    assert [heartbeat_interval_s(nodes) for nodes in (1, 100, 500, 2_000, 5_000)] == [0.5, 0.5, 2.5, 10, 10]
    assert MOVING_SLACKS * heartbeat_interval_s(10**6) <= VOLUME_FENCE_S < KUBELET_LEASE_S


@pytest.mark.parametrize(("adapts", "slack_ms"), [(True, 2_000), (False, 0)])
async def test_only_agents_that_can_adapt_get_a_slack(adapts: bool, slack_ms: int) -> None:
    async with ship() as s:
        assert {agent.all("heartbeat_ack")[-1].slack_ms for agent in await grown(s, adapts=adapts)} == {slack_ms}


async def test_slow_agents_stay_alive_and_a_silent_one_loses_its_pods_later() -> None:
    async with ship() as s:
        silent, *living = await grown(s)
        await s.rig.bound_pod("p", "n0")
        await beat_slowly(s, 3, silent, *living)
        await s.pass_time(1.5)
        assert s.events.reasons == []
        await beat_slowly(s, 2, *living)
        assert (await s.pods(), await s.node("n1")) == (set(), ALIVE)


async def test_no_pod_is_evicted_while_slow_agents_fall_silent_one_after_the_other() -> None:
    async with ship() as s:
        agents = await grown(s)
        await s.rig.bound_pod("p", "n0")
        for first in (1, 2):
            await s.pass_time(1.2, *agents[first:])
        await s.pass_time(10)
        assert await s.pods() == {"p"}


async def test_the_agents_of_a_dead_leader_have_time_to_move_one_after_the_other() -> None:
    async with ship() as s:
        _, *living = await grown(s)
        await s.rig.kill(0)
        await s.lead(1)
        await beat_slowly(s, 3, *living)
        assert s.events.reasons == []


def reports_of(s: Ship, monkeypatch: pytest.MonkeyPatch) -> list[SessionReport]:
    """Return the list to which the reports of the second replica are added."""
    reports, take = [], SessionTable.report

    def record(table, report, now_s):
        if report.replica == s.rig.replicas[1].raft.name:
            reports.append(report)
        return take(table, report, now_s)

    monkeypatch.setattr(SessionTable, "report", record)
    return reports


async def test_reports_omit_a_session_until_its_next_heartbeat_is_due(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ship() as s:
        agents = await grown(s)
        reports = reports_of(s, monkeypatch)
        await beat_slowly(s, 4, *agents)
        assert {len(one.sessions) + one.omitted for one in reports} == {1}
        assert sum(one.omitted for one in reports) >= 8
        assert not [session for one in reports for session in one.sessions if 500 < session.idle_ms < 2_000]
        assert s.events.reasons == []


async def test_a_new_leader_gets_all_sessions_in_its_first_report(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader of 0.9.0 would take an omitted session for a closed one."""
    async with ship() as s:
        await grown(s)
        reports = reports_of(s, monkeypatch)
        await s.pass_time(1)
        assert reports[-1].omitted == 1
        reports.clear()
        await s.lead(2)
        await s.pass_time(0.6)
        assert reports[0].omitted == 0


@pytest.mark.parametrize(
    ("sequence", "listed", "omitted", "is_known"),
    [(2, "a", 1, True), (2, "c", 2, True), (3, "a", 1, False), (2, "", 1, False), (2, "c", 1, False)],
    ids=["unchanged", "opened", "lost report", "closed", "one closed and one opened"],
)
def test_the_leader_asks_for_all_sessions_unless_it_can_tell_which_are_omitted(sequence, listed, omitted, is_known):
    def report(names, **fields):
        return SessionReport(replica="r1", sessions=[{"node_name": name} for name in names], **fields)

    table = SessionTable()
    assert table.report(report("ab", sequence=1), 0)
    assert table.report(report(listed, sequence=sequence, omitted=omitted), 0.5) == is_known
    assert table.is_open("b")
    assert table.report(report("a", sequence=4), 1)
    assert table.contact("b").broken_since_s == 1
