"""The port for health and metrics behaves like those of Kubernetes and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.security.identity import member
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.tls import Reloader, client_context
from tests.fakes.pki import TestPki


@pytest.fixture
async def base_url() -> AsyncIterator[str]:
    async def broken() -> str | None:
        return "no leader"

    server = ObservabilityServer("127.0.0.1:0", {"disk": lambda: None, "leader": broken}, {"loop": lambda: None})
    await server.start()
    yield f"http://127.0.0.1:{server.port}"
    await server.stop()


async def get(url: str) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        return response.status, await response.text()


async def test_livez_is_a_bare_ok(base_url: str) -> None:
    assert await get(base_url + "/livez") == (200, "ok")


async def test_readyz_fails_and_names_the_check_that_failed(base_url: str) -> None:
    status, text = await get(base_url + "/readyz")
    assert status == 503
    assert "[-]leader failed: no leader" in text
    assert "[+]disk ok" in text


async def test_one_check_can_be_asked_alone_or_left_out(base_url: str) -> None:
    assert await get(base_url + "/readyz/disk") == (200, "ok")
    assert (await get(base_url + "/readyz?exclude=leader"))[0] == 200
    status, text = await get(base_url + "/readyz/nonsense")
    assert status == 404
    assert "disk, leader" in text


async def test_health_answers_as_etcd_does(base_url: str) -> None:
    status, text = await get(base_url + "/health")
    assert status == 503
    assert '"health": "false"' in text


async def test_metrics_are_prometheus_text(base_url: str) -> None:
    status, text = await get(base_url + "/metrics")
    assert status == 200
    assert "process_start_time_seconds" in text


async def test_a_port_in_use_is_named(base_url: str) -> None:
    port = base_url.rsplit(":", 1)[1]
    with pytest.raises(ConfigError, match=f"127.0.0.1:{port}"):
        await ObservabilityServer(f"127.0.0.1:{port}", {}).start()


async def test_metrics_tell_the_build_and_how_each_check_went(base_url: str) -> None:
    await get(base_url + "/readyz")
    _, text = await get(base_url + "/metrics")
    assert 'kubernetes_build_info{git_version="v' in text
    assert 'kubernetes_healthcheck{name="disk",type="readyz"} 1.0' in text
    assert 'kubernetes_healthcheck{name="leader",type="readyz"} 0.0' in text
    assert 'kubernetes_healthchecks_total{name="leader",status="error",type="readyz"}' in text


async def test_a_connection_ends_with_the_certificate_that_let_it_in(tmp_path: Path) -> None:
    pki = TestPki(tmp_path)
    clock = ManualClock(wall_ms=SystemClock().wall_ms())
    context = Reloader(pki.files(member("r1"), days=90), clock=clock).server("http/1.1")
    server = ObservabilityServer("127.0.0.1:0", {}, tls=context)
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=client_context(pki.admin()))
    for days in (0, 31):
        writer.write(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n")
        assert b" 200 " in await reader.readuntil(b"\r\n\r\nok")
        clock.advance(days * 86_400)
        server.check_certificates()
    async with asyncio.timeout(60):
        await reader.read()
    writer.close()
    await server.stop()


@pytest.mark.provokes("another server")
@pytest.mark.parametrize("has_client_left", [True, False])
async def test_a_broken_connection_is_logged_as_an_error_unless_it_is_the_clients(caplog, has_client_left):
    """Regression: a watch that lost its permission just as its client left logged a traceback."""

    async def stream(request):
        response = web.StreamResponse()
        await response.prepare(request)
        if has_client_left:
            request.transport.close()
        await response.write(b"last event")
        raise ConnectionResetError("another server has closed its connection")

    server = ObservabilityServer("127.0.0.1:0", {}, routes=[web.get("/stream", stream)])
    await server.start()
    with pytest.raises(aiohttp.ClientError):
        await get(f"http://127.0.0.1:{server.port}/stream")
    await server.stop()
    assert any(record.exc_info for record in caplog.records) is not has_client_left
