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


@pytest.mark.parametrize(
    ("kind", "policy", "wanted"),
    [
        ("Job", "", "hook web DELETE GET GET hook"),
        ("Job", "hook-succeeded", "hook DELETE web DELETE GET GET hook DELETE"),
        ("ConfigMap", "before-hook-creation", "hook web DELETE GET GET hook"),
        ("PersistentVolumeClaim", "hook-failed", "hook web hook"),
    ],
)
async def test_a_hook_of_two_stages_is_created_again_when_its_first_copy_is_gone(
    monkeypatch, kind, policy, wanted
) -> None:
    """Regression: a Job for both stages ran once."""

    async def ask(method, *_, **__):
        steps.append(method)
        if steps[-2:] == ["GET", "GET"]:
            raise NotFoundError(Code.NOT_FOUND, "gone")

    steps = []
    annotations = {"helm.sh/hook": "pre-install,post-install", "helm.sh/hook-delete-policy": policy}
    metadata = {"name": "hook", "annotations": annotations}
    hook = {"apiVersion": "batch/v1" if kind == "Job" else "v1", "kind": kind, "metadata": metadata}
    monkeypatch.setattr(startup.Startup, "_until_clear", AsyncMock(return_value=0))
    for name, value in {"_POLL_S": 0.0, "discover": AsyncMock(), "path_of": Mock()}.items():
        monkeypatch.setattr(startup, name, value)
    client = Mock(apply=AsyncMock(side_effect=lambda one, **_: steps.append(one["metadata"]["name"])))
    await startup.Startup(Mock(), client, Mock(ask=ask), Mock(), 60.0, print).install(app(workload("web"), hook))
    assert " ".join(steps) == f"default shop {wanted}"
