"""The userspace proxy follows the API: it opens and closes listeners with Services, and updates endpoints with their
slices."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from node.proxy.table import ProxyLocation
from node.proxy.userspace import UserspaceProxy
from tests.fakes.api import FakeApi
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import endpoint_slice, service
from tests.unit.node.proxy.userspace_support import VIP, until
from tests.waiting import eventually


async def _name(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"%s" % writer.get_extra_info("sockname")[0].encode())
    writer.close()


@pytest.fixture
async def backends() -> AsyncIterator[tuple[list[str], int]]:
    port = free_port("127.0.0.1")
    ips = ["127.77.0.1", "127.77.0.2"]
    servers = [await asyncio.start_server(_name, ip, port) for ip in ips]
    yield ips, port
    for server in servers:
        server.close()


async def connected(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
    """Connect to the VIP. Return None if nobody listens."""
    try:
        return await asyncio.open_connection(VIP, port)
    except ConnectionError:
        return None


class Reports:
    def __init__(self) -> None:
        self.said: list[tuple[str, str, str]] = []

    def __call__(self, service: Service, reason: str, message: str) -> None:
        self.said.append((service.metadata.name, reason, message))


async def test_listeners_and_endpoints_follow_the_api(backends: tuple[list[str], int]) -> None:
    ips, backend_port = backends
    api = FakeApi()
    port = free_port(VIP)
    reports = Reports()
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=reports)
    api.put(service(ip=VIP, port=port))
    both = endpoint_slice((ips[0], True), (ips[1], True), port=backend_port)
    both.metadata.name = "web-1"
    api.put(both)
    await proxy.start()
    await until(port, set(ips))

    suspect = await api.get(EndpointSlice, "web-1", namespace="default")
    suspect.endpoints[0].conditions.ready = False
    api.put(suspect)
    await until(port, {ips[1]})

    await api.delete(Service, "web", namespace="default")
    await until(port, {""})
    await proxy.stop()
    assert reports.said == []


async def test_an_address_that_cannot_be_bound_is_reported_once_and_stops_nothing_else(
    backends: tuple[list[str], int],
) -> None:
    ips, backend_port = backends
    api = FakeApi()
    port = free_port(VIP)
    reports = Reports()
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=reports)
    api.put(service("elsewhere", ip="192.0.2.1", port=port))
    api.put(service(ip=VIP, port=port))
    one = endpoint_slice((ips[0], True), port=backend_port)
    one.metadata.name = "web-1"
    api.put(one)
    await proxy.start()
    await until(port, {ips[0]})
    api.put(service("later", ip="127.0.0.1", port=free_port(VIP)))
    await until(port, {ips[0]})
    await proxy.stop()
    assert [(name, reason) for name, reason, _ in reports.said] == [("elsewhere", "ListenFailed")]
    assert "192.0.2.1" in reports.said[0][2]


async def test_a_service_of_sctp_says_that_it_is_not_served() -> None:
    """Regression: the Service was accepted, and nothing served it."""
    api, reports = FakeApi(), Reports()
    made = service(ip=VIP)
    made.spec.ports[0].protocol = "SCTP"
    api.put(made)
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=reports)
    await proxy.start()
    await eventually(lambda: reports.said)
    await proxy.stop()
    why = "cannot listen on 127.0.0.1:80/SCTP: SCTP is served by agents with --proxy-mode nftables only"
    assert reports.said == [("web", "ListenFailed", why)]


async def test_a_node_without_endpoints_of_its_own_leaves_a_local_service_to_the_others(
    backends: tuple[list[str], int],
) -> None:
    ips, backend_port = backends
    api = FakeApi()
    port = free_port(VIP)
    api.put(service(ip=VIP, port=port, internalTrafficPolicy="Local"))
    both = endpoint_slice((ips[0], True), (ips[1], True), port=backend_port)
    both.metadata.name = "web-1"
    both.endpoints[0].nodeName = "n1"
    both.endpoints[1].nodeName = "n2"
    api.put(both)
    proxies = [
        UserspaceProxy(
            api, clock=SystemClock(), rand=SeededRand(n), report=Reports(), place=ProxyLocation(node=f"n{n}")
        )
        for n in (1, 2, 3)
    ]
    for proxy in proxies:
        await proxy.start()
    await until(port, set(ips))

    moved = await api.get(EndpointSlice, "web-1", namespace="default")
    moved.endpoints[1].conditions.ready = False
    api.put(moved)
    await until(port, {ips[0]})
    moved = await api.get(EndpointSlice, "web-1", namespace="default")
    moved.endpoints[1].conditions.ready = True
    api.put(moved)
    await until(port, set(ips))
    for proxy in proxies:
        await proxy.stop()


async def test_a_connection_to_an_endpoint_that_ends_is_finished_though_its_node_takes_part_no_more(
    backends: tuple[list[str], int],
) -> None:
    ips, _ = backends
    answer = asyncio.Event()

    async def slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        await answer.wait()
        writer.write(b"done")
        writer.close()

    server = await asyncio.start_server(slowly, ips[0], 0)
    api, port = FakeApi(), free_port(VIP)
    api.put(service(ip=VIP, port=port, internalTrafficPolicy="Local"))
    one = endpoint_slice((ips[0], True), port=server.sockets[0].getsockname()[1])
    one.metadata.name = "web-1"
    one.endpoints[0].nodeName = "n1"
    api.put(one)
    proxy = UserspaceProxy(
        api, clock=SystemClock(), rand=SeededRand(1), report=Reports(), place=ProxyLocation(node="n1")
    )
    await proxy.start()
    async with asyncio.timeout(60):
        while (connection := await connected(port)) is None:  # noqa: ASYNC110 - sockets have no event
            await asyncio.sleep(0)
    reader, writer = connection
    writer.write(b"question\n")
    gone = await api.get(EndpointSlice, "web-1", namespace="default")
    gone.endpoints[0].conditions.ready = False
    api.put(gone)
    async with asyncio.timeout(60):
        while (other := await connected(port)) is not None:
            other[1].close()
    answer.set()
    assert await reader.read() == b"done"
    writer.close()
    await proxy.stop()
    server.close()


async def test_an_external_address_of_another_machine_is_nothing_to_report(backends: tuple[list[str], int]) -> None:
    ips, backend_port = backends
    api, port, reports = FakeApi(), free_port(VIP), Reports()
    made = service(ip=VIP, port=port)
    made.spec.externalIPs.append("192.0.2.1")
    api.put(made)
    one = endpoint_slice((ips[0], True), port=backend_port)
    one.metadata.name = "web-1"
    api.put(one)
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=reports)
    await proxy.start()
    await until(port, {ips[0]})
    await proxy.stop()
    assert reports.said == []


@pytest.mark.parametrize("text", ["a\0b", "é" * 99, "::1"], ids=["binary", "long", "IPv6"])
async def test_an_address_that_is_none_stops_no_other_service(backends: tuple[list[str], int], text: str) -> None:
    """Regression: an invalid address in a Service's status ended the proxy of every agent."""
    ips, backend_port = backends
    api, port, reports = FakeApi(), free_port(VIP), Reports()
    wrong = service("a", ip="127.0.0.2", port=port, type="LoadBalancer")
    wrong.status.loadBalancer.ingress.add(ip=text)
    api.put(wrong)
    api.put(service(ip=VIP, port=port))
    one = endpoint_slice((ips[0], True), port=backend_port)
    one.metadata.name = "web-1"
    api.put(one)
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=reports)
    await proxy.start()
    await until(port, {ips[0]})
    await api.delete(Service, "web", namespace="default")
    await until(port, {""})
    await proxy.stop()
    assert reports.said == []


