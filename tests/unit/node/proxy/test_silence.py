"""A proxy avoids the endpoints on silent machines, and resets the connections to dead ones."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Network

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from node.proxy.silence import SilentMachines
from node.proxy.table import Frontend, ProxyLocation, ServiceTable
from node.proxy.userspace import UserspaceProxy
from tests.fakes.api import FakeApi
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import endpoint_slice, placed, service
from tests.unit.node.proxy.userspace_support import VIP

ONE, TWO = "127.0.1.5", "127.0.2.5"
PODS = {ip: IPv4Network(f"{ip}/24", strict=False) for ip in (ONE, TWO)}


def endpoints(*silent: str, second: dict[str, bool] | None = None) -> list[str]:
    table = ServiceTable(ProxyLocation(node="here"))
    table.silence.update(PODS[ip] for ip in silent)
    slices = [placed((ONE, "n1"), ready=True), placed((TWO, "n2"), **second or {"ready": True})]
    (frontend,) = table.put("default/web", service(), slices)
    return [ip for ip, _ in table.get(frontend).endpoints]


def test_silent_endpoints_are_used_only_if_no_other_one_serves() -> None:
    assert endpoints(ONE) == [TWO]
    assert endpoints(ONE, second={"ready": False, "serving": True, "terminating": True}) == [TWO]
    assert endpoints(ONE, TWO) == [ONE, TWO]


def test_no_service_gets_a_port_of_the_api_at_an_external_address() -> None:
    made = service(port=7410)
    made.spec.externalIPs.append("10.0.0.100")
    table = ServiceTable(ProxyLocation("10.0.0.1", "here", api_ports=frozenset({7410})))
    assert table.put("default/web", made) == {Frontend(made.spec.clusterIP, 7410, "TCP")}


def test_another_process_gets_the_same_state() -> None:
    here, there = SilentMachines(), SilentMachines()
    here.update([PODS[ONE], IPv4Network("10.0.0.2")], [PODS[TWO]])
    there.load(here.encode())
    facts = [(there.is_silent(ip), there.is_dead(ip), there.is_pod(ip)) for ip in (ONE, TWO, "10.0.0.2", "10.0.0.3")]
    assert facts == [(True, False, True), (True, True, True), (True, False, False), (False, False, False)]


async def test_the_userspace_proxy_keeps_a_connection_while_its_machine_is_silent_and_resets_it_when_dead() -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            writer.write(await reader.read(1))
            await reader.read()
        except ConnectionResetError:
            pass  # the proxy resets both sides
        finally:
            writer.close()

    api, silence, port = FakeApi(), SilentMachines(), free_port(VIP)
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=lambda *_: None, silence=silence)
    async with await asyncio.start_server(echo, ONE, 0) as server, asyncio.timeout(60):
        made = endpoint_slice((ONE, True), port=server.sockets[0].getsockname()[1])
        made.metadata.name = "web-1"
        api.put(service(ip=VIP, port=port))
        api.put(made)
        await proxy.start()
        await proxy.wait_serving()
        reader, writer = await asyncio.open_connection(VIP, port)
        silence.update([PODS[ONE]])
        writer.write(b"?")
        assert await reader.read(1) == b"?"
        silence.update([], [PODS[ONE]])
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()
        await proxy.stop()
