"""Tells a long-lived client about the replicas that have joined the cluster since its start."""

from __future__ import annotations

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client.endpoints import EndpointPool
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube.api_service import NAME, NAMESPACE
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["follow_replicas"]


async def follow_replicas(client: ObjectSource, pool: EndpointPool, *, clock: Clock, rand: Rand) -> None:
    """Add the endpoints of the Service ``kubernetes`` to a pool, until cancelled."""

    def add(_old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        if new is not None and new.addressType == "IPv4":
            pool.add(f"{ip}:{port.port}" for port in new.ports for one in new.endpoints for ip in one.addresses[:1])

    selector = f"kubernetes.io/service-name={NAME}"
    slices = Informer(client, EndpointSlice, namespace=NAMESPACE, label_selector=selector, clock=clock, rand=rand)
    slices.on_change(add)
    await slices.run()
