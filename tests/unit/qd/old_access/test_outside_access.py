"""The Ingresses and Services that an upgrade closes."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.ingresses import CONTROLLER
from controlplane.kube.load_balancers import ON_NODES, SOURCE_RANGES
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.qd.old_access.old_cluster import OldCluster
from controlplane.qd.old_access.outside_access import find_open_ingresses, find_open_load_balancers

PASSWORD, RATE = "nginx.ingress.kubernetes.io/auth-type", "nginx.ingress.kubernetes.io/limit-rps"
INTERNAL = "networking.gke.io/load-balancer-type"


def stored(name: str, annotations: dict[str, str], **spec: Any) -> Unstructured:
    made = Unstructured(metadata={"name": name, "namespace": "shop", "annotations": annotations})
    set_fields(made, {"spec": spec})
    return made


def service(name: str, annotations: dict[str, str], *, on_nodes: bool = True) -> Service:
    made = Service(metadata={"name": name, "namespace": "shop", "annotations": annotations})
    made.status.loadBalancer.ingress.add(ip="10.0.0.1")
    made.status.conditions.add(type=ON_NODES, status=str(on_nodes), message="10.0.0.1")
    return made


@pytest.mark.parametrize(
    ("setting", "served"),
    [({}, ["admin", "limited"]), ({"quarterdeck.dev/restricted-ingresses": "refuse"}, ["limited"])],
)
def test_only_ingresses_that_were_served_are_listed(setting: dict[str, str], served: list[str]) -> None:
    ingresses = [
        stored("admin", {PASSWORD: "basic"}, ingressClassName="ours"),
        stored("limited", {RATE: "5"}, ingressClassName="ours"),
        stored("theirs", {PASSWORD: "basic"}, ingressClassName="nginx"),
        stored("public", {}, ingressClassName="ours", defaultBackend={"service": {"name": "web"}}),
    ]
    services = [service(name, {"konghq.com/plugins": "key"}) for name in ("web", "unused")]
    classes = [stored("ours", setting, controller=CONTROLLER)]
    found = list(find_open_ingresses(OldCluster({"Ingress": ingresses, "IngressClass": classes, "Service": services})))
    assert [one.subject for one in found] == [*(f"ingress shop/{name}" for name in served), "service shop/web"]
    assert found[-2].grant is not None
    assert found[-2].grant.command == f"kubectl annotate ingress limited --namespace=shop {RATE}-"


def test_load_balancers_that_lose_clients_are_listed() -> None:
    services = [
        service("internal", {INTERNAL: "Internal"}),
        service("of-a-cloud", {INTERNAL: "Internal"}, on_nodes=False),
        service("ranges", {SOURCE_RANGES: "10.0.0.0/8"}),
        service("everybody", {SOURCE_RANGES: "0.0.0.0/0"}),
    ]
    assert [one.grant and one.grant.command for one in find_open_load_balancers(OldCluster({"Service": services}))] == [
        f"kubectl annotate service internal --namespace=shop {INTERNAL}-",
        f"kubectl annotate service ranges --namespace=shop {SOURCE_RANGES}-",
    ]
