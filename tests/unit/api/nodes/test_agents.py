"""Calls from a replica to an agent, against a real gRPC server."""

import grpc
import pytest

from controlplane.api.nodes.agents import Agents
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecInput, ExecOutput
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentServicer, add_AgentServicer_to_server


class Refusing(AgentServicer):
    async def Exec(self, inputs, context):
        for _ in range(5):
            await context.write(ExecOutput(stderr=b"!"))
        for _ in range(20):
            await anext(aiter(inputs))
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "tar: not found")


async def test_output_and_error_arrive_although_the_agent_ends_the_call_while_input_is_sent():
    server, agents, node, said = grpc.aio.server(), Agents(), Node(), []
    add_AgentServicer_to_server(Refusing(), server)
    node.status.addresses.add(type="InternalIP", address="127.0.0.1")
    node.status.daemonEndpoints.kubeletEndpoint.Port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    async def endless():
        while True:
            yield ExecInput(stdin=bytes(65_536))

    async def read():
        async for output in agents.stream(node, "Exec", endless()):
            said.append(output.stderr)  # noqa: PERF401 - the stream ends with an error

    try:
        for _ in range(30):
            with pytest.raises(ApiError, match="tar: not found"):
                await read()
    finally:
        await agents.close()
        await server.stop(0)
    assert said == [b"!"] * 150
