"""The processes that relay connections enforce policies. All addresses are on the loopback interface."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health import aio as health

from controlplane.base.clock import SystemClock
from controlplane.network.allowances import NetworkFlow
from controlplane.network.isolation import range_of
from controlplane.network.policy_gate import AGENT_SOURCE, NodePolicies, PolicyGate, frontend_key, is_local
from controlplane.pb.k8s.core_v1_pb2 import Container, Probe
from node.ingress.connections import BackendConnection
from node.kubelet.probes import ProbeTarget, RealProber
from node.proxy.balancer import Balancer
from node.proxy.tcp import TcpFrontend
from node.proxy.udp import UdpFrontend
from node.runtime import network_helper
from tests.unit.node.policy.support import app, isolated_by, policy, publish, running

DB, CACHE, WEB, JOB, INGRESS, VIP = (f"127.254.77.{number}" for number in (2, 3, 4, 5, 1, 200))
PODS = [running("db", DB), running("cache", CACHE), running("web", WEB), running("job", JOB)]
NODE = NodePolicies(own_range=range_of("127.254.77.0/24"), cluster_range=range_of("127.254.0.0/16"))


@pytest.fixture
def gate(tmp_path: Path) -> PolicyGate:
    return PolicyGate(tmp_path, "node")


def enforce(gate: PolicyGate, selected: str, node: NodePolicies = NODE, **spec: Any) -> None:
    publish(gate, replace(node, isolation=isolated_by([policy(selected, **spec)], PODS, {"default": {}}).isolation))


@pytest.fixture
async def port() -> AsyncIterator[int]:
    """The port of the servers at DB and CACHE, which answer with their own address and that of their client."""

    def answer(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(" ".join(writer.get_extra_info(end)[0] for end in ("sockname", "peername")).encode())
        writer.close()

    async with await asyncio.start_server(answer, DB, 0) as first:
        number = first.sockets[0].getsockname()[1]
        async with await asyncio.start_server(answer, CACHE, number):
            yield number


async def ask(source: str, ip: str, port: int) -> str:
    with suppress(ConnectionResetError):
        reader, writer = await asyncio.open_connection(ip, port, local_addr=(source, 0))
        try:
            return (await reader.read()).decode()
        finally:
            writer.close()
    return ""


async def test_the_proxy_judges_the_true_client_and_chooses_an_allowed_endpoint(gate: PolicyGate, port: int) -> None:
    frontend = TcpFrontend(VIP, port, Balancer(), SystemClock(), shared=False, gate=gate)
    frontend.balancer.update(((DB, port), (CACHE, port)), 0)
    await frontend.start()
    enforce(gate, "web", policyTypes=["Egress"], egress=[{"to": [app("cache")]}])
    assert {await ask(WEB, VIP, port) for _ in range(4)} == {f"{CACHE} {WEB}"}
    frontend.balancer.update(((DB, port),), 0)
    enforce(gate, "db", ingress=[{"from": [app("web")]}])
    answers = [await ask(source, VIP, port) for source in (WEB, JOB, "127.0.0.1", DB)]
    assert answers == [f"{DB} {WEB}", "", "", f"{DB} {AGENT_SOURCE}"]
    await frontend.stop()


async def test_the_proxy_forwards_only_the_datagrams_of_allowed_clients(gate: PolicyGate) -> None:
    enforce(gate, "db", ingress=[{"from": [app("web")], "ports": [{"protocol": "UDP"}]}])
    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as server:
        server.bind((DB, 0))
        frontend = UdpFrontend(VIP, 0, Balancer(), SystemClock(), gate=gate)
        frontend.balancer.update((server.getsockname(),), 0)
        for source in (JOB, WEB):
            frontend.received(source.encode(), (source, 9))
        data, (sender, _) = await asyncio.get_running_loop().sock_recvfrom(server, 100)
        await frontend.stop()
    assert data.decode() == sender == WEB


async def test_a_helper_admits_allowed_pods_and_the_agent_but_no_other_program_of_the_host(
    gate: PolicyGate, port: int
) -> None:
    class Inside(socket.socket):
        def connect(self, _address: Any) -> None:
            super().connect((DB, port))

    enforce(gate, "job", ingress=[{"from": [app("web"), app("job")]}])
    helper = network_helper._ToPod(JOB, lambda kind: Inside(type=kind | socket.SOCK_NONBLOCK), print, gate=gate)
    helper.follow({(socket.SOCK_STREAM, port)})
    admitted = [one for one in (WEB, CACHE, AGENT_SOURCE, "127.0.0.1", JOB) if await ask(one, JOB, port)]
    helper.follow(set())
    assert admitted == [WEB, AGENT_SOURCE]


def test_a_pod_may_connect_to_a_service_if_it_may_reach_one_of_its_endpoints(gate: PolicyGate) -> None:
    endpoints = {1: [(DB, 8080)], 2: [(DB, 8080), (CACHE, 8080)], 3: [(CACHE, 9)]}
    node = replace(NODE, frontends={frontend_key(VIP, port, "TCP"): some for port, some in endpoints.items()})
    enforce(gate, "web", node, policyTypes=["Egress"], egress=[{"to": [app("cache")], "ports": [{"port": "http"}]}])
    assert [port for port in (1, 2, 3, 4) if gate.lets_out(NetworkFlow(WEB, VIP, port, "tcp"))] == [2]


async def test_the_ingress_is_no_exception_on_the_node_of_a_pod(gate: PolicyGate, port: int) -> None:
    """Regression: the Ingress passed a deny-all policy on the pod's own node, and was blocked on the others."""
    connection = BackendConnection((DB, port))
    enforce(gate, "db")
    with pytest.raises(PermissionError):
        await connection.connect(gate)
    enforce(gate, "db", ingress=[{"from": [{"ipBlock": {"cidr": f"{INGRESS}/32"}}]}])
    await connection.connect(gate)
    assert await connection.receive() == f"{DB} {INGRESS}".encode()
    connection.close()


