"""The environment variables that give pods the address of the Kubernetes API."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.client.interface import UnavailableError
from controlplane.pb.k8s.core_v1_pb2 import Service
from node.kubelet import variable_cache
from node.kubelet.api_variables import ApiVariables
from node.storage.pod_sources import NotNowError
from tests.fakes.api import FakeApi
from tests.unit.node.proxy.table_support import service

TOLD = {"KUBERNETES_SERVICE_HOST": "127.96.0.1", "KUBERNETES_SERVICE_PORT": "443"}.items()


def kubernetes() -> Service:
    made = service("kubernetes", ip="127.96.0.1", port=443)
    made.metadata.labels.update({"component": "apiserver", "provider": "kubernetes"})
    return made


async def test_pods_are_told_as_soon_as_there_is_an_address_and_during_an_outage() -> None:
    api = FakeApi(ManualClock())
    variables = ApiVariables(api, api.clock)
    assert await variables.get() == {}
    await api.create(kubernetes())
    assert (await variables.get()).items() >= TOLD
    api.fail_next("get", UnavailableError(Code.UNAVAILABLE, "no leader"))
    api.clock.advance(11)
    assert (await variables.get()).items() >= TOLD


async def test_a_users_own_service_named_kubernetes_is_not_the_api() -> None:
    api = FakeApi(ManualClock())
    await api.create(service("kubernetes"))
    assert await ApiVariables(api, api.clock).get() == {}


async def test_a_container_waits_for_the_first_answer_while_the_agent_has_a_session():
    api = FakeApi(ManualClock())
    variables = ApiVariables(api, api.clock, lambda: True)
    assert await variables.get() == {}  # a cluster may have no such Service
    await api.create(kubernetes())
    api.fail_next("get", UnavailableError(Code.UNAVAILABLE, "too busy"))
    with pytest.raises(NotNowError, match="too busy"):
        await variables.get()
    assert (await variables.get()).items() >= TOLD
    api.clock.advance(11)
    api.fail_next("get", UnavailableError(Code.UNAVAILABLE, "too busy"))
    assert (await variables.get()).items() >= TOLD


async def test_a_failed_request_without_a_session_affects_no_later_container():
    api = FakeApi(ManualClock())
    await api.create(kubernetes())
    variables = ApiVariables(api, api.clock)
    api.fail_next("get", UnavailableError(Code.UNAVAILABLE, "no replica"))
    assert await variables.get() == {}
    assert (await variables.get()).items() >= TOLD


async def test_a_silent_api_holds_back_a_container_only_until_the_session_ends(monkeypatch):
    api, has_session = FakeApi(ManualClock()), True
    monkeypatch.setattr(api, "get", lambda *_, **__: asyncio.Event().wait())
    for limit in ("_ASK_S", "_FIRST_ASK_S"):
        monkeypatch.setattr(variable_cache, limit, 0.01)
    variables = ApiVariables(api, api.clock, lambda: has_session)
    with pytest.raises(NotNowError, match="no answer in time"):
        await variables.get()
    has_session = False
    assert await variables.get() == {}


async def test_a_full_cache_forgets_only_its_oldest_answer(monkeypatch):
    monkeypatch.setattr(variable_cache, "_KEYS_MAX", 2)
    read = AsyncMock(return_value={"A": "1"})
    cache = variable_cache.VariableCache(read, ManualClock(), lambda: False, fresh_s=0)
    for key in "abac":
        await cache.get(key)
    read.side_effect = TimeoutError
    assert [key for key in "abcabc" if await cache.get(key)] == list("acac")
