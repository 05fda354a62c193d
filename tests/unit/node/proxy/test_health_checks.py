"""The health check ports that tell load balancers about a node's endpoints."""

from __future__ import annotations

import asyncio
import json
import socket

from node.proxy.health_checks import HealthChecks
from node.proxy.table import endpoints_here
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import placed

HOST = "127.0.0.1"


async def ask(port: int, request: bytes = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n") -> bytes:
    """Return the answer, or "refused" if nobody listens."""
    try:
        reader, writer = await asyncio.open_connection(HOST, port)
    except ConnectionRefusedError:
        return b"refused"
    writer.write(request)
    writer.write_eof()
    answer = await reader.read()
    writer.close()
    return answer


async def test_a_node_says_how_many_endpoints_it_has_and_refuses_without_any() -> None:
    checks, port = HealthChecks(HOST), free_port(HOST)
    await checks.update("default/web", port, 2)
    head, _, body = (await ask(port)).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 OK\r\n")
    service = {"namespace": "default", "name": "web"}
    assert json.loads(body) == {"service": service, "localEndpoints": 2, "serviceProxyHealthy": True}
    await checks.update("default/web", port, 0)
    assert await ask(port) == b"refused"
    await checks.update("default/web", port, 1)
    assert b'"localEndpoints": 1' in await ask(port)
    await checks.update("default/web", 0, 1)
    assert await ask(port) == b"refused"
    await checks.stop()


async def test_a_request_that_is_none_is_cut_and_the_next_is_answered() -> None:
    checks, port = HealthChecks(HOST), free_port(HOST)
    await checks.update("default/web", port, 1)
    for wrong in (b"", b"GET", b"x" * 20_000):
        try:
            assert await ask(port, wrong) == b""
        except ConnectionError:
            pass  # the connection was cut while the server was still sending
    assert b"200 OK" in await ask(port)
    await checks.stop()
    assert await ask(port) == b"refused"


async def test_a_port_that_another_program_has_is_served_once_it_is_free() -> None:
    """Regression: load balancers skipped the node until its Service changed."""
    checks, port = HealthChecks(HOST), free_port(HOST)
    with socket.create_server((HOST, port)):
        await checks.update("default/web", port, 1)
    await checks.open_missing()
    assert b"200 OK" in await ask(port)
    await checks.stop()


def test_only_ready_endpoints_of_the_node_count() -> None:
    ready = placed(("127.1.0.1", "n1"), ("127.1.0.2", "n2"), ready=True)
    ending = placed(("127.1.0.3", "n1"), ready=False, serving=True, terminating=True)
    assert endpoints_here([ready, ready, ending], "n1") == 1


async def test_a_node_with_its_own_address_answers_503_without_endpoints() -> None:
    checks, port = HealthChecks("localhost"), free_port(HOST)  # the name stands for an address outside 127.0.0.0/8
    await checks.update("default/web", port, 0)
    answer = await ask(port)
    await checks.stop()
    assert answer.startswith(b"HTTP/1.1 503 Service Unavailable\r\n")
    assert b"\r\nX-Load-Balancing-Endpoint-Weight: 0\r\n\r\n" in answer
