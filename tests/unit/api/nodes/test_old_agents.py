"""A session of an agent whose release is too old is refused before its Node is registered."""

from __future__ import annotations

import pytest

from controlplane.base.errors import Code
from controlplane.base.releases import PREVIOUS, RELEASES, WAY_FORWARD
from controlplane.pb.quarterdeck.v1 import node_pb2
from tests.unit.api.session_rig import Agent, Rig


async def greet(rig: Rig, build: str, runtime: str) -> Agent:
    hello = node_pb2.Hello(node_name="n1", protocol_version=1)
    hello.node.status.nodeInfo.kubeletVersion = build
    hello.node.status.nodeInfo.containerRuntimeVersion = runtime
    agent = rig.agent("n1")
    await agent.send(node_pb2.AgentMessage(hello=hello))
    return agent


@pytest.mark.parametrize("build", [f"v{RELEASES[-2].number}+0123456789", "v0.1.0"])
async def test_an_old_agent_is_refused_with_the_way_forward(rig: Rig, build: str) -> None:
    agent = await greet(rig, build, "process://1")
    error = await agent.error()
    assert (error.code, error.message.endswith(WAY_FORWARD), agent.told) == (Code.FAILED_PRECONDITION, True, [])


@pytest.mark.parametrize(
    ("build", "runtime"), [(f"v{PREVIOUS.number}+0123456789", "process://1"), ("v0.1.0", "wasm://1"), ("", "")]
)
async def test_the_last_release_and_other_programs_are_welcome(rig: Rig, build: str, runtime: str) -> None:
    assert (await greet(rig, build, runtime)).told[0].HasField("welcome")
