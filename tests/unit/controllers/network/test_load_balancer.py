"""LoadBalancer Services and Ingresses get the addresses of the nodes, or an Event says why not."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controlplane.kube.ingresses import EXCLUDED_LABEL, INGRESSES
from controlplane.kube.load_balancers import is_on_nodes
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.api.support import Cluster, pod
from tests.unit.controllers.network.balanced_support import BOTH, Balanced


@pytest.fixture
async def r(request: pytest.FixtureRequest) -> AsyncIterator[Balanced]:
    made = Balanced(await Cluster().start(), for_services=getattr(request, "param", True))
    try:
        await made.add_node("n1", BOTH[0])
        await made.add_node("n2", BOTH[1])
        await made.lead()
        await made.live(0.3)
        yield made
    finally:
        await made.stop()


async def test_the_addresses_follow_the_nodes_that_can_serve(r: Balanced) -> None:
    await r.add_node("without-proxy", "10.0.0.3", proxy="false")
    await r.add_service("web", 8080)
    assert await r.of_service("web") == BOTH
    assert is_on_nodes(await r.client.get(Service, "web", namespace="default"))
    await r.change(Node, "n1", {"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}, "status")
    assert await r.of_service("web") == BOTH[1:]
    await r.change(Node, "n2", {"metadata": {"labels": {EXCLUDED_LABEL: ""}}})
    assert await r.of_service("web") == []
    assert [text[:16] for text in r.said("NoNodes")] == ["no node is ready"]


async def test_a_service_waits_for_a_port_that_another_one_has(r: Balanced) -> None:
    await r.add_service("web", 8080)
    await r.add_service("api", 8080, 9090)
    await r.add_service("dns", 8080, protocol="UDP")
    assert [await r.of_service(name) for name in ("web", "api", "dns")] == [BOTH, [], BOTH]
    assert r.said("PortInUse") == ["port 8080/TCP of the nodes is used by Service default/web"]
    await r.change(Service, "web", {"spec": {"type": "ClusterIP"}})
    assert await r.of_service("api") == BOTH
    left = (await r.client.get(Service, "web", namespace="default")).status
    assert (list(left.conditions), list(left.loadBalancer.ingress)) == ([], [])


async def test_a_service_that_asks_for_an_internal_load_balancer_gets_no_address(r: Balanced) -> None:
    internal = "service.beta.kubernetes.io/aws-load-balancer-internal"
    await r.add_service("web", 8080)
    await r.change(Service, "web", {"metadata": {"annotations": {internal: "true"}}})
    assert await r.of_service("web") == []
    assert [internal in text for text in r.said("AccessNotEnforced")] == [True]
    await r.change(Service, "web", {"metadata": {"annotations": {internal: None}}})
    assert await r.of_service("web") == BOTH


async def test_a_node_whose_port_a_pod_has_is_left_out(r: Balanced) -> None:
    await r.add_service("web", 8080)
    holder = pod("holder", node="n1")
    holder.spec.containers[0].ports.add(containerPort=80, hostPort=8080)
    await r.client.create(holder)
    await r.live(0.5)
    assert await r.of_service("web") == BOTH[1:]
    assert r.said("PortInUse") == ["port 8080/TCP of node n1 is a host port of pod default/holder"]
    await r.remove(Pod, "holder")
    assert await r.of_service("web") == BOTH


async def test_the_policy_local_lists_only_nodes_with_endpoints(r: Balanced) -> None:
    await r.add_service("web", 8080, externalTrafficPolicy="Local")
    assert "externalTrafficPolicy: Local" in r.said("NoNodes")[0]
    meta = ObjectMeta(name="web", namespace="default", labels={"kubernetes.io/service-name": "web"})
    endpoints = EndpointSlice(metadata=meta, addressType="IPv4")
    endpoints.endpoints.add(addresses=["10.1.0.1"], nodeName="n2")
    await r.client.create(endpoints)
    await r.live(0.5)
    assert await r.of_service("web") == BOTH[1:]


async def test_services_of_other_controllers_are_left_alone(r: Balanced) -> None:
    await r.add_service("classy", 8080, loadBalancerClass="example.com/lb")
    assert await r.of_service("classy") == []
    assert "example.com/lb" in r.said("OtherLoadBalancerClass")[0]
    await r.add_service("web", 8080)
    await r.change(Service, "web", {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}, "status")
    assert await r.of_service("web") == ["192.0.2.1"]
    await r.add_service("api", 8080)
    assert await r.of_service("api") == BOTH


@pytest.mark.parametrize("r", [False], indirect=True)
async def test_with_a_cloud_provider_only_ingresses_get_the_nodes(r: Balanced) -> None:
    await r.add_service("web", 80)
    await r.add_ingress("shop")
    assert (await r.of_service("web"), await r.of_ingress("shop")) == ([], BOTH)


async def test_ingresses_and_a_service_do_not_take_port_80_from_each_other(r: Balanced) -> None:
    await r.add_service("web", 80)
    await r.add_ingress("shop")
    assert await r.of_ingress("shop") == []
    assert r.said("PortInUse") == ["port 80/TCP of the nodes is used by Service default/web"]
    await r.remove(Service, "web")
    await r.add_service("web", 443)
    assert (await r.of_service("web"), await r.of_ingress("shop")) == ([], BOTH)
    await r.remove(INGRESSES, "shop")
    assert await r.of_service("web") == BOTH


async def test_an_older_service_that_adds_a_port_does_not_take_it_over(r: Balanced) -> None:
    """A change of one Service took the addresses of all Ingresses away."""
    await r.add_service("web", 8080)
    await r.add_ingress("shop")
    await r.change(Service, "web", {"spec": {"ports": [{"name": "http", "port": 80}]}})
    assert (await r.of_service("web"), await r.of_ingress("shop")) == ([], BOTH)
    assert r.said("PortInUse") == ["port 80/TCP of the nodes is used by the Ingresses"]


async def test_only_ingresses_of_a_built_in_class_have_the_nodes_with_agents(r: Balanced) -> None:
    await r.add_node("kubelet", "10.0.0.3", proxy="")
    await r.add_ingress("shop")
    await r.add_ingress("blog")
    assert await r.of_ingress("shop") == await r.of_ingress("blog") == BOTH
    await r.change(INGRESSES, "blog", {"spec": {"ingressClassName": "nginx"}})
    assert (await r.of_ingress("shop"), await r.of_ingress("blog")) == (BOTH, [])
    assert r.said("NoIngressClass")[0].startswith("the IngressClass nginx does not exist")


async def test_foreign_addresses_of_an_ingress_are_replaced_only_after_a_while(r: Balanced) -> None:
    await r.add_ingress("shop")
    await r.change(INGRESSES, "shop", {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}, "status")
    assert await r.of_ingress("shop") == ["192.0.2.1"]
    r.clock.advance(30)
    await r.live(0.3)
    assert await r.of_ingress("shop") == BOTH
