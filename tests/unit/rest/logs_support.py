"""Helpers that ``test_logs`` shares with other test files."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2

PATH = "/api/v1/namespaces/default/pods/web/log"


class NotingAgents:
    """Agents without logs that record their requests."""

    def __init__(self) -> None:
        self.asked: list[api_pb2.LogsRequest] = []

    async def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[Any]:
        self.asked.append(request)
        yield api_pb2.LogChunk(data=b"{}")
