"""LoadBalancer Services and Ingresses publish a movable address, and the nodes keep serving their own ones."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controlplane.kube.ingresses import INGRESS_CLASSES, MOVABLE_ANNOTATION, NODES_ANNOTATION
from controlplane.kube.movable_addresses import ANNOTATION, NAMESPACE, SUPPORT_ANNOTATION, MovableAddresses
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Service
from node.proxy.table import ProxyLocation, ServiceTable
from tests.unit.api.support import Cluster
from tests.unit.controllers.network.balanced_support import BOTH, Balanced

API, SECOND = "10.0.0.100", "10.0.0.101"


class Movable(Balanced):
    async def support(self, *names: str, networks: str = "10.0.0.0/24") -> None:
        for name in names:
            await self.change(Node, name, {"metadata": {"annotations": {SUPPORT_ANNOTATION: networks}}})
        await self.live(2.0)

    async def set_pool(self, *more: str) -> None:
        text = MovableAddresses((API, *more), 7410).encode()
        await self.client.patch(Namespace, NAMESPACE, {"metadata": {"annotations": {ANNOTATION: text}}})
        await self.live(2.0)

    async def served_on(self, node_ip: str, name: str) -> set[str]:
        """Return the addresses for external clients at which a node's proxy serves a Service."""
        service = await self.client.get(Service, name, namespace="default")
        frontends = ServiceTable(ProxyLocation(node_ip, "n")).put(name, service)
        return {one.ip for one in frontends if one.port == service.spec.ports[0].port} - {service.spec.clusterIP}


@pytest.fixture
async def r() -> AsyncIterator[Movable]:
    made = Movable(await Cluster().start(), for_services=True)
    try:
        await made.add_node("n1", BOTH[0])
        await made.add_node("n2", BOTH[1])
        await made.lead()
        await made.support("n1", "n2")
        yield made
    finally:
        await made.stop()


async def test_the_movable_address_is_published_with_the_nodes_that_cannot_serve_it(r: Movable) -> None:
    await r.add_service("web", 8080)
    await r.add_ingress("web")
    assert (await r.of_service("web"), await r.of_ingress("web")) == (BOTH, BOTH)
    await r.set_pool()
    await r.live(2.0)
    assert (await r.of_service("web"), await r.of_ingress("web")) == ([API], [API])
    assert await r.served_on(BOTH[0], "web") == {API, BOTH[0]}
    annotations = (await r.client.get(INGRESS_CLASSES, "quarterdeck")).metadata.annotations
    assert (annotations[NODES_ANNOTATION], annotations[MOVABLE_ANNOTATION]) == (",".join(BOTH), API)

    await r.add_node("kubelet", "10.0.0.3")
    await r.live(0.5)
    assert await r.of_service("web") == [API, "10.0.0.3"]


async def test_two_services_with_one_port_need_two_addresses_and_keep_them(r: Movable) -> None:
    await r.set_pool()
    await r.add_service("a", 8080)
    await r.add_service("b", 8080)
    assert [await r.of_service(name) for name in "ab"] == [[API], []]
    assert r.said("PortInUse")[0].endswith("used by Service default/a: add one with `qd address add`")
    await r.set_pool(SECOND)
    assert [await r.of_service(name) for name in "ab"] == [[API], [SECOND]]
    assert await r.served_on(BOTH[0], "b") == {SECOND}
    await r.remove(Service, "a")
    assert await r.of_service("b") == [SECOND]
    await r.set_pool()
    assert await r.of_service("b") == [API]


async def test_a_service_does_not_get_the_port_of_the_api_or_of_an_external_ip(r: Movable) -> None:
    await r.set_pool()
    await r.add_service("earlier", 8080, type="ClusterIP", externalIPs=[API])
    for name, port, why in (("api", 7410, "belongs to the API"), ("web", 8080, "is used by Service default/earlier")):
        await r.add_service(name, port)
        assert await r.of_service(name) == BOTH
        assert why in r.said("NoMovableAddress")[-1]


async def test_an_address_that_no_node_can_hold_is_not_published(r: Movable) -> None:
    await r.support("n1", networks="10.9.0.0/24")
    await r.support("n2", networks="none")
    await r.set_pool()
    await r.add_service("web", 8080)
    assert await r.of_service("web") == BOTH
    assert f"in the network of {API}" in r.said("NoMovableAddress")[0]


async def test_a_service_gets_the_address_that_it_asks_for(r: Movable) -> None:
    await r.set_pool(SECOND)
    await r.add_service("web", 8080, loadBalancerIP=SECOND)
    await r.add_service("typo", 9090, loadBalancerIP="10.0.0.110")
    assert [await r.of_service(name) for name in ("web", "typo")] == [[SECOND], [API]]
    assert "its loadBalancerIP is not a movable address" in r.said("NoMovableAddress")[0]


async def test_an_address_follows_the_pods_of_only_one_service(r: Movable) -> None:
    await r.set_pool(SECOND)
    for port, (name, app) in enumerate((("a", "one"), ("b", "two"), ("c", "three"), ("d", "one")), 8080):
        await r.add_service(name, port, externalTrafficPolicy="Local", selector={"app": app})
    assert [await r.of_service(name) for name in "abcd"] == [[SECOND], [API], [], [SECOND]]


async def test_a_cordoned_node_serves_its_address_but_is_not_published(r: Movable) -> None:
    await r.add_service("web", 8080)
    await r.change(Node, "n1", {"spec": {"unschedulable": True}})
    assert (await r.of_service("web"), await r.served_on(BOTH[0], "web")) == (BOTH[1:], {BOTH[0]})


def test_a_damaged_list_of_addresses_keeps_its_valid_entries() -> None:
    assert MovableAddresses.decode(f"x,999.0.0.1,{API}:7410, {SECOND},{SECOND}") == MovableAddresses(
        (API, SECOND), 7410
    )
