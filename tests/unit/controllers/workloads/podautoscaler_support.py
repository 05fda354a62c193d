"""Helpers that ``test_podautoscaler`` shares with other test files."""

from __future__ import annotations

import json
from typing import Any

from controlplane.api import tables
from controlplane.api.registry import built_in
from controlplane.base.errors import Code
from controlplane.client.interface import NotFoundError
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.controllers.workloads.podautoscaler import PodAutoscaler
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica

MANIFEST: dict[str, Any] = {
    "apiVersion": "autoscaling/v2",
    "kind": "HorizontalPodAutoscaler",
    "metadata": {"name": "web", "namespace": "default"},
    "spec": {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 9},
}


class Scaled(Replica):
    """A replica with an autoscaler. Every pod uses ``millicores`` and requests 100."""

    def __init__(self, cluster: Cluster, settings: AutoscalerSettings | None = None) -> None:
        super().__init__(cluster, [lambda env: PodAutoscaler(env, self.usage, self.read_extension, settings)])
        #: The documents of extension servers, by path.
        self.documents: dict[str, Any] = {}
        self.millicores = 80
        self.questions = 0

    async def usage(self, request: api_pb2.UsageRequest) -> api_pb2.UsageResponse:
        self.questions += 1
        node = api_pb2.NodeUsage(node="node-0", at_ms=self.clock.wall_ms(), window_ms=request.window_ms)
        for pod in (await self.client.list(Pod)).items:
            meta = pod.metadata
            node.containers.add(
                namespace=meta.namespace, pod=meta.name, container="web", cpu_nanocores=self.millicores * 10**6
            )
        return api_pb2.UsageResponse(nodes=[node])

    async def read_extension(self, path: str) -> bytes:
        if path not in self.documents:
            raise NotFoundError(Code.NOT_FOUND, path)
        return json.dumps(self.documents[path]).encode()

    async def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds)):
            await self.live(0.1)
            self.clock.advance(0.9)

    async def replicas(self) -> int:
        return (await self.client.get(Deployment, "web", namespace="default")).spec.replicas

    async def status(self) -> dict[str, Any]:
        row: Any = info_of(HorizontalPodAutoscaler).as_type
        found = await self.client.get(row, "web", namespace="default")
        return dict(json.loads(found.status.text))

    async def row(self) -> list[Any]:
        """The row that ``kubectl get hpa`` prints, without the age."""
        row: Any = info_of(HorizontalPodAutoscaler).as_type
        found = await self.client.get(row, "web", namespace="default")
        kind = built_in("autoscaling/v2", "HorizontalPodAutoscaler")
        assert kind is not None
        return tables.row(kind, kind.from_wire(found))[1:-1]
