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
    client = Mock(apply=AsyncMock(side_effect=[NotFoundError(Code.NOT_FOUND, "no such kind"), None]))
    await startup.Startup(Mock(), client, Mock(), Mock(), 1.0, print).apply(app(workload("web")).objects)
    assert client.apply.await_count == 2


async def test_hooks_run_one_after_the_other_by_weight_around_the_workloads(monkeypatch) -> None:
    def hook(name, event, weight):
        metadata = {"name": name, "annotations": {"helm.sh/hook": event, "helm.sh/hook-weight": weight}}
        return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata}

    steps = []
    monkeypatch.setattr(startup.Startup, "_until_clear", AsyncMock(side_effect=lambda *_: steps.append("wait") or 0))
    client = Mock(apply=AsyncMock(side_effect=lambda one, **_: steps.append(one["metadata"]["name"])))
    hooks = hook("seed", "post-install", "-9"), hook("a", "pre-install", "10"), hook("b", "pre-install", "9")
    await startup.Startup(Mock(), client, Mock(), Mock(), 1.0, print).install(app(workload("web"), *hooks))
    assert " ".join(steps) == "default shop b wait a wait web wait seed wait wait"
