"""``kubectl top`` while agents are upgraded one by one."""

from __future__ import annotations

from typing import Any

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, node
from tests.unit.rest.server_support import Site
from tests.unit.rest.usage_support import METRICS, MeasuringAgents


class MixedAgents(MeasuringAgents):
    """Agents of which ``n2`` has a release that does not know the request."""

    async def ask(self, node: Node, method: str, request: api_pb2.UsageRequest, *, timeout_s: float) -> Any:
        if node.metadata.name == "n2":
            raise ApiError(Code.UNIMPLEMENTED, "agent of node n2: Method not found!")
        return await super().ask(node, method, request, timeout_s=timeout_s)


async def test_an_agent_of_an_earlier_release_is_left_out() -> None:
    async with Site(Cluster(agents=MixedAgents())) as site:
        for name in ("n1", "n2"):
            await site.cluster.create(node(name))
        status, found = await site.ask("GET", f"{METRICS}/nodes")
        assert (status, [item["metadata"]["name"] for item in found.get("items", ())]) == (200, ["n1"])
