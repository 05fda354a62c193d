"""Requests whose endpoint fails, or whose machine turns silent or dead."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request
from multidict import CIMultiDict

from node.ingress.connections import BackendConnection, ConnectionPool, reset_on_close
from node.ingress.exchange import Exchange
from tests.fakes.hanging import in_virtual_time, never
from tests.unit.node.ingress.served import Pod, Site, read_head
from tests.unit.node.ingress.support import IP

Pods = tuple[Pod, Pod]
KEPT = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


def start(site: Site, method: str = "GET", **more: Any) -> asyncio.Task[int]:
    return asyncio.create_task(site.status(method=method, host="pods", **more))


async def test_new_requests_avoid_silent_endpoints_unless_all_are_silent(site: Site, pods: Pods) -> None:
    first, second = pods
    await site.put_pods(first, second)
    site.unplug(first)
    for _ in range(3):
        assert (await asyncio.gather(start(site, "POST"), second.answer()))[0] == 200
    await site.put_pods(first, terminating=second)
    assert (await asyncio.gather(start(site), second.answer()))[0] == 200
    assert not first.has_connection()
    site.unplug(first, second, dead=True)
    assert (await asyncio.gather(start(site), first.answer()))[0] == 200


async def test_an_unanswered_connection_moves_with_its_whole_body(site: Site, pods: Pods) -> None:
    first, second = pods
    first.ignore_connections()
    status = start(site, "POST", data=b"body\r\n\r\n")
    await site.until(lambda: site.server._forwarder._running)
    await site.put_pods(first, second)
    site.unplug(first)
    connection, _ = await second.accept()
    assert await read_head(connection) == b"body\r\n\r\n"
    connection.send(KEPT)
    assert await status == 200


@pytest.mark.parametrize("fault", ["silent", "closed", "reset"])
async def test_a_safe_request_without_an_answer_is_repeated(site: Site, pods: Pods, fault: str) -> None:
    first, second = pods
    status = start(site)
    connection, head = await first.accept()
    await site.put_pods(first, second)
    if fault == "silent":
        site.unplug(first)
    else:
        if fault == "reset":
            reset_on_close(connection)
        connection.close()
    assert (await second.answer(), await status) == (head, 200)


async def test_a_safe_request_waits_while_no_other_endpoint_answers(site: Site, pods: Pods) -> None:
    first, second = pods
    status = start(site)
    connection, _ = await first.accept()
    await site.put_pods(first, second)
    site.unplug(first, second)
    await site.pass_time(0)
    connection.send(KEPT)
    assert (await status, second.has_connection()) == (200, False)


@pytest.mark.parametrize(("method", "body"), [("POST", None), ("PUT", None), ("DELETE", None), ("GET", b"body")])
@pytest.mark.parametrize("fault", ["dead", "closed"])
async def test_other_requests_are_never_repeated(site: Site, pods: Pods, method: str, body: Any, fault: str) -> None:
    first, second = pods
    status = start(site, method, data=body)
    connection, _ = await first.accept()
    await site.put_pods(second)
    site.unplug(first)
    await site.pass_time(0, 0)
    assert not status.done()
    if fault == "dead":
        site.unplug(first, dead=True)
    else:
        connection.close()
    assert (await status, second.has_connection()) == (502, False)


async def test_a_request_is_not_repeated_after_a_part_of_its_answer(site: Site, pods: Pods) -> None:
    first, second = pods
    status = start(site)
    connection, _ = await first.accept()
    await site.put_pods(first, second)
    connection.send(b"HTTP/1.1 2")
    connection.close()
    assert (await status, second.has_connection()) == (502, False)


async def test_a_closed_idle_connection_is_replaced_at_the_same_endpoint(site: Site, pods: Pods) -> None:
    status = start(site)
    connection, _ = await pods[0].accept()
    connection.send(KEPT)
    assert await status == 200
    status = start(site)
    await read_head(connection)
    connection.close()
    await pods[0].answer()
    assert await status == 200


@pytest.mark.quick
@pytest.mark.parametrize("answer", [b"200 OK", b"101 Go\r\nConnection: Upgrade\r\nUpgrade: chat"])
async def test_streams_outlive_their_endpoint_and_silence_but_not_death(site: Site, pods: Pods, answer: bytes) -> None:
    first, second = pods
    reader, writer = await asyncio.open_connection(IP, site.server.listening["http"])
    writer.write(b"GET / HTTP/1.1\r\nHost: pods\r\nConnection: Upgrade\r\nUpgrade: chat\r\n\r\n")
    connection, _ = await first.accept()
    connection.send(b"HTTP/1.1 " + answer + b"\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    await site.put_pods(second)
    site.unplug(first)
    await site.pass_time(0)
    connection.send(b"more")
    await reader.readuntil(b"more")
    site.unplug(first, dead=True)
    with pytest.raises(ConnectionResetError):
        await reader.read()
    writer.close()


@pytest.mark.quick
@pytest.mark.parametrize(("step", "limit_s"), [("connect", 2), ("send", 60)])
def test_an_exchange_with_a_hung_endpoint_ends_at_its_time_limit(
    monkeypatch: pytest.MonkeyPatch, step: str, limit_s: int
) -> None:
    async def waited_s() -> float:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        exchange = Exchange(make_mocked_request("GET", "/"), CIMultiDict(), (IP, 1), 60, print)
        with pytest.raises(TimeoutError):
            await exchange.run(ConnectionPool(), connect_s=2, may_reuse=False)
        return loop.time() - began_s

    monkeypatch.setattr(BackendConnection, "connect", lambda *_: asyncio.sleep(0))
    monkeypatch.setattr(BackendConnection, step, never)
    assert in_virtual_time(waited_s()) == limit_s
