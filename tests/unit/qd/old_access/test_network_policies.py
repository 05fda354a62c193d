"""The Ingresses, policies and pods that an upgrade affects, and the grants that keep them working."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.kube.ingresses import CONTROLLER, PROXY_ANNOTATION
from controlplane.kube.network_policies import INGRESS_PEER
from controlplane.qd.old_access.network_policies import (
    find_blocked_ingresses,
    find_policies_that_missed_pods,
    find_unenforced_policies,
)
from controlplane.qd.old_access.old_cluster import OldCluster
from tests.unit.node.policy.support import app, manifest

PRIVATE = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]


def obj(kind: str, name: str, spec: dict[str, Any], **metadata: Any) -> dict[str, Any]:
    version = "networking.k8s.io/v1" if kind.startswith("Ingress") else "v1"
    namespace = {} if kind in ("Node", "IngressClass") else {"namespace": "default"}
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, **namespace, **metadata}, "spec": spec}


def cluster(
    *policies: dict[str, Any], pods: str = "10.42.1.0/24", vip: str = "10.43.0.9", image: str = "db", **facts: Any
) -> OldCluster:
    container = {"name": "c", "image": image, "ports": [{"name": "http", "containerPort": 8080}]}
    service = {"clusterIP": vip, "selector": {"app": "db"}, "ports": [{"port": 80, "targetPort": "http"}]}
    backend = {"service": {"name": "db", "port": {"number": 80}}}
    objects: dict[str, list[Any]] = {}
    for one in (
        obj("Node", "m1", {"podCIDR": pods}, annotations={PROXY_ANNOTATION: "true"}),
        obj("Pod", "db", {"containers": [container]}, labels={"app": "db"}),
        obj("Service", "db", service),
        obj("IngressClass", "ours", {"controller": CONTROLLER}),
        obj("Ingress", "db", {"ingressClassName": "ours", "defaultBackend": backend}),
        *policies,
    ):
        objects.setdefault(one["kind"], []).append(decode(one, ServedKinds().of_manifest).message)
    return OldCluster(objects, **facts)


@pytest.mark.parametrize(
    ("spec", "is_listed"),
    [
        ({}, True),
        ({"ingress": [{"from": [{"ipBlock": {"cidr": "192.168.1.0/24"}}]}]}, True),
        ({"ingress": [{"from": [INGRESS_PEER], "ports": [{"port": 80}]}]}, True),
        ({"ingress": [{"from": [INGRESS_PEER], "ports": [{"port": 8080}]}]}, False),
        ({"ingress": [{"from": [{"namespaceSelector": {}}]}]}, False),
        ({"ingress": [{"ports": [{"port": "http"}]}]}, False),
        ({"policyTypes": ["Egress"]}, False),
        (app("other"), False),
    ],
)
def test_an_ingress_is_listed_until_a_policy_allows_it(spec: dict[str, Any], *, is_listed: bool) -> None:
    found = list(find_blocked_ingresses(cluster(manifest("db", **spec))))
    assert [one.subject for one in found] == ["ingress default/db"] * is_listed
    grants = [json.loads(one.grant.body) for one in found if one.grant]
    assert not list(find_blocked_ingresses(cluster(manifest("db", **spec), *grants)))


def test_the_grant_for_an_ingress_opens_only_its_backend_and_also_works_with_old_agents() -> None:
    (found,) = find_blocked_ingresses(cluster(manifest("deny", podSelector={})))
    assert found.grant is not None
    rule = {"from": [INGRESS_PEER, {"ipBlock": {"cidr": "10.42.1.1/32"}}], "ports": [{"port": "http"}]}
    assert json.loads(found.grant.body)["spec"] == {**app("db"), "policyTypes": ["Ingress"], "ingress": [rule]}


@pytest.mark.parametrize(
    ("facts", "subjects"),
    [
        ({}, []),
        ({"image": "host"}, []),
        ({"vip": "127.96.0.9"}, ["networkpolicy default/db"]),
        ({"is_local": True, "image": "host"}, ["networkpolicy default/db", "pod default/db"]),
    ],
)
def test_ignored_policies_and_pods_without_a_network_are_listed(facts: dict[str, Any], subjects: list[str]) -> None:
    assert [one.subject for one in find_unenforced_policies(cluster(manifest("db"), **facts))] == subjects


@pytest.mark.parametrize(
    ("pods", "holes", "is_listed"),
    [
        ("240.42.1.0/24", PRIVATE, True),
        ("240.42.1.0/24", [*PRIVATE, "240.0.0.0/4"], False),
        ("240.42.1.0/24", ["169.254.169.254/32"], False),
        ("10.42.1.0/24", PRIVATE, False),
    ],
)
def test_a_policy_for_the_internet_is_listed_if_it_has_allowed_pods(
    pods: str, holes: list[str], *, is_listed: bool
) -> None:
    rule = {"to": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": holes}}], "ports": [{"port": 443}]}
    found = find_policies_that_missed_pods(cluster(manifest("db", egress=[rule]), pods=pods))
    wanted = {
        **app("db"),
        "policyTypes": ["Egress"],
        "egress": [rule | {"to": [{"ipBlock": {"cidr": "240.42.0.0/16"}}]}],
    }
    assert [json.loads(one.grant.body)["spec"] for one in found if one.grant] == [wanted] * is_listed
