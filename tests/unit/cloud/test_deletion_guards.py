"""The Nodes that stay although the cloud reports no instance for them."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.cloud.manager import CloudControllers
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.pb.k8s.core_v1_pb2 import Node

pytestmark = pytest.mark.quick


async def lose(provider_id: str = "acme://n", ready: str = "Unknown") -> AsyncMock:
    """Report that the instance of an old Node is gone. Return the mock of the deletion."""
    status = {"conditions": [{"type": "Ready", "status": ready}]}
    node = Node(metadata={"name": "n", "resourceVersion": "7"}, spec={"providerID": provider_id}, status=status)
    manager = MagicMock(_time=ClusterTime(ManualClock()), _client=AsyncMock())
    await CloudControllers._lose(manager, SimpleNamespace(name="acme", listed_within_s=0), node)
    return manager._client.delete


async def test_a_node_is_deleted_only_if_it_has_not_changed_since_the_cloud_was_asked() -> None:
    assert (await lose()).call_args.kwargs.get("resource_version") == "7"


async def test_a_ready_node_stays() -> None:
    (await lose(ready="True")).assert_not_called()


async def test_the_node_of_another_cloud_stays() -> None:
    (await lose("other://n")).assert_not_called()
