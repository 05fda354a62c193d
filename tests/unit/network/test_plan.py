"""The routes and rules that a machine needs for the Nodes of its cluster."""

from __future__ import annotations

import json
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from controlplane.network.plan import (
    NetworkPlan,
    cni_config,
    filter_rules,
    peers_of,
    routes_of,
)
from controlplane.pb.k8s.core_v1_pb2 import Node
from tests.unit.network.plan_support import CLUSTER, UPLINK, node


def plan_for(*nodes: Node, replicas: tuple[str, ...] = ()) -> NetworkPlan:
    return NetworkPlan(
        UPLINK, CLUSTER, peers_of(UPLINK.address, CLUSTER, nodes, replicas), IPv4Network("240.42.1.0/24")
    )


def routes(plan: NetworkPlan, table: str = "main") -> list[str]:
    return [f"{one.destination} {one.target}" for one in routes_of(plan, plan.tunneled) if one.table == table]


def test_pods_in_the_subnet_have_a_direct_route_and_the_others_use_the_tunnel() -> None:
    assert routes(plan_for(node(1, "10.0.1.1/24"), node(2, "10.0.1.2/24"), node(3, "10.0.2.3/24"))) == [
        "240.42.3.0/24 via 10.0.2.3 dev qd-tunnel onlink src 240.42.1.0",
        "240.42.2.0/24 via 10.0.1.2 dev eth0 src 10.0.1.1",
    ]


def test_two_nodes_on_one_machine_want_the_same_routes() -> None:
    plan = plan_for(node(1, "10.0.1.1/24"), node(2, "10.0.1.1/24"))
    assert (routes(plan), routes(plan, "local")) == ([], ["240.42.1.0/24 dev lo", "240.42.2.0/24 dev lo"])


def test_machines_with_different_subnet_masks_both_use_the_tunnel() -> None:
    assert [peer.name for peer in plan_for(node(2, "10.0.1.2/32")).tunneled] == ["m2"]


def test_a_node_that_publishes_no_address_is_reached_only_in_the_subnet() -> None:
    plan = plan_for(node(2, "10.0.1.2"), node(3, "10.0.2.3"))
    assert routes(plan) == ["240.42.2.0/24 via 10.0.1.2 dev eth0 src 10.0.1.1"]


def test_each_replica_without_a_node_gets_its_own_address_for_the_tunnel() -> None:
    colliding = IPv4Address("10.0.2.9") + 254
    plan = plan_for(node(3, "10.0.2.3"), replicas=("10.0.2.3", "10.0.2.9", str(colliding)))
    first, second = plan.tunneled
    assert (first.address, second.address) == (IPv4Address("10.0.2.9"), colliding)
    assert first.pods.network_address + 1 == second.pods.network_address
    assert first.pods.subnet_of(IPv4Network("240.42.0.0/24"))


@pytest.mark.parametrize(
    ("address", "pods"),
    [
        ("10.0.2.3/24", "0.0.0.0/0"),
        ("10.0.2.3/24", "10.0.1.0/24"),
        ("10.0.2.3/24", "240.42.2.0/24"),
        ("10.0.2.3/24", "240.42.2.128/25"),
        ("10.0.2.3/24", "240.42.0.0/22"),
        ("10.0.2.3/24", "fd00::/64"),
        ("10.0.1.255/24", ""),
        ("255.255.255.255/32", ""),
        ("10.0.2.3/24\nroute flush all", ""),
        ("127.0.0.1/8", ""),
        ("240.42.2.7/24", ""),
        ("name.example", ""),
    ],
)
def test_a_wrong_node_gets_no_route(address: str, pods: str) -> None:
    plan = plan_for(node(3, address, pods=pods), node(2, "10.0.1.2/24"))
    assert [peer.name for peer in plan.peers] == ["m2"]


@pytest.mark.parametrize("services", ["10.43.0.0/16", "127.96.0.0/16"])
def test_clients_of_services_get_the_address_of_the_machine(services: str) -> None:
    """Regression: with nftables, a client had a loopback address, which pods on other machines could not answer."""
    plan = replace(plan_for(), services=IPv4Network(services))
    assert f"{services} dev lo src 10.0.1.1" in routes(plan, "local")


@pytest.mark.parametrize(("containers", "local"), [(False, "240.42.1.0/24"), (True, "240.42.1.0/32")])
def test_the_addresses_of_containers_are_not_local(containers: bool, local: str) -> None:
    plan = replace(plan_for(), containers=containers)
    assert routes(plan, "local") == [f"{local} dev lo"]


def test_only_machines_of_the_cluster_may_use_the_tunnel() -> None:
    rules = filter_rules(plan_for(node(3, "10.0.2.3/24"), replicas=("10.0.2.9",)))
    assert "elements = { 10.0.1.1, 10.0.2.3, 10.0.2.9 }" in rules
    assert "udp dport 7409 ip saddr != @machines drop" in rules


@pytest.mark.parametrize("kernel_proxy", [False, True])
def test_service_addresses_are_closed_unless_a_process_serves_them(kernel_proxy: bool) -> None:
    plan = replace(plan_for(), services=IPv4Network("10.43.0.0/16"), kernel_proxy=kernel_proxy)
    assert ("reject" in filter_rules(plan)) == kernel_proxy


def test_the_network_of_a_kubelet_forwards_host_ports() -> None:
    _, last = json.loads(cni_config(IPv4Network("240.42.1.0/24"), 1450, Path("/a"), host_ports=True))["plugins"]
    assert last == {"type": "portmap", "capabilities": {"portMappings": True}}


def test_packets_of_containers_fit_into_the_tunnel() -> None:
    (bridge,) = json.loads(cni_config(IPv4Network("240.42.1.0/24"), UPLINK.pod_mtu, Path("/a")))["plugins"]
    assert (bridge["mtu"], bridge["ipam"]["ranges"]) == (1450, [[{"subnet": "240.42.1.0/24"}]])
