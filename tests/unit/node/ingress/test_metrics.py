"""The metrics of Ingresses, and their way from the server's process to the agent."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.clock import ManualClock
from controlplane.kube.ingresses import INGRESSES
from node.ingress import metrics_link
from node.ingress.metrics import IngressMetrics
from node.ingress.metrics_link import MetricsLink, answer_agent
from tests.fakes.iterations import run_iterations
from tests.unit.node.ingress.served import Site
from tests.unit.node.ingress.support import rule
from tests.unit.node.stats.support import repeat, values
from tests.waiting import eventually

REQUESTS = "quarterdeck_ingress_requests_total"
DURATION = "quarterdeck_ingress_request_duration_seconds"


def text_of(site: Site) -> bytes:
    return b"".join(site.server.metrics.parts())


async def counted(site: Site, count: int, **labels: str) -> None:
    await eventually(lambda: values(text_of(site), **labels).get(REQUESTS) == count)


async def test_requests_are_counted_by_ingress_service_and_status(site: Site) -> None:
    await site.publish("faulty", rules=[rule("faulty", "/", "missing")])
    statuses = [await site.status("/a"), await site.status("/b"), await site.status("/moved")]
    assert [*statuses, await site.status(host="faulty")] == [200, 200, 302, 503]
    await counted(site, 2, namespace="default", ingress="shop", service="web", code="200")
    await counted(site, 1, ingress="shop", code="302")
    await counted(site, 1, ingress="faulty", service="missing", code="503")
    assert values(text_of(site), ingress="shop", le="+Inf") == {f"{DURATION}_bucket": 3}


async def test_hosts_paths_and_methods_of_clients_add_no_series(site: Site) -> None:
    sizes = set()
    for number in range(1, 4):
        await site.status(f"/{number}", host=f"host-{number}", method=f"M{number}")
        await counted(site, number, namespace="", ingress="", service="", code="404")
        sizes.add(text_of(site).count(b"\n"))
    assert len(sizes) == 1


async def test_a_request_with_an_invalid_path_is_counted(site: Site) -> None:
    answer = await site.raw(b"GET /a/../b HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n")
    assert answer.startswith(b"HTTP/1.1 400")
    assert values(text_of(site), ingress="", code="400") == {REQUESTS: 1}


def test_unusual_statuses_share_the_series_of_their_class() -> None:
    metrics = IngressMetrics(ManualClock())
    for status in (597, 598):
        metrics.count_unmatched(status)
    assert values(b"".join(metrics.parts()), code="5xx") == {REQUESTS: 2}


async def test_a_client_that_leaves_before_the_answer_has_status_499(site: Site) -> None:
    asking = asyncio.create_task(site.status("/silent"))
    await eventually(lambda: values(text_of(site), ingress="shop"))
    asking.cancel()
    await counted(site, 1, ingress="shop", code="499")


async def test_an_upgrade_is_counted_once_with_the_time_until_the_switch(site: Site) -> None:
    async with site.http.ws_connect(site.url("/socket"), headers={"Host": "shop.example"}):
        await counted(site, 1, code="101")
        await site.pass_time(100)
    await site.status()
    await counted(site, 1, code="200")
    found = values(text_of(site), ingress="shop")
    assert (found[f"{DURATION}_count"], found[f"{DURATION}_sum"]) == (2, 0)


async def test_the_series_of_replaced_services_and_deleted_ingresses_disappear(site: Site) -> None:
    await site.publish("other", rules=[rule("other", "/", "web")])
    assert await site.status() == await site.status(host="other") == 200
    await site.client.delete(INGRESSES, "other", namespace="default")
    await site.until(lambda: not values(text_of(site), ingress="other"))
    await counted(site, 1, ingress="shop")
    await site.client.delete(INGRESSES, "shop", namespace="default")
    await site.publish("shop", rules=[rule("shop.example", "/", "new")])
    await site.until(lambda: not values(text_of(site), service="web"))


@pytest.mark.quick
async def test_a_hung_or_ended_server_does_not_block_the_scrape(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_link, "WAIT_S", 100.0)
    clock, parts = ManualClock(), [b"x" * 3_000_000, b"y"]
    link = MetricsLink(clock)
    server = asyncio.create_task(answer_agent(link.theirs, lambda: parts))
    assert await link.text() == b"".join(parts)
    server.cancel()
    await asyncio.wait([server])
    monkeypatch.setattr(metrics_link, "WAIT_S", 0.0)
    assert await link.text() == b"".join(parts)
    clock.advance(30)
    assert await link.text() is None
    server = asyncio.create_task(answer_agent(link.theirs, lambda: [b"back"]))
    await repeat(link.text, until=lambda text: text == b"back")
    server.cancel()
    await asyncio.wait([server])
    link.theirs.close()
    await repeat(link.text, until=lambda text: text is None)
    await link.close()


@pytest.mark.quick
async def test_a_scrape_does_not_wait_for_a_server_that_never_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics_link, "WAIT_S", 0.0)
    link = MetricsLink(ManualClock())
    scrape = asyncio.create_task(link.text())
    await run_iterations(10)
    has_ended = scrape.done()
    await link.close()
    assert (has_ended, await scrape) == (True, None)
