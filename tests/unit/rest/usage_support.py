"""Helpers that ``test_usage`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.base.errors import Code
from controlplane.kube.errors import UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2

METRICS = "/apis/metrics.k8s.io/v1beta1"


class MeasuringAgents:
    """Agents that report usage. Each node runs the pod with the node's name, and ``n3`` does not answer."""

    async def ask(self, node: Node, method: str, request: api_pb2.UsageRequest, *, timeout_s: float) -> Any:
        name = node.metadata.name
        if name == "n3":
            raise UnavailableError(Code.UNAVAILABLE, "it does not answer")
        container = api_pb2.ContainerUsage(
            namespace="default", pod=f"on-{name}", container="main", cpu_nanocores=1_500_000, memory_bytes=5 << 20
        )
        usage = api_pb2.NodeUsage(node=name, at_ms=1_700_000_000_500, window_ms=15_250, containers=[container])
        usage.cpu_nanocores, usage.memory_bytes = 2_000_000, 6 << 20
        return api_pb2.UsageResponse(nodes=[usage])
