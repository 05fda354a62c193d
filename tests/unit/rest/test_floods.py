"""Writes over HTTP take turns with all other writes of the replica. Reads do not wait for a turn."""

from __future__ import annotations

from collections.abc import Hashable

import pytest

from controlplane.rest import objects
from tests.unit.rest.test_server import Site

MAPS = "/api/v1/namespaces/default/configmaps"


async def test_only_writes_wait_for_their_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    lanes: list[Hashable] = []

    async def admit_write(lane: Hashable) -> None:
        lanes.append(lane)

    monkeypatch.setattr(objects, "admit_write", admit_write)
    async with Site() as site:
        await site.ask("POST", MAPS, {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}})
        assert (await site.ask("GET", f"{MAPS}/a"))[0] == 200
        await site.ask("DELETE", f"{MAPS}/a")
    assert lanes == [("create", "configmaps"), ("delete", "configmaps")]
