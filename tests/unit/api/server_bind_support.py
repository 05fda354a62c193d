"""Helpers that ``test_server_bind`` shares with other test files."""

from __future__ import annotations

from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster


def binding(name: str, node: str = "n1", **fields: str) -> api_pb2.Binding:
    return api_pb2.Binding(namespace="default", name=name, node_name=node, **fields)


async def bind(cluster: Cluster, *bindings: api_pb2.Binding) -> list[str]:
    """Return the result of each binding: ``bound`` or the reason."""
    response = await cluster.api.bind(api_pb2.BindRequest(bindings=bindings))
    return ["bound" if r.bound else r.reason for r in response.results]
