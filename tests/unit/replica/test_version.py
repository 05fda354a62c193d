"""Clients probe a replica with ``/version``, so it answers whenever the replica runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import aiohttp
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError
from controlplane.replica.app import App
from controlplane.testing.replicas import InProcessReplicas

pytestmark = pytest.mark.slow


@pytest.fixture
async def app(tmp_path: Path) -> AsyncIterator[App]:
    replicas = InProcessReplicas(1, tmp_path, clock=SystemClock(), agents=None)
    await replicas.start()
    yield replicas.running["r1"].app
    await replicas.stop()


async def get_version(app: App, **headers: str) -> aiohttp.ClientResponse:
    url = f"http://{app._config.listen_client or app._config.me.client}/version"
    async with asyncio.timeout(20), aiohttp.request("GET", url, headers=headers) as answer:
        return answer


async def test_it_names_its_flow_schema_but_needs_no_seat(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app.flow, "start_now", lambda *_: None)
    monkeypatch.setattr(app.flow, "wait", AsyncMock(side_effect=ApiError(Code.RESOURCE_EXHAUSTED, "a full queue")))
    answer = await get_version(app)
    assert answer.status == 200
    assert "X-Kubernetes-PF-FlowSchema-UID" in answer.headers


async def test_it_does_not_wait_for_a_quorum_to_verify_a_token(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app.api.access.tokens, "has_own_issuer", lambda _token: True)
    monkeypatch.setattr(app.api.access.tokens, "user_of", lambda *_: asyncio.Event().wait())
    assert (await get_version(app, Authorization="Bearer of-a-pod")).status == 200
