"""Fixture: a node with fake processes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.stats import disks
from tests.unit.node.stats.support import FakeNode


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeNode]:
    monkeypatch.setattr(disks, "WAIT_S", 100.0)  # the machine may be busy
    made = FakeNode(tmp_path)
    yield made
    await made.stats.stop()
