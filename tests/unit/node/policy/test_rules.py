"""The rules that NetworkPolicies turn into."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.node.policy.support import app, isolated_by, policy, rules_of, running

PODS = [
    running("db", "10.0.0.1"),
    running("web", "10.0.1.1", "kubelet"),
    running("web", "10.0.2.1", "kubelet", "shop"),
    running("job", "10.0.2.5", "kubelet", "shop"),
    running("web", "", "kubelet"),
]
NAMESPACES = {"default": {}, "shop": {"team": "shop"}}
SHOP = {"namespaceSelector": {"matchLabels": {"team": "shop"}}}


def lines(selected: str = "db", **spec: Any) -> list[str]:
    return [line.strip() for line in rules_of([policy(selected, **spec)], PODS, NAMESPACES).splitlines()]


def block(cidr: str, *holes: str) -> dict[str, Any]:
    return {"ipBlock": {"cidr": cidr, "except": list(holes)}}


def test_a_node_without_isolated_pods_has_no_table() -> None:
    assert lines("web") == []
    on_host = running("db", "192.0.2.1")
    on_host.spec.hostNetwork = True
    assert not rules_of([policy("db")], [on_host], NAMESPACES)


@pytest.mark.parametrize(
    ("spec", "isolated"),
    [
        ({}, ["Ingress"]),
        ({"egress": [{}]}, ["Ingress", "Egress"]),
        ({"policyTypes": ["Egress"], "ingress": [{}]}, ["Egress"]),
    ],
)
def test_policy_types_and_their_defaults(spec: dict[str, Any], isolated: list[str]) -> None:
    assert [one for one in ("Ingress", "Egress") if f"chain {one}/10.0.0.1 {{" in lines(**spec)] == isolated


@pytest.mark.parametrize(
    ("peers", "addresses"),
    [
        ([app("web")], "10.0.1.1"),
        ([SHOP], "10.0.2.1, 10.0.2.5"),
        ([SHOP | app("web")], "10.0.2.1"),
        ([SHOP, app("web")], "10.0.1.1, 10.0.2.1, 10.0.2.5"),
        ([{"podSelector": {}}], "10.0.0.1, 10.0.1.1"),
        ([{"namespaceSelector": {}} | app("web")], "10.0.1.1, 10.0.2.1"),
        ([block("10.0.0.0/16", "10.0.1.0/24", "10.0.1.0/25")], "10.0.0.0-10.0.0.255, 10.0.2.0-10.0.255.255"),
        ([block("10.0.1.0/24", "10.0.1.0/25"), app("web"), block("10.0.1.128/26")], "10.0.1.1, 10.0.1.128-10.0.1.255"),
        (
            [block("0.0.0.0/0", "10.0.0.0/8")],
            "0.0.0.0-9.255.255.255, 11.0.0.0-126.255.255.255, 128.0.0.0-239.255.255.255",
        ),
        ([block("0.0.0.0/0", "0.0.0.0/8")], "1.0.0.0-255.255.255.255"),
        ([app("absent"), {}, block("::/0"), block("10.0.0.0/8", "; flush ruleset")], None),
    ],
)
def test_peers_become_addresses(peers: list[dict[str, Any]], addresses: str | None) -> None:
    jumps = [line for line in lines(ingress=[{"from": peers}]) if line.endswith("jump Ingress/policy0/0")]
    assert jumps == ([f"ip saddr {{ {addresses} }} jump Ingress/policy0/0"] if addresses else [])


@pytest.mark.parametrize(
    ("port", "match"),
    [
        ({"port": 80}, "tcp th dport 80"),
        ({"protocol": "SCTP", "port": 80, "endPort": 90}, "sctp th dport 80-90"),
        ({"protocol": "UDP"}, "udp"),
        ({"port": "http"}, "tcp ip daddr . th dport { 10.0.0.1 . 8080 }"),
        ({"port": "http", "protocol": "UDP"}, None),
        ({"port": 70_000}, None),
        ({"protocol": "ICMP"}, None),
    ],
)
def test_ports(port: dict[str, Any], match: str | None) -> None:
    found = lines(ingress=[{"ports": [port]}])
    assert [line for line in found if "l4proto" in line] == ([f"meta l4proto {match} accept"] if match else [])
    assert "accept" not in found


def test_the_policies_of_a_namespace_share_a_budget_and_fail_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    rule = {"ports": [{"port": "http"}] * 4}
    monkeypatch.setattr("controlplane.network.isolation.NAMESPACE_COST_MAX", 6000)
    large, further, other = policy("db", ingress=[rule]), policy("db", ingress=[{}]), policy("db", ingress=[{}])
    further.metadata.name, other.metadata.namespace = "further", "shop"
    pods = [running("db", "10.0.0.1"), running("db", "10.0.0.2", namespace="shop")]
    rules = rules_of([large, further, other], pods, NAMESPACES)
    assert isolated_by([large, further, other], pods, NAMESPACES).too_large == ["default/further"]
    assert "policy1" not in rules
    assert "chain Ingress/10.0.0.1 {" in rules
    assert "chain Ingress/policy2/0 {" in rules
