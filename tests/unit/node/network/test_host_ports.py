"""hostPort: a port of the machine leads to a pod while the pod runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.pb.k8s.core_v1_pb2 import Pod, PodStatus
from node.network import host_ports
from node.network.host_ports import HostPorts, taken_port
from tests.unit.node.proxy.relay_support import free_port
from tests.waiting import eventually

POD_IP, HOST = "127.77.1.1", "127.0.0.1"


def pod(uid: str, host_port: int, port: int) -> Pod:
    made = Pod()
    made.metadata.uid = made.metadata.name = uid
    made.spec.containers.add(name="a").ports.add(containerPort=port, hostPort=host_port)
    return made


def status(*, running: bool = True) -> PodStatus:
    made = PodStatus(podIP=POD_IP)
    container = made.containerStatuses.add(name="a")
    if running:
        container.state.running.SetInParent()
    return made


async def serve(ip: str, port: int) -> asyncio.Server:
    async def name(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(str(writer.get_extra_info("sockname")[0]).encode())
        writer.close()

    return await asyncio.start_server(name, ip, port)


async def answers(port: int) -> str:
    try:
        reader, writer = await asyncio.open_connection(HOST, port)
        said = await reader.read()
        writer.close()
    except ConnectionError:
        return ""
    return said.decode()


async def until(port: int, wanted: str) -> None:
    async with asyncio.timeout(60):
        while await answers(port) != wanted:  # noqa: ASYNC110 - sockets have no event
            await asyncio.sleep(0.01)


@pytest.fixture
async def said() -> list[str]:
    return []


@pytest.fixture
async def ports(said: list[str], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[HostPorts]:
    monkeypatch.setattr(host_ports, "_LOOK_S", 0.01)
    made = HostPorts(
        HOST, clock=SystemClock(), report=lambda pod, reason, why: said.append(f"{pod.metadata.uid}: {why}")
    )
    yield made
    await made.stop()


async def test_it_leads_to_the_pod_once_it_listens_and_until_it_ends(ports: HostPorts, said: list[str]) -> None:
    """Regression: the field was accepted, and nothing listened on the port."""
    host_port, port = free_port(HOST), free_port(POD_IP)
    ports.follow(pod("p", host_port, port), status())
    assert await answers(host_port) == ""
    server = await serve(POD_IP, port)
    await until(host_port, POD_IP)
    ports.follow(pod("p", host_port, port), status(running=False))
    await until(host_port, "")
    server.close()
    assert said == []


async def test_it_leads_to_containers_with_a_network_of_their_own(said: list[str]) -> None:
    """Regression: no program of this machine listened on such a port, so nothing was served."""
    host_port, port = free_port(HOST), free_port(POD_IP)
    ports = HostPorts(HOST, clock=ManualClock(), report=lambda pod, *_: said.append(pod.metadata.uid), own_network=True)
    ports.follow(pod("p", host_port, port), status())
    server = await serve(POD_IP, port)
    await until(host_port, POD_IP)
    await ports.stop()
    server.close()
    assert said == []


@pytest.mark.parametrize(
    ("port", "its", "taken"),
    [
        ({}, {}, 80),
        ({"hostIP": "0.0.0.0"}, {"hostIP": "10.0.0.1"}, 80),
        ({"hostIP": "127.0.0.1"}, {"hostIP": "10.0.0.1"}, 0),
        ({"protocol": "UDP"}, {"protocol": "TCP"}, 0),
        ({"hostPort": 81}, {}, 0),
        ({"hostPort": 0}, {"hostPort": 0}, 0),
    ],
)
def test_a_port_is_taken_on_its_address_and_for_its_protocol(
    port: dict[str, Any], its: dict[str, Any], taken: int
) -> None:
    pods = [Pod(), Pod()]
    for one, fields in zip(pods, (port, its), strict=True):
        one.spec.containers.add(name="a").ports.add(containerPort=8080, **{"hostPort": 80, **fields})
    assert taken_port(*pods[:1], pods[1:]) == taken


async def test_a_sidecars_port_leads_to_it_while_it_runs(ports: HostPorts) -> None:
    """Regression: the port was reserved, and nothing listened on it."""
    host_port, port = free_port(HOST), free_port(POD_IP)
    made = pod("p", 0, 80)
    sidecar = made.spec.initContainers.add(name="proxy", restartPolicy="Always")
    sidecar.ports.add(containerPort=port, hostPort=host_port)
    starting = PodStatus(podIP=POD_IP)
    starting.initContainerStatuses.add(name="proxy").state.running.SetInParent()
    server = await serve(POD_IP, port)
    ports.follow(made, starting)
    try:
        await until(host_port, POD_IP)
        ports.follow(made, status(running=False))
        await until(host_port, "")
    finally:
        server.close()


async def test_a_program_that_binds_every_address_is_left_alone(ports: HostPorts, said: list[str]) -> None:
    port = free_port("0.0.0.0")
    server = await serve("0.0.0.0", port)
    ports.follow(pod("p", port, port), status())
    await until(port, HOST)
    await asyncio.sleep(0.05)
    server.close()
    await until(port, "")
    assert said == []


async def test_a_port_that_somebody_else_has_is_said_of_the_pod(ports: HostPorts, said: list[str]) -> None:
    host_port, port = free_port(HOST), free_port(POD_IP)
    taken, server = await serve(HOST, host_port), await serve(POD_IP, port)
    ports.follow(pod("p", host_port, port), status())
    await eventually(lambda: said)
    assert said == [f"p: hostPort {host_port} cannot be opened on {HOST}: Address already in use"]
    taken.close()
    server.close()


async def test_a_port_is_also_open_on_the_address_that_nodes_share() -> None:
    ports = HostPorts("127.77.2.1", clock=SystemClock(), report=lambda *_: None, own_network=True, shared_ip=HOST)
    async with await serve(POD_IP, 0) as server:
        outer = free_port(HOST)
        ports.follow(pod("a", outer, server.sockets[0].getsockname()[1]), status())
        await until(outer, POD_IP)
        await ports.stop()
