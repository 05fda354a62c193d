"""A new manager acts on no volume until it has read the place, and lifts no fence until it knows the fenced volumes."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.controllers.backups.controller import NAME, BackupController
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Node
from tests.unit.controllers.mock_environment import mock_environment

pytestmark = pytest.mark.quick


def new_controller() -> BackupController:
    node = Node(metadata={"name": "home"}, status={"conditions": [{"type": "Ready", "status": "True"}]})
    return BackupController(mock_environment(ConfigMap(metadata={"name": NAME}), node), None, str, None)


async def test_no_order_advances_before_the_place_has_shown_whether_the_objects_were_rewound() -> None:
    controller, parts = new_controller(), MagicMock(has_synced=False, saves=AsyncMock())
    parts.restores.advance.side_effect = AssertionError("an order has advanced")
    parts.saves.forget_deleted_volumes = MagicMock()
    controller._load = AsyncMock(return_value=parts)
    assert await controller._plan() is not None


async def test_no_agent_gets_a_list_of_fenced_volumes_before_that_list_is_known() -> None:
    parts = MagicMock(knows_nodes=False, nodes={})
    parts.term.agents.exchange = AsyncMock()
    await new_controller()._exchange(parts, "home")
    parts.term.agents.exchange.assert_not_called()