async def test_all_kinds_of_probes_come_from_the_agent(gate: PolicyGate) -> None:
    clients: list[str] = []
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(health.HealthServicer(), server)
    grpc_port = server.add_insecure_port(f"{CACHE}:0")
    await server.start()

    class Inside(socket.socket):
        def connect(self, _address: Any) -> None:
            super().connect((CACHE, grpc_port))

    class Witness(PolicyGate):
        def allows(self, flow: NetworkFlow) -> bool:
            clients.append(flow.source)
            return gate.allows(flow)

    enforce(gate, "db")
    helper = network_helper._ToPod(DB, lambda kind: Inside(type=kind | socket.SOCK_NONBLOCK), print, gate=Witness(None))
    helper.follow({(socket.SOCK_STREAM, grpc_port)})
    runtime: Any = None
    prober = RealProber(runtime, gate)
    target, port = ProbeTarget(container=Container(), container_id="", ip=DB), {"port": {"intVal": grpc_port}}
    handlers = {"tcpSocket": port}, {"httpGet": port}, {"grpc": {"port": grpc_port}}
    results = [await prober.check(Probe(handler=one, timeoutSeconds=30), target) for one in handlers]
    await prober.close()
    helper.follow(set())
    await server.stop(None)
    assert results[2].ok
    assert len(clients) >= 3
    assert set(clients) == {AGENT_SOURCE}


def test_a_damaged_file_allows_nothing_until_it_is_replaced(gate: PolicyGate, tmp_path: Path) -> None:
    (tmp_path / "node.json").write_text("{")
    assert not gate.allows(NetworkFlow(WEB, DB, 80, "tcp"))
    publish(gate, NODE)
    assert gate.allows(NetworkFlow(WEB, DB, 80, "tcp"))


def test_only_addresses_of_this_host_are_local() -> None:
    assert is_local(DB)
    assert not is_local("192.0.2.77")
