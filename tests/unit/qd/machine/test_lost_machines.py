"""Which machines a new join token may replace."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.machine.lost_machines import silent_machines
from controlplane.qd.machine.tokens import NODE
from tests.ports import free_port


async def test_an_agent_without_a_port_does_not_count_as_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: `qd token create` said "no answer from" a user's agent that had a session."""
    status = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
    portless = Node(metadata={"name": "portless"}, status=status)
    dead = Node(metadata={"name": "dead"}, status=status)
    dead.status.daemonEndpoints.kubeletEndpoint.Port = free_port()
    monkeypatch.setattr("controlplane.qd.machine.lost_machines.list_objects", AsyncMock(return_value=[portless, dead]))
    admin = AsyncMock()
    admin.members.members.return_value = []
    assert await silent_machines(admin, NODE) == ["dead"]
