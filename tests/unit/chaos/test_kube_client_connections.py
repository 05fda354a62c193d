"""The client of floods and benchmarks keeps the connections to each server apart."""

from __future__ import annotations

import asyncio

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.flood.kube import kube_client


async def test_a_busy_server_does_not_delay_the_requests_to_another_one() -> None:
    """Regression: in `make scale`, a quarter of the pods started 10 s late while one replica was down."""
    all_seen, seen = asyncio.Event(), []

    async def hold(_request: web.BaseRequest) -> web.Response:
        await all_seen.wait()
        return web.Response()

    async def answer(_request: web.BaseRequest) -> web.Response:
        seen.append(None)
        if len(seen) == 110:
            all_seen.set()
        return web.Response()

    async with RawTestServer(hold) as busy, RawTestServer(answer) as idle:
        urls = [f"http://{server.host}:{server.port}" for server in (busy, busy, idle)]
        async with kube_client(urls, None) as client:
            await asyncio.gather(*(client.request("GET", "/") for _ in range(330)))


async def test_a_client_that_connects_gradually_sends_a_burst_over_few_connections() -> None:
    """Regression: in `make scale`, a hundred handshakes stalled a restarted replica for four seconds."""
    clients = []

    async def answer(request: web.BaseRequest) -> web.Response:
        clients.append(request.transport.get_extra_info("peername"))
        return web.Response()

    async with (
        RawTestServer(answer) as server,
        kube_client([f"http://{server.host}:{server.port}"], None, connects_gradually=True) as client,
    ):
        await asyncio.gather(*(client.request("GET", "/") for _ in range(100)))
    assert len(clients) == 100
    assert 2 <= len(set(clients)) < 20