async def test_a_node_learns_its_zone_from_its_own_endpoints(backends: tuple[list[str], int]) -> None:
    ips, backend_port = backends
    api, port = FakeApi(), free_port(VIP)
    api.put(service(ip=VIP, port=port))
    both = endpoint_slice((ips[0], True), (ips[1], True), port=backend_port)
    both.metadata.name = "web-1"
    for endpoint, zone in zip(both.endpoints, ("a", "b"), strict=True):
        endpoint.nodeName, endpoint.zone = f"n-{zone}", zone
        endpoint.hints.forZones.add(name=zone)
    api.put(both)
    proxy = UserspaceProxy(
        api, clock=SystemClock(), rand=SeededRand(1), report=Reports(), place=ProxyLocation(node="n-other")
    )
    await proxy.start()
    await until(port, set(ips))
    elsewhere = endpoint_slice(("127.77.0.9", True), owner="other")
    elsewhere.metadata.name = "other-1"
    elsewhere.endpoints[0].nodeName, elsewhere.endpoints[0].zone = "n-other", "b"
    api.put(elsewhere)
    await until(port, {ips[1]})
    await proxy.stop()


async def test_labels_and_the_zone_decide_which_endpoints_are_served(backends: tuple[list[str], int]) -> None:
    (ips, target), port, api = backends, free_port(VIP), FakeApi()
    made, behind = service(ip=VIP, port=port), endpoint_slice(*((ip, True) for ip in ips), port=target)
    behind.metadata.name = "web-1"
    for endpoint, zone in zip(behind.endpoints, "ab", strict=True):
        endpoint.hints.forZones.add(name=zone)
    api.put(behind)
    api.put(made)
    place = ProxyLocation(node="n1")
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=Reports(), place=place)
    await proxy.start()
    try:
        for labelled, label in ((made, "service-proxy-name"), (behind, "headless")):
            await until(port, set(ips))
            labelled.metadata.labels[f"service.kubernetes.io/{label}"] = ""
            api.put(labelled)
            await until(port, {""})
            assert proxy.get("web", "default") is not None, "DNS still knows the Service"
            del labelled.metadata.labels[f"service.kubernetes.io/{label}"]
            api.put(labelled)
        await until(port, set(ips))
        proxy.set_zone("b")
        await until(port, {ips[1]})
    finally:
        await proxy.stop()
