"""Extended resources in the capacity of a Node become allocatable, as with a kubelet."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, Hello

STICK = "example.com/stick"


async def start_agent(rig):
    resources = {"cpu": {"string": "1"}}
    said = Node(status={"capacity": resources, "allocatable": resources})
    await rig.agent("n1").send(AgentMessage(hello=Hello(node_name="n1", node=said, protocol_version=1)))
    await rig.pass_time(1)


async def advertise(rig, amount):
    node = await rig.client.get(Node, "n1")
    node.status.capacity[STICK].string = amount
    if not amount:
        del node.status.capacity[STICK]
    await rig.client.update_status(node)
    await rig.pass_time(1)


async def allocatable(rig):
    status = (await rig.client.get(Node, "n1")).status
    assert status.allocatable == status.capacity
    return {name: one.string for name, one in status.allocatable.items()}


async def test_allocatable_follows_the_capacity(rig):
    """Regression: an extended resource never became allocatable."""
    await start_agent(rig)
    for amount, extended in (("2", {STICK: "2"}), ("3", {STICK: "3"}), ("", {})):
        await advertise(rig, amount)
        assert await allocatable(rig) == {"cpu": "1", **extended}


async def test_extended_resources_survive_a_restart_of_the_agent(rig):
    await start_agent(rig)
    await advertise(rig, "2")
    await start_agent(rig)
    assert await allocatable(rig) == {"cpu": "1", STICK: "2"}
