"""Applying the objects of an application."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from chaos.app import startup
from controlplane.base.errors import Code
from controlplane.client import NotFoundError
from tests.unit.chaos.app.shop import app, workload


async def test_a_refused_object_is_applied_again_even_if_the_first_round_took_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(startup, "_REFUSED_S", -1.0)
    monkeypatch.setattr(startup, "_POLL_S", 0.0)
    client = Mock(apply=AsyncMock(side_effect=[None, NotFoundError(Code.NOT_FOUND, "no such kind"), None]))
    await startup.Startup(Mock(), client, app(workload("web")), print).apply()
    assert client.apply.await_count == 3
