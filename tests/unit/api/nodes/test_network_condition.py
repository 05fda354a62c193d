"""A Node shows the problem that its agent has found in the pod network."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, Heartbeat
from tests.unit.api.session_rig import Rig


async def test_a_problem_is_a_condition_without_a_taint_until_it_ends(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    for problem, shown in (("", []), ("x" * 5000, [("True", 1024)]), ("blocked", [("True", 7)]), ("", [("False", 49)])):
        await agent.send(AgentMessage(heartbeat=Heartbeat(network_problem=problem)))
        await rig.pass_time(1)
        node = await rig.client.get(Node, "n1")
        conditions = [one for one in node.status.conditions if one.type == "PodNetworkDegraded"]
        assert [(one.status, len(one.message)) for one in conditions] == shown
        assert not node.spec.taints
