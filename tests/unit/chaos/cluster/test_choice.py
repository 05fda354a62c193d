"""A user's options become a target, and its URLs get addresses."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.cluster.addresses import resolve_url, service_url
from chaos.cluster.choice import TargetChoice
from chaos.cluster.target import Target, TargetUrl, WorkloadName
from controlplane.base.errors import ConfigError
from controlplane.kube.ingresses import INGRESSES
from controlplane.pb.k8s.core_v1_pb2 import Service
from tests.unit.chaos.shop import CART, DB, Shop


async def service(shop: Shop, name: str, *ports: Any, **spec: Any) -> str:
    await shop.put("v1", "Service", name, spec={"selector": {"tier": "back"}, "ports": list(ports), **spec})
    return (await shop.client.get(Service, name, namespace="shop")).spec.clusterIP


async def test_workloads_are_named_with_or_without_their_kind() -> None:
    shop = await Shop.create()
    assert await TargetChoice("shop", ("cart", "sts/db", "Deployment/cart")).find(shop.client) == Target((CART, DB))


async def test_a_target_is_replicated_only_if_each_workload_has_several_pods() -> None:
    shop = await Shop.create()
    assert (await TargetChoice("shop", ("cart",)).find(shop.client)).is_replicated
    assert not (await TargetChoice("shop", ("cart", "db")).find(shop.client)).is_replicated


async def test_without_a_workload_the_target_is_default_web_or_the_only_workload() -> None:
    shop = await Shop.create()
    assert (await TargetChoice().find(shop.client)).is_default
    only = await TargetChoice("default").find(shop.client)
    assert only.workloads == (WorkloadName("default", "Deployment", "cart"),)
    await shop.workload("Deployment", "web", "default")
    assert (await TargetChoice("default").find(shop.client)).is_default
    assert not (await TargetChoice("default", ("web",)).find(shop.client)).is_default


@pytest.mark.parametrize(
    ("choice", "message"),
    [
        (TargetChoice("shop"), "choose with --workload: deployment/cart, deployment/cart-canary, statefulset/db"),
        (TargetChoice("shop", ("web",)), "not in the namespace shop, which has: deployment/cart"),
        (TargetChoice("shop", ("job/cart",)), "not in the namespace shop"),
        (TargetChoice("shop", ("db",)), "choose from: statefulset/db, daemonset/db"),
        (TargetChoice("shpo"), "the namespace shpo has no Deployment"),
        (TargetChoice("shop", ("cart",), ("cart/x",)), "must start with http://"),
    ],
)
async def test_an_unclear_choice_is_refused_with_the_candidates(choice: TargetChoice, message: str) -> None:
    shop = await Shop.create()
    await shop.workload("DaemonSet", "db")
    with pytest.raises(ConfigError, match=message):
        await choice.find(shop.client)


async def test_the_url_of_a_workload_has_the_port_and_the_path_of_its_readiness_probe() -> None:
    shop = await Shop.create()
    probe = {"readinessProbe": {"httpGet": {"port": "api", "path": "/ready"}}}
    await shop.workload("Deployment", "cart", container={"ports": [{"name": "api", "containerPort": 81}], **probe})
    await service(shop, "headless", {"port": 81}, clusterIP="None")
    await service(shop, "other", {"port": 81}, selector={"tier": "front"})
    assert await service_url(shop.client, None, CART) is None
    ip = await service(shop, "sql", {"port": 5432})
    assert await service_url(shop.client, None, CART) == TargetUrl("tcp://sql.shop:5432", (ip, 5432), "shop/sql")
    ip = await service(shop, "x", {"name": "http", "port": 90}, {"name": "b", "port": 91, "targetPort": 81})
    assert await service_url(shop.client, None, CART) == TargetUrl("http://x.shop:91/ready", (ip, 91), "shop/x")
    unprobed = await service_url(shop.client, None, DB)
    assert unprobed is not None
    assert (unprobed.url, 404 in unprobed.statuses, 500 in unprobed.statuses) == ("http://x.shop:90/", True, False)


async def test_the_names_of_a_service_need_no_dns() -> None:
    shop = await Shop.create()
    ip = await service(shop, "cart", {"port": 8080})
    for host in ("cart", "cart:8080", "cart.shop:8080", "CART.shop.svc", "cart.shop.svc.cluster.local.:8080"):
        url = f"http://{host}/x"
        assert await resolve_url(shop.client, None, url, "shop") == TargetUrl(url, (ip, 8080), "shop/cart")
    for url in ("http://cart.default/", "http://cart.shop.example/", "http://127.0.0.1:8080/"):
        assert await resolve_url(shop.client, None, url, "shop") == TargetUrl(url)
    with pytest.raises(ConfigError, match="has no TCP port 81; it has: 8080"):
        await resolve_url(shop.client, None, "http://cart:81/", "shop")


async def test_the_host_of_an_ingress_rule_needs_no_dns() -> None:
    shop = await Shop.create()
    paths = [
        {"path": path, "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
        for path, name in (("/", "front"), ("/cart", "cart"))
    ]
    rules = [{"host": "*.shop.example", "http": {"paths": paths}}]
    await shop.put("networking.k8s.io/v1", "Ingress", "shop", spec={"rules": rules})
    with pytest.raises(ConfigError, match="the Ingress shop/shop has no address"):
        await resolve_url(shop.client, None, "http://www.shop.example/", "default")
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "127.0.0.9"}]}}}
    await shop.client.patch(INGRESSES, "shop", status, namespace="shop", subresource="status")
    for url, port, name in (
        ("http://a.shop.example/cart/1", 80, "cart"),
        ("https://a.shop.example/carts", 443, "front"),
    ):
        assert await resolve_url(shop.client, None, url, "x") == TargetUrl(url, ("127.0.0.9", port), f"shop/{name}")
    assert (await resolve_url(shop.client, None, "http://a.b.shop.example/", "shop")).address is None
