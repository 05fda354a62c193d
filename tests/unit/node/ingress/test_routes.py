"""Hosts and paths match as Kubernetes specifies for Ingresses."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.kube.ingresses import as_ingress
from controlplane.pb.k8s.networking_v1_pb2 import Ingress
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from node.ingress.routes import IngressRoutes
from tests.unit.node.ingress.support import backend, rule


def ingress(created_s: int = 1, **spec: Any) -> Ingress:
    made = Unstructured(metadata={"name": "i", "creationTimestamp": {"seconds": created_s}})
    made.fields.text = json.dumps({"spec": spec}).encode()
    return as_ingress(made)


def service_for(routes: IngressRoutes, host: str, path: str) -> str | None:
    route = routes.find(host, path)
    return route and route.backend.service.name


@pytest.mark.parametrize(
    ("path_type", "path", "matching", "other"),
    [
        ("Prefix", "/", ["/", "/a/b"], []),
        ("Prefix", "/a", ["/a", "/a/", "/a/b", "/%61", "//a"], ["/", "/ab", "/A", "/a%2Fb"]),
        ("Prefix", "/a/b/", ["/a/b", "/a/b/", "/a/b/c"], ["/a", "/a/bc"]),
        ("ImplementationSpecific", "", ["/", "/a"], []),
        ("Exact", "/a", ["/a"], ["/a/", "/a/b", "/"]),
        ("Exact", "/a/", ["/a/"], ["/a"]),
    ],
)
def test_path_types(path_type: str, path: str, matching: list[str], other: list[str]) -> None:
    routes = IngressRoutes([ingress(rules=[rule("", path, "web", path_type)])])
    assert [one for one in (*matching, *other) if routes.find("any", one)] == matching


def test_the_most_specific_rule_wins() -> None:
    rules = [
        rule("", "/x", "any-host"),
        rule("*.example", "/x", "wildcard"),
        rule("a.example", "/x/y", "short"),
        rule("a.example", "/x/y/z", "long"),
        rule("a.example", "/x/y/z", "exact", "Exact"),
    ]
    routes = IngressRoutes([ingress(rules=rules)])
    paths = ("/x/y/z", "/x/y/z/", "/x/y", "/x", "/")
    assert [service_for(routes, "A.example.:80", p) for p in paths] == ["exact", "long", "short", "wildcard", None]
    hosts = ("b.example", "b.c.example", "example", "")
    assert [service_for(routes, host, "/x") for host in hosts] == ["wildcard", "any-host", "any-host", "any-host"]


def test_a_newer_ingress_takes_no_rule_and_no_certificate_over() -> None:
    new, old = (
        ingress(created_s, rules=[rule("a.example", "/", name)], tls=[{"secretName": name}])
        for created_s, name in ((2, "new"), (1, "old"))
    )
    routes = IngressRoutes([new, old])
    assert service_for(routes, "a.example", "/") == "old"
    assert [secret.name for secret in routes.secrets()] == ["old"]


def test_default_backends() -> None:
    shop = ingress(1, rules=[rule("a.example", "/x", "web")], defaultBackend=backend("of-shop"))
    assert service_for(IngressRoutes([shop]), "other", "/") == "of-shop"
    routes = IngressRoutes([shop, ingress(2, defaultBackend=backend("catch-all"))])
    assert [service_for(routes, host, "/") for host in ("a.example", "other")] == ["of-shop", "catch-all"]
