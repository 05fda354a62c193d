"""A replica with the controller that gives addresses to LoadBalancer Services and Ingresses."""

from __future__ import annotations

from typing import Any

from controlplane.controllers.network.load_balancer import NodeLoadBalancer
from controlplane.kube.ingresses import INGRESSES, PROXY_ANNOTATION, addresses_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Service
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica

BOTH = ["10.0.0.1", "10.0.0.2"]


class Balanced(Replica):
    """A replica with the controller and two nodes."""

    def __init__(self, cluster: Cluster, *, for_services: bool) -> None:
        super().__init__(cluster, [lambda env: NodeLoadBalancer(env, for_services=for_services)])

    async def add_node(self, name: str, ip: str, proxy: str = "true") -> None:
        node = await self.client.create(Node(metadata=ObjectMeta(name=name, annotations={PROXY_ANNOTATION: proxy})))
        node.status.addresses.add(type="InternalIP", address=ip)
        node.status.conditions.add(type="Ready", status="True")
        await self.client.update_status(node)

    async def add_service(self, name: str, *ports: int, protocol: str = "TCP", **spec: Any) -> None:
        made = Service(metadata=ObjectMeta(name=name, namespace="default"), spec={"type": "LoadBalancer", **spec})
        for port in ports:
            made.spec.ports.add(name=f"p{port}", port=port, protocol=protocol)
        await self.client.create(made)
        await self.live(0.5)

    async def add_ingress(self, name: str, **spec: Any) -> None:
        backend = {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
        manifest = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}}
        await self.client.apply({**manifest, "spec": {**backend, **spec}})
        await self.live(0.5)

    async def change(self, kind: Any, name: str, patch: object, subresource: str = "") -> None:
        namespace = "" if kind is Node else "default"
        await self.client.patch(kind, name, patch, namespace=namespace, subresource=subresource)
        await self.live(0.5)

    async def remove(self, kind: Any, name: str) -> None:
        await self.client.delete(kind, name, namespace="default", grace_period_s=0)
        await self.live(0.5)

    async def of_service(self, name: str) -> list[str]:
        found = await self.client.get(Service, name, namespace="default")
        return [one.ip for one in found.status.loadBalancer.ingress]

    async def of_ingress(self, name: str) -> list[str]:
        return addresses_of(await self.client.get(INGRESSES, name, namespace="default"))

    def said(self, reason: str) -> list[str]:
        return [message for _, its_reason, message in self.events.said if its_reason == reason]
