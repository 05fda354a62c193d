"""Ingresses, and an API that has them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.kube.ingresses import INGRESSES
from tests.unit.api.support import Cluster

IP = "127.0.0.1"


def backend(service: str, port: int | str = 80) -> dict[str, Any]:
    return {"service": {"name": service, "port": {"name" if isinstance(port, str) else "number": port}}}


def rule(host: str, path: str, service: str, path_type: str = "Prefix", port: int | str = 80) -> dict[str, Any]:
    paths = [{"path": path, "pathType": path_type, "backend": backend(service, port)}]
    return {"http": {"paths": paths}, **({"host": host} if host else {})}


class Api:
    """The real API in this process, with a clock that only :meth:`until` advances."""

    def __init__(self, cluster: Cluster) -> None:
        self.clock = cluster.clock
        self.rand = SeededRand(1)
        self.client = InProcessClient(cluster.api, clock=self.clock, rand=self.rand)

    async def put_ingress(self, name: str, ip: str = IP, **spec: Any) -> None:
        """Apply an Ingress, and give it an address as the manager does."""
        manifest = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}, "spec": spec}
        await self.client.apply(manifest)
        status = {"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}}
        await self.client.patch(INGRESSES, name, status, namespace="default", subresource="status")

    async def until(self, condition: Callable[[], object], step_s: float = 0.1) -> None:
        """Advance the clock until the condition holds."""
        async with asyncio.timeout(100):
            while not condition():
                await self.pass_time(step_s)

    async def pass_time(self, *steps_s: float) -> None:
        for step_s in steps_s:
            self.clock.advance(step_s)
            for _ in range(100):
                await asyncio.sleep(0)
