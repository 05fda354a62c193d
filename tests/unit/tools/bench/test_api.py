"""The benchmark's loads for the Kubernetes API send the intended requests to the port of one replica."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.errors import ConfigError
from tests.unit.rest.server_support import TABLE, Site
from tools.bench import api
from tools.bench.apiserver import ApiFront, find_program


def front_of(site: Site) -> ApiFront:
    peer: Any = SimpleNamespace(kind="ours")
    return ApiFront(peer, (f"127.0.0.1:{site.port}",))


async def test_every_request_is_answered_well() -> None:
    names = [f"p-{n}" for n in range(20)]
    async with Site() as site:
        front = front_of(site)
        for requests in (
            api.creates("default", names),
            api.on_each("GET", "default", names),
            api.patches("default", names),
            api.on_each("DELETE", "default", names),
        ):
            sample = await api.closed_loop(front, 3, 60, requests)
            assert (len(sample.latencies_s), sample.errors) == (20, [])
        _, left = await site.ask("GET", "/api/v1/namespaces/default/pods")
        assert left["items"] == []
        missing = await api.closed_loop(front, 1, 60, api.on_each("GET", "default", names))
        assert missing.errors == ["GET /api/v1/namespaces/default/pods/p-0: 404"]


@asynccontextmanager
async def accounts(site: Site) -> AsyncIterator[None]:
    """Create the ServiceAccount of each namespace, as a controller does, and advance the clock: pods wait for the
    account."""

    async def work() -> None:
        while True:
            _, namespaces = await site.ask("GET", "/api/v1/namespaces")
            for name in (one["metadata"]["name"] for one in namespaces["items"]):
                account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}
                await site.ask("POST", f"/api/v1/namespaces/{name}/serviceaccounts", account)
            site.cluster.clock.advance(0.1)

    task = asyncio.create_task(work())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


async def test_lists_are_of_the_pods_that_were_made_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "_LISTED", 15)
    async with Site() as site, accounts(site):
        await api.fill(front_of(site))
        method, path, _, _ = next(api.lists())
        status, table = await site.ask(method, path, accept=TABLE)
        assert (status, len(table["rows"])) == (200, 15)


async def test_each_watch_tells_of_each_change() -> None:
    async with Site() as site, accounts(site):
        await api.closed_loop(front_of(site), 1, 60, iter([api.namespace("watched")]))
        async with asyncio.timeout(60):
            sample = await api.watched(front_of(site), "a", 0.01, watches=7)
    assert len(sample.latencies_s) > 0
    assert len(sample.latencies_s) % 7 == 0


def test_a_program_that_was_named_must_be_there() -> None:
    with pytest.raises(ConfigError, match="--kube-apiserver: /nowhere/kube-apiserver is not a program"):
        find_program("/nowhere/kube-apiserver")
