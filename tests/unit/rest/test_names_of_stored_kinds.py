"""Validation of object names for kinds that have no validation rules of their own here."""

from __future__ import annotations

import pytest

from tests.unit.rest.server_support import Site

RBAC = "/apis/rbac.authorization.k8s.io/v1"


@pytest.mark.parametrize(("path", "name", "status"), [
    ("/api/v1/namespaces/default/secrets", "a.b-c", 201),
    ("/api/v1/namespaces/default/secrets", "A b", 422),
    ("/api/v1/namespaces/default/serviceaccounts", "x:y", 422),
    (f"{RBAC}/clusterroles", "system:Mine", 201),
    ("/apis/networking.k8s.io/v1/ipaddresses", "2001:db8::1", 201),
])  # fmt: skip
async def test_a_name_is_what_kubernetes_takes(path: str, name: str, status: int) -> None:
    body = {"metadata": {"name": name}}
    if path.endswith("ipaddresses"):
        body["spec"] = {"parentRef": {"resource": "services", "name": "x"}}
    async with Site() as site:
        got, answer = await site.ask("POST", path, body)
        assert got == status, answer
