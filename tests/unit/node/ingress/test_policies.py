"""Annotations of Ingresses and their classes: refusals, redirects and trusted proxies."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.client.interface import ApiError
from controlplane.diagnosis.ingresses import read_ingress_findings
from controlplane.kube.ingress_annotations import REDIRECT, TRUSTED_PROXIES
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES
from controlplane.pb.k8s.core_v1_pb2 import Service
from tests.unit.node.ingress.served import Site
from tests.unit.node.ingress.support import IP, rule

PASSWORD = {"nginx.ingress.kubernetes.io/auth-type": "basic"}


async def annotate(site: Site, name: str, annotations: dict[str, Any]) -> None:
    """Annotate the class ``quarterdeck``, or an Ingress."""
    kind, namespace = (INGRESS_CLASSES, "") if name == "quarterdeck" else (INGRESSES, "default")
    await site.client.patch(kind, name, {"metadata": {"annotations": annotations}}, namespace=namespace)
    await site.pass_time(*[0.1] * 4)


async def location(site: Site, path: str = "/a%2F?b", **more: Any) -> str | None:
    async with site.ask(path, **more) as answer:
        assert answer.status in (200, 308)
        return answer.headers.get("Location")


async def test_an_ingress_that_restricts_access_is_refused_and_reported(site: Site) -> None:
    await site.publish("admin", rules=[rule("shop.example", "/admin", "web")])
    await annotate(site, "admin", PASSWORD)
    assert [await site.status(path) for path in ("/", "/admin", "//%61dmin/users")] == [200, 403, 403]
    (found,) = await read_ingress_findings(site.client)
    assert str(found).startswith("Ingress default/admin: all requests get 403")

    await annotate(site, "quarterdeck", {"quarterdeck.dev/restricted-ingresses": "serve"})  # a setting of 0.9.0
    assert await site.status("/admin") == 403
    assert site.events.reasons() == ["AccessNotEnforced"]
    assert all("auth-type" in message for *_, message in site.events.said)

    await annotate(site, "admin", dict.fromkeys(PASSWORD))
    assert await read_ingress_findings(site.client) == []


async def test_a_service_that_restricts_access_through_ingresses_gets_no_requests(site: Site) -> None:
    for key, status in (("service.beta.kubernetes.io/azure-allowed-ip-ranges", 200), ("haproxy.org/allow-list", 503)):
        await site.client.patch(Service, "web", {"metadata": {"annotations": {key: "10.0.0.1"}}}, namespace="default")
        await site.pass_time(*[0.1] * 4)
        assert await site.status("/") == status
    assert "haproxy.org/allow-list" in site.events.said[-1][-1]


async def test_a_class_redirects_the_hosts_that_have_a_certificate(site: Site) -> None:
    site.put_secret("shop", "shop.example")
    rules = [rule("shop.example", "/", "web"), rule("plain", "/", "web")]
    await site.publish("shop", rules=rules, tls=[{"hosts": ["shop.example"], "secretName": "shop"}])
    assert await location(site, "/") is None
    await annotate(site, "quarterdeck", {REDIRECT: "true"})
    assert await location(site, method="POST") == "https://shop.example/a%2F?b"
    http, https = site.server.listening["http"], site.server.listening["https"]
    assert await location(site, "/", host=f"shop.example:{http}") == f"https://shop.example:{https}/"
    assert await location(site, host="plain") is None
    assert await location(site, "/.well-known/acme-challenge/token") is None
    async with site.http.get(
        f"https://{IP}:{https}/", headers={"Host": "shop.example", "Connection": "close"}, ssl=False
    ) as answer:
        assert answer.status == 200
    await annotate(site, "shop", {REDIRECT: "false"})
    assert await location(site) is None


async def test_only_a_trusted_proxy_may_say_that_its_client_used_https(site: Site) -> None:
    await annotate(site, "shop", {REDIRECT: "true"})
    said = {"X-Forwarded-Proto": "https", "X-Forwarded-For": "forged, 192.0.2.7, 10.0.0.1", "X_Real_Ip": "forged"}
    await annotate(site, "quarterdeck", {TRUSTED_PROXIES: "10.0.0.0/8"})
    assert await location(site, headers=said)
    await annotate(site, "quarterdeck", {TRUSTED_PROXIES: f"10.0.0.0/8, {IP}"})
    async with site.ask(headers=said) as answer:
        seen = json.loads(await answer.read())["headers"]
    assert {name.title(): value for name, value in seen.items() if name.startswith("X")} == {
        "X-Forwarded-For": f"forged, 192.0.2.7, 10.0.0.1, {IP}", "X-Real-Ip": "192.0.2.7",
        "X-Forwarded-Proto": "https", "X-Forwarded-Port": "443", "X-Forwarded-Host": "shop.example",
    }  # fmt: skip


@pytest.mark.parametrize("setting", [{TRUSTED_PROXIES: "10.0.0.1/8"}, {REDIRECT: "yes"}])
async def test_a_mistyped_setting_is_refused(site: Site, setting: dict[str, str]) -> None:
    with pytest.raises(ApiError, match=next(iter(setting))):
        await annotate(site, "quarterdeck", setting)
