"""The URLs of an application, and the Services behind them."""

from __future__ import annotations

import pytest

from chaos.app.discovery import UrlRoute, guess_routes, route_of, with_probe_services
from chaos.workload.application import manifest
from controlplane.base.errors import ConfigError
from tests.unit.chaos.app.shop import app, ingress, service, workload

HTTP = {"port": 80, "targetPort": "http"}
SHOP = app(
    workload("web", probe="/healthz"), service("web", HTTP, {"port": 9090}, {"port": 53, "protocol": "UDP"}),
    workload("cart", probe="/cart/ready"), service("cart", {"port": 80, "targetPort": 8080}),
    service("orphan", HTTP), ingress("shop.example", web="/", cart="/cart"),
)  # fmt: skip


def test_ingresses_come_first_and_an_open_port_is_the_last_resort() -> None:
    assert [(route.url, route.fallbacks[-1]) for route in guess_routes(SHOP)] == [
        ("http://shop.example/", "http://shop.example/healthz"),
        ("http://shop.example/cart", "http://shop.example/cart/ready"),
        ("http://web:80/healthz", "tcp://web:80"),
        ("http://web:9090/", "tcp://web:9090"),
        ("http://cart:80/cart/ready", "tcp://cart:80"),
    ]


def test_the_name_of_a_port_gives_its_protocol() -> None:
    ports = {"port": 1, "name": "grpc-api"}, {"port": 2, "appProtocol": "https"}
    assert [one.url for one in guess_routes(app(workload("a"), service("a", *ports)))] == ["grpc://a:1", "https://a:2/"]


def gateway_object(kind, **spec):
    return manifest(kind, "entrance", spec, "shop") | {"apiVersion": "gateway.networking.k8s.io/v1"}


def test_an_http_route_gives_the_urls_that_a_plain_get_reaches() -> None:
    rules = [
        {
            "matches": [{"path": {"value": "/api"}}, {"method": "POST"}, {"headers": [{"name": "a", "value": "b"}]}],
            "filters": [{"type": "URLRewrite", "urlRewrite": {"path": {"replacePrefixMatch": "/"}}}],
            "backendRefs": [{"name": "canary", "port": 80}, {"name": "api", "port": 81, "weight": 9}],
        },
        {"filters": [{"type": "RequestRedirect"}]},
    ]
    route = gateway_object("HTTPRoute", parentRefs=[{"name": "entrance"}], rules=rules)
    found = app(workload("web"), route, gateway_object("Gateway", listeners=[{"hostname": "*.example"}]))
    assert guess_routes(found) == [UrlRoute("http://any-host.example/api", "shop/api", 81, path="/")]
    assert route_of(found, "http://a.b.example/api/orders").path == "/orders"


@pytest.mark.parametrize(
    ("path", "name"), [("/cart", "cart"), ("/cart/1?x=y", "cart"), ("/cartoon", "web"), ("", "web")]
)
def test_the_longest_matching_ingress_path_wins(path: str, name: str) -> None:
    url = f"http://shop.example{path}"
    assert route_of(SHOP, url) == UrlRoute(url, f"shop/{name}", 80, "shop/shop")


@pytest.mark.parametrize("host", ["web", "web.shop", "web.shop.svc", "web.shop.svc.cluster.local"])
def test_a_service_is_found_by_each_of_its_dns_names(host: str) -> None:
    assert route_of(SHOP, f"tcp://{host}:9090") == UrlRoute(f"tcp://{host}:9090", "shop/web", 9090)


def test_a_wildcard_stands_for_one_label() -> None:
    found = app(workload("web"), ingress("*.example", web="/"))
    assert route_of(found, guess_routes(found)[0].url).ingress == "shop/shop"
    with pytest.raises(ConfigError):
        route_of(found, "http://a.b.example/")


def test_services_of_the_same_name_are_told_apart_by_their_namespace() -> None:
    found = app(*(one for n in "ab" for one in (workload("web", namespace=n), service("web", HTTP, namespace=n))))
    assert [route.url for route in guess_routes(found)] == ["http://web.a:80/", "http://web.b:80/"]
    with pytest.raises(ConfigError, match="several namespaces"):
        route_of(found, "http://web/")


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("http://other.example/", "their URLs are: http://shop.example/,"),
        ("http://web:81/", "has no TCP port 81; it has: 80, 9090"),
        ("shop.example", "must start with http://"),
    ],
)
def test_a_url_outside_the_application_is_refused(url: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        route_of(SHOP, url)


def test_an_application_without_a_service_is_requested_at_its_readiness_probes() -> None:
    found = with_probe_services(app(workload("web", probe="/healthz"), workload("worker")))
    assert [route.url for route in guess_routes(found)] == ["http://probe-web:80/healthz"]
    assert with_probe_services(SHOP) is SHOP


def test_an_exact_path_wins_over_an_equal_prefix() -> None:
    entrance = ingress("shop.example", web="/cart", cart="/cart")
    entrance["spec"]["rules"][0]["http"]["paths"][1]["pathType"] = "Exact"
    assert route_of(app(workload("web"), entrance), "http://shop.example/cart").service == "shop/cart"


def test_the_service_of_a_bare_pod_is_requested() -> None:
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "cache", "namespace": "shop", "labels": {"app": "cache"}},
    }
    routes = guess_routes(app(workload("web"), pod, service("cache", {"port": 6379})))
    assert [route.url for route in routes] == ["tcp://cache:6379"]
