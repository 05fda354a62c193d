"""Helpers that ``test_access`` shares with other test files."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import user
from controlplane.rest.routing import KubernetesApi
from controlplane.transport.ports.http import ObservabilityServer
from tests.unit.api.access.access_support import Gate

MAY_I = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
MAY_THEY = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
WHO = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
PODS = "/api/v1/namespaces/default/pods"


class Site:
    """The HTTP port of one replica. A header names the caller, in place of a TLS client certificate."""

    def __init__(self, gate: Gate) -> None:
        self.gate = gate
        api = gate.cluster.api
        self.anonymous = False
        self.api = KubernetesApi(gate.service, api.served_kinds, self._certificate, SystemClock(), access=api.access)
        self.server = ObservabilityServer("127.0.0.1:0", {}, routes=self.api.routes())
        self.http = aiohttp.ClientSession()

    def _certificate(self, request: Any) -> dict[str, list[bytes]]:
        if self.anonymous:
            return {}
        name, *groups = request.headers["Test-User"].split(",")
        return {"x509_pem_cert": [self.gate.certificate(user(name, groups))]}

    async def ask(self, who: str, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        sent = {"Test-User": who, "Content-Type": "application/json"}
        sent |= {name.replace("_", "-"): value for name, value in headers.items()}
        data = None if body is None else json.dumps(body).encode()
        url = f"http://127.0.0.1:{self.server.port}{path}"
        async with self.http.request(method, url, data=data, headers=sent) as answer:
            return answer.status, json.loads(await answer.text())

    async def may(self, who: str, verb: str, resource: str, **more: str) -> bool:
        attributes = {"verb": verb, "resource": resource, "namespace": "default", **more}
        status, review = await self.ask(who, "POST", MAY_I, {"spec": {"resourceAttributes": attributes}})
        assert status == 201
        return bool(review["status"]["allowed"])


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    site = Site(Gate(tmp_path))
    await site.gate.cluster.start()
    await site.server.start()
    yield site
    await site.http.close()
    await site.server.stop()
