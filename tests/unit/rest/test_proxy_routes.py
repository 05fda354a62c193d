"""The kubelet's paths through the proxy subresource of nodes."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from controlplane.api.destinations import Destinations
from controlplane.base.rand import SeededRand
from controlplane.rest import proxy_routes
from controlplane.rest.proxy_routes import route_to_node
from tests.unit.api.support import node
from tests.unit.rest.forwarding import Front, started

REPLICA = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
PROXY = "/api/v1/nodes/n1/proxy"


@pytest.fixture
async def front(tmp_path: Path) -> AsyncIterator[Front]:
    async with started(tmp_path) as front:
        yield front


async def add_node(front: Front, agent_port: int = 0, ready: str = "True", port: int = 10250) -> None:
    made = node("n1")
    if agent_port:
        made.metadata.annotations["quarterdeck.dev/http-port"] = str(agent_port)
    made = await front.cluster.create(made)
    del made.status.conditions[:]
    made.status.conditions.add(type="Ready", status=ready)
    made.status.addresses.add(type="InternalIP", address="127.0.0.1")
    made.status.daemonEndpoints.kubeletEndpoint.Port = port
    await front.cluster.update_status(made)


async def way(front: Front, target: str, path: str, method: str = "GET") -> tuple[str, int, bool]:
    """Return the scheme and the port of a request, and whether it has the replica's certificate."""
    ports = await Destinations(front.cluster.api, SeededRand(1)).ports_of_node(target)
    route = route_to_node(ports, method, path, lambda: REPLICA)
    return route.destination.scheme, route.destination.port, route.tls is REPLICA


@pytest.mark.parametrize("target", ["n1", "n1:10250", "https:n1:10250"])
async def test_usage_comes_from_the_https_port_of_an_agent(front: Front, target: str) -> None:
    await add_node(front, 80)
    for path in ("/stats/summary", "/metrics/cadvisor", "/metrics/resource"):
        assert await way(front, target, path) == ("https", 10250, True)
    for path, method in (("/healthz", "GET"), ("/stats/summary", "POST")):
        assert await way(front, target, path, method) == ("http", 80, False)


async def test_only_reads_at_the_port_of_a_kubelet_have_the_certificate(front: Front) -> None:
    await add_node(front)
    for target in ("n1", "n1:10250", "https:n1:10250"):
        assert await way(front, target, "/stats/summary") == ("https", 10250, True)
    assert await way(front, "n1", "/run", "POST") == ("https", 10250, False)
    assert await way(front, "https:n1:9100", "/stats/summary") == ("https", 9100, False)


async def test_a_path_that_an_agent_lacks_is_explained(front: Front) -> None:
    async def not_found(_request: web.BaseRequest) -> web.Response:
        return web.Response(status=404)

    await add_node(front, await front.serve(not_found))
    status, refused = await front.ask(f"{PROXY}/stats/summary")
    assert status == 404
    assert "only in a cluster with TLS" in refused["message"]


async def test_a_dead_agent_is_named_in_the_error(front: Front) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        await add_node(front, closed.getsockname()[1])
        status, refused = await front.ask(f"{PROXY}/metrics")
    assert (status, refused["message"].endswith("check that the agent of node n1 runs")) == (503, True)


@pytest.mark.parametrize(("ready", "limit"), [("True", "AGENT_S"), ("Unknown", "SILENT_S")])
async def test_an_agent_that_does_not_answer_has_a_time_limit(
    front: Front, monkeypatch: pytest.MonkeyPatch, ready: str, limit: str
) -> None:
    async def only_read(reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
        await reader.read()

    monkeypatch.setattr(proxy_routes, limit, 0.05)
    await add_node(front, await front.serve_bytes(only_read), ready)
    status, refused = await front.ask(f"{PROXY}/metrics")
    assert (status, "within 0.05 s" in refused["message"]) == (503, True)


async def test_the_kubelets_usual_port_leads_to_an_agent_at_another_port(front: Front) -> None:
    await add_node(front, 80, port=7413)
    for path in ("/pods", "/runningpods", "/logs/", "/metrics", "/stats/summary"):
        assert await way(front, "n1:10250", path) == ("https", 7413, True)
