"""In a large cluster, the scheduler avoids the nodes whose agents are between two replicas."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from controlplane.api.nodes.session_table import SessionTable
from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client.interface import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.sessions_pb2 import SessionReport
from controlplane.scheduler.moving_nodes import MovingNodes
from controlplane.scheduler.plan import Candidate, plan
from controlplane.scheduler.table import NodeTable
from tests.unit.scheduler.objects import node, pod


async def moving(agents: int, connected: AsyncMock) -> set[str]:
    nodes = MovingNodes(connected, ManualClock())
    for name, reason in [("kubelet", "KubeletReady"), *((f"n{n}", "SessionOpen") for n in range(agents))]:
        nodes.node_changed(None, Node(metadata={"name": name}, status={"conditions": [{"reason": reason}]}))
    await nodes.refresh()
    await nodes.refresh()
    return set(nodes.names)


async def test_only_agents_without_a_session_are_moving_and_a_recent_answer_is_used_again() -> None:
    connected = AsyncMock(return_value=[f"n{n}" for n in range(2, 101)])
    assert await moving(101, connected) == {"n0", "n1"}
    assert connected.await_count == 1


async def test_a_small_cluster_does_not_ask() -> None:
    connected = AsyncMock(return_value=["n0"])
    assert (await moving(100, connected), connected.await_count) == (set(), 0)


@pytest.mark.parametrize("answer", [[], ["n0", "n1"], ApiError(Code.UNIMPLEMENTED, "no such method")])
async def test_no_node_is_avoided_if_the_replica_knows_few_sessions_or_none(answer) -> None:
    assert await moving(101, AsyncMock(side_effect=[answer])) == set()


def test_the_sessions_of_a_silent_replica_do_not_count() -> None:
    table = SessionTable()
    for replica, at_s in (("r1", 0.0), ("r2", 1.0)):
        table.report(SessionReport(replica=replica, sessions=[{"node_name": f"on-{replica}"}]), at_s)
    assert table.connected(1.5) == ["on-r2"]


def test_an_agent_needs_its_view_too_which_another_replica_may_send() -> None:
    table = SessionTable()
    table.report(SessionReport(replica="r1", sessions=[{"node_name": name, "expects_view": True} for name in "ab"]), 0)
    table.report(SessionReport(replica="r2", view_nodes=["b", "c"]), 0)
    assert table.connected(0) == ["b"]


def test_a_pod_gets_an_avoided_node_only_if_it_fits_no_other() -> None:
    table = NodeTable()
    for one in (node("moving", cpu="8"), node("connected", cpu="2")):
        table.set_node(one)
    pods = [Candidate.of(pod(f"p{n}", cpu="1")) for n in range(3)]
    placed = plan(table.snapshot(), pods, SeededRand(1), avoided=["moving", "deleted"]).placements
    assert [one.node_name for one in placed] == ["connected", "connected", "moving"]
