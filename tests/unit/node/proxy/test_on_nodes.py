"""A load balancer with the addresses of nodes is served by each node at its own address, if the port is free there."""

from __future__ import annotations

import socket

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.kube.load_balancers import ON_NODES
from controlplane.pb.k8s.core_v1_pb2 import Service
from node.proxy.nftables import NftablesProxy
from node.proxy.table import Frontend, ProxyLocation, ServiceTable
from tests.fakes.api import FakeApi

HERE, THERE = "127.0.0.1", "127.0.0.2"


def balanced(port: int, protocol: str = "TCP") -> Service:
    made = Service(metadata={"name": "web", "namespace": "default"}, spec={"type": "LoadBalancer"})
    made.spec.clusterIP = "10.43.0.9"
    made.spec.ports.add(port=port, protocol=protocol)
    made.status.conditions.add(type=ON_NODES, status="True", message=f"{HERE},{THERE}")
    for ip in (HERE, THERE):
        made.status.loadBalancer.ingress.add(ip=ip)
    return made


def test_connections_to_other_nodes_are_not_intercepted() -> None:
    table = ServiceTable(ProxyLocation(HERE, "n1"))
    assert {one.ip for one in table.put("default/web", balanced(22))} == {HERE, "10.43.0.9"}


@pytest.mark.parametrize(("protocol", "kind"), [("TCP", socket.SOCK_STREAM), ("UDP", socket.SOCK_DGRAM)])
async def test_the_kernel_gets_no_rule_for_the_port_of_a_program(
    protocol: str, kind: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rules: list[str] = []
    said: list[str] = []

    async def nft(text: str) -> bool:
        rules.append(text)
        return True

    async def nothing(_changes: object) -> None: ...

    api = FakeApi()
    proxy = NftablesProxy(
        api, clock=ManualClock(), rand=SeededRand(1), place=ProxyLocation(HERE, "n1"),
        report=lambda service, reason, message: said.append(message),
    )  # fmt: skip
    monkeypatch.setattr(proxy, "_nft", nft)
    monkeypatch.setattr(proxy, "_forget_streams", nothing)
    with socket.socket(socket.AF_INET, kind) as program:
        program.bind((HERE, 0))
        port = program.getsockname()[1]
        service = balanced(port, protocol)
        monkeypatch.setattr(proxy._services, "get", lambda name, namespace: service)
        assert not await proxy.sync(set(proxy._table.put("default/web", service)))
        assert not await proxy.sync(set())
    assert HERE not in "".join(rules)
    assert said == [f"cannot listen on {HERE}:{port}/{protocol}: another program uses the address"]
    monkeypatch.setattr("node.proxy.nftables.is_taken", lambda *_: False)  # another test may get the port now
    assert await proxy.sync(set())
    assert Frontend(HERE, port, protocol) in proxy._there
    assert f"{HERE} . {protocol.lower()} . {port}" in "".join(rules)
