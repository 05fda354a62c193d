"""Helpers that ``test_server`` shares with other test files."""

from __future__ import annotations

import json
from typing import Any, Self

import aiohttp

from controlplane.api.client_requests import ClientRequests
from controlplane.base.clock import SystemClock
from controlplane.pb.etcd.rpc_pb2 import CompactionRequest
from controlplane.rest.routing import KubernetesApi
from controlplane.transport.ports.http import ObservabilityServer
from tests.unit.api.support import Cluster

TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"
AGGREGATED = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json"
MAPS = "/api/v1/namespaces/default/configmaps"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
WEB: dict[str, Any] = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "web"},
    "spec": {
        "replicas": 2,
        "selector": {"matchLabels": {"app": "web"}},
        "template": {
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "a", "image": "host"}, {"name": "b", "image": "host"}]},
        },
    },
}


class Site:
    """The API of one replica on a port."""

    def __init__(self, cluster: Cluster | None = None, *, guarded: bool = False) -> None:
        self.cluster = cluster or Cluster()
        self.cluster.api.access.certificates = guarded
        requests = ClientRequests(self.cluster.api)
        self.api = KubernetesApi(requests, self.cluster.api.served_kinds, lambda _request: {}, SystemClock())
        self._server = ObservabilityServer(
            "127.0.0.1:0", {}, routes=self.api.routes(), body_bytes_max=1 << 22, versions=self.api.versions
        )
        self.http = aiohttp.ClientSession()

    async def __aenter__(self) -> Self:
        await self._server.start()
        await self.cluster.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.http.close()
        await self._server.stop()

    @property
    def port(self) -> int:
        return self._server.port

    def url(self, path: str) -> str:
        return f"http://127.0.0.1:{self.port}{path}"

    async def compact(self) -> None:
        """Compact all revisions except the last."""
        await self.cluster.kv.compact(CompactionRequest(revision=self.cluster.kv.revision))

    async def ask(self, method: str, path: str, body: Any = None, kind: str = "application/json", accept: str = "*/*"):
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"Accept": accept, "Content-Type": kind}
        async with self.http.request(method, self.url(path), data=data, headers=headers) as answer:
            return answer.status, json.loads(await answer.text())


def config_map(name: str, **data: str) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}
