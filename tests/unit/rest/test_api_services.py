"""APIServices, the objects that register aggregated API servers."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.rest.api_services_support import SPEC, tides
from tests.unit.rest.server_support import TABLE, Site

GROUP = "/apis/apiregistration.k8s.io/v1"
SERVICES = f"{GROUP}/apiservices"
LOCAL = {key: value for key, value in SPEC.items() if key not in ("service", "insecureSkipTLSVerify")}


async def test_a_client_finds_lists_and_watches_api_services(site: Site) -> None:
    """Otherwise the cainjector of cert-manager exits at its start."""
    _, found = await site.ask("GET", GROUP)
    assert [row["name"] for row in found["resources"]] == ["apiservices", "apiservices/status"]
    status, listed = await site.ask("GET", SERVICES)
    assert (status, listed["kind"], listed["items"]) == (200, "APIServiceList", [])
    _, schema = await site.ask("GET", f"/openapi/v3{GROUP}")
    assert "io.k8s.kube-aggregator.pkg.apis.apiregistration.v1.APIService" in schema["components"]["schemas"]


async def test_the_default_port_is_443(site: Site) -> None:
    async with site.http.post(site.url(SERVICES), json=tides()) as answer:
        assert answer.status == 201
        assert "Warning" not in answer.headers
        assert (await answer.json())["spec"]["service"]["port"] == 443


async def test_the_status_is_a_subresource_and_the_table_shows_it(site: Site) -> None:
    await site.ask("POST", SERVICES, {**tides(), "status": {"conditions": [{"type": "Available", "status": "True"}]}})
    _, table = await site.ask("GET", SERVICES, accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]] == ["Name", "Service", "Available", "Age"]
    assert table["rows"][0]["cells"][:3] == ["v1.tides.example.com", "default/tides", "Unknown"]
    missing = {"type": "Available", "status": "False", "reason": "MissingEndpoints"}
    patch = {"status": {"conditions": [missing]}}
    path = f"{SERVICES}/v1.tides.example.com/status"
    assert (await site.ask("PATCH", path, patch, "application/merge-patch+json"))[0] == 200
    _, table = await site.ask("GET", SERVICES, accept=TABLE)
    assert table["rows"][0]["cells"][2] == "False (MissingEndpoints)"


async def test_an_api_service_without_a_service_is_available(site: Site) -> None:
    body = {"metadata": {"name": "v1.apps"}, "spec": {**LOCAL, "group": "apps"}}
    assert (await site.ask("POST", SERVICES, body))[0] == 201
    _, table = await site.ask("GET", SERVICES, accept=TABLE)
    assert table["rows"][0]["cells"][:3] == ["v1.apps", "Local", "True"]


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (tides("v2.tides.example.com"), "metadata.name"),
        (tides("v1.A_b", group="A_b"), "spec.group"),
        (tides(groupPriorityMinimum=20_001), "spec.groupPriorityMinimum"),
        (tides(versionPriority=0), "spec.versionPriority"),
        (tides(caBundle="eA=="), "spec.insecureSkipTLSVerify"),
        (tides(service={"name": "tides"}), "spec.service.namespace"),
        (tides(service={"name": "tides", "namespace": "default", "port": 70_000}), "spec.service.port"),
        (tides(service=None), "spec.insecureSkipTLSVerify"),
    ],
)
async def test_a_wrong_api_service_is_refused_with_its_field(site: Site, body: dict[str, Any], field: str) -> None:
    status, answer = await site.ask("POST", SERVICES, body)
    assert (status, [cause["field"] for cause in answer["details"]["causes"]]) == (422, [field])
