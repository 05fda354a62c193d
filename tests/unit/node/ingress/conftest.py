"""Fixtures: an Ingress server, and pods behind it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp import web

from node.ingress import forward, server
from tests.unit.api.support import Cluster
from tests.unit.node.ingress.served import Pod, Site, application
from tests.unit.node.ingress.support import IP, rule


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(forward, "CONNECT_S", 100.0)  # the machine may be busy
    monkeypatch.setattr(server, "HANDSHAKE_S", 100.0)
    runner = web.ServerRunner(web.Server(application, auto_decompress=False, handler_cancellation=True))
    await runner.setup()
    await web.TCPSite(runner, IP, 0).start()
    async with aiohttp.ClientSession(auto_decompress=False, cookie_jar=aiohttp.DummyCookieJar()) as http:
        made = Site(await Cluster().start(), http)
        made.backend_port = runner.addresses[0][1]
        await made.add_service("web", made.backend_port)
        await made.put_ingress("shop", rules=[rule("shop.example", "/", "web")])
        task = asyncio.create_task(made.server.run())
        await made.until(lambda: len(made.server.listening) == 2)
        yield made
    assert not task.done()
    task.cancel()
    await asyncio.wait([task])
    await runner.cleanup()
    await made.pass_time(0)  # closed transports release their sockets


@pytest.fixture
async def pods(site: Site) -> AsyncIterator[tuple[Pod, Pod]]:
    """Two pods on different machines. The host ``pods`` has only the first as its endpoint."""
    made = Pod("127.0.0.2"), Pod("127.0.0.3")
    await site.add_service("pods")
    await site.publish("pods", rules=[rule("pods", "/", "pods")])
    await site.put_pods(made[0])
    yield made
    for pod in made:
        pod.close()
