"""Lists the replicas and the agents for Prometheus' HTTP service discovery (``http_sd_configs``).

A replica answers from its own state, so discovery needs no majority. A dead replica or node stays listed until it is
removed from the cluster. Like ``/metrics``, the lists contain no secrets and need no certificate.

Prometheus keeps the last list of a source that has died. If it asks several replicas, it names the others in the
parameter ``others``. While one of those is connected, a replica leaves its own machine to their lists. So that machine
disappears from Prometheus when it is removed, although its replica never answers again.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from aiohttp import web

from controlplane.api.replica_group import ReplicaGroup
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiClient, ApiError
from controlplane.kube.objects import AGENT_HTTP_PORT
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.transport.ports.exposition import SharedRendering

__all__ = ["ScrapeTargets", "node_targets"]

_JSON: Final = {"Content-Type": "application/json"}


def node_targets(nodes: Iterable[Node]) -> Iterator[dict[str, Any]]:
    """Yield a target group for each node with an agent. Kubelets have no port that works without credentials."""
    for node in nodes:
        port = node.metadata.annotations.get(AGENT_HTTP_PORT, "")
        host = next((one.address for one in node.status.addresses if one.type == "InternalIP"), "")
        if host and port.isdecimal():
            yield {
                "targets": [f"[{host}]:{port}" if ":" in host else f"{host}:{port}"],
                "labels": {
                    "node": node.metadata.name,
                    "__meta_quarterdeck_version": node.status.nodeInfo.kubeletVersion,
                },
            }


class ScrapeTargets:
    """Serves ``/prometheus/replicas`` and ``/prometheus/nodes``.

    Args:
        unreached: returns the ids of the members to which this replica has no connection.
        expected: the HTTP addresses of replicas that are listed even if they are not members, by name. With an external
            etcd, a replica is a member only while it runs.
    """

    def __init__(
        self,
        group: ReplicaGroup,
        client: ApiClient,
        nodes: Informer[Node],
        *,
        unreached: Callable[[], Collection[int]],
        expected: Mapping[str, str],
    ) -> None:
        self._group = group
        self._client = client
        self._nodes = nodes
        self._unreached = unreached
        self._expected = expected
        self._renderings = {name: SharedRendering(partial(self._render, name)) for name in ("", group.status().name)}

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/prometheus/replicas", self._of_replicas), web.get("/prometheus/nodes", self._of_nodes)]

    async def stop(self) -> None:
        """Cancel the answers that are being prepared."""
        for rendering in self._renderings.values():
            await rendering.stop()

    def _omitted(self, request: web.Request) -> str:
        """Return this replica's name if another source lists its machine, otherwise an empty string."""
        status, unreached = self._group.status(), self._unreached()
        connected = {one.name for one in status.members if one.name and one.id not in unreached} - {status.name}
        return "" if connected.isdisjoint(request.query.get("others", "").split(",")) else status.name

    async def _of_replicas(self, request: web.Request) -> web.Response:
        addresses = {**self._expected, **{one.name: one.metrics_endpoint for one in self._group.status().members}}
        addresses.pop(self._omitted(request), None)
        groups = [{"targets": [at], "labels": {"replica": name}} for name, at in addresses.items() if name and at]
        return web.Response(body=json.dumps(groups).encode(), headers=_JSON)

    async def _of_nodes(self, request: web.Request) -> web.Response:
        try:
            return web.Response(body=await self._renderings[self._omitted(request)].next(), headers=_JSON)
        except ApiError as error:  # Prometheus keeps its targets after an error, and would drop them for an empty list
            return web.Response(status=503, text=f"cannot list the nodes: {error.message}\n")

    async def _render(self, omitted: str) -> bytes:
        nodes: Sequence[Node]
        if self._nodes.synced.is_set():
            nodes = self._nodes.list()
        else:  # the first list of an informer needs a majority
            nodes = (await self._client.list(Node, serializable=True)).items
        return json.dumps([*node_targets(node for node in nodes if node.metadata.name != omitted)]).encode()
