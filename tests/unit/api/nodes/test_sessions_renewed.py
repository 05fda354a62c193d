"""A restore while node sessions are open: live nodes are registered again, pods run on or stop, and no session
breaks."""

from __future__ import annotations

import pytest

from controlplane.client.interface import NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.api.nodes.sessions_support import Saved
from tests.unit.api.session_rig import Rig


async def test_after_a_restore_agents_get_the_restored_pods_and_are_asked_for_all_statuses(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    kept = await rig.bound_pod("kept", "n1")
    gone = await rig.bound_pod("deleted-since", "n1")
    saved = Saved(rig)
    await rig.client.delete(Pod, "deleted-since", namespace="default", grace_period_s=0)
    await rig.bound_pod("made-since", "n1")
    await rig.pass_time(0.3)
    assert agent.pods == {"kept", "made-since"}

    await saved.put_back(rig)
    await rig.pass_time(1.5, 0.1, agent)
    assert agent.pods == {"kept", "deleted-since"}
    newest = agent.all("assignments")[-1]
    assert newest.full
    assert {pod.metadata.uid for pod in newest.upserts} == {kept.metadata.uid, gone.metadata.uid}
    assert len(agent.all("welcome")) == 2, "a welcome makes the agent say everything again"
    assert not agent.task.done(), "the session goes on"


async def test_a_node_that_the_snapshot_does_not_know_registers_again(rig: Rig) -> None:
    saved = Saved(rig)
    agent = rig.agent("n1")
    await agent.hello(zone="a")
    await saved.put_back(rig)
    with pytest.raises(NotFoundError):
        await rig.client.get(Node, "n1")
    await rig.pass_time(1.5, 0.1, agent)
    node = await rig.client.get(Node, "n1")
    assert node.metadata.labels["zone"] == "a"
    assert agent.all("welcome")[-1].pod_cidr == node.spec.podCIDR
    assert not agent.task.done()
