"""An agent that moves gets its pods again only if they differ from those that it has."""

from __future__ import annotations

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.link.outbox import StatusOutbox
from tests.unit.api.nodes.sessions_support import Saved, status_of
from tests.unit.api.session_rig import Agent, Rig


async def move(rig: Rig, former: Agent) -> Agent:
    await former.hang_up()
    agent = rig.agent(former.name)
    agent.assignments_digest = former.all("heartbeat_ack")[-1].assignments_digest
    return agent


@pytest.mark.parametrize("change", ["none", "added", "removed", "restored"])
async def test_only_a_change_since_the_last_digest_causes_a_list(rig: Rig, change: str) -> None:
    former = rig.agent("n1")
    await former.hello()
    pod = await rig.bound_pod("a", "n1")
    saved = Saved(rig)
    await former.report(1, status_of(pod, "Running"))
    await former.heartbeat()
    agent = await move(rig, former)
    if change == "added":
        await rig.bound_pod("b", "n1")
    elif change == "removed":
        await rig.client.delete(Pod, "a", namespace="default", grace_period_s=0)
    elif change == "restored":
        await saved.put_back(rig)
        await rig.pass_time(1.5)
    await agent.hello()
    assert [message.full for message in agent.all("assignments")] == [change != "none"]
    await rig.bound_pod("c", "n1")
    assert "c" in agent.pods


async def test_an_agent_recognizes_its_stored_report(rig: Rig) -> None:
    agent, outbox = rig.agent("n1"), StatusOutbox()
    await agent.hello()
    report = status_of(await rig.bound_pod("a", "n1"), "Running")
    report.status.conditions.add(type="Ready", status="True")
    outbox.put(report)
    await agent.report(1, report)
    stored = await rig.client.get(Pod, "a", namespace="default")
    assert not outbox.restore(stored)
    stored.status.conditions[0].status = "False"
    assert outbox.restore(stored)
