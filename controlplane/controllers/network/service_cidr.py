"""Publish the address range of Services as the ServiceCIDR ``kubernetes``, as a kube-apiserver does."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from controlplane.controllers.base import Controller, Environment
from controlplane.kube.api_service import NAME
from controlplane.kube.encoding.messages import as_unstructured, read_message
from controlplane.kube.errors import AlreadyExistsError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.networking_v1_pb2 import ServiceCIDR

__all__ = ["DefaultServiceCidr"]

_API_VERSION: Final = "networking.k8s.io/v1"


class DefaultServiceCidr(Controller):
    """Creates the object whenever it is missing. An object with another range stays, and gets a warning."""

    name = "default-service-cidr"

    def __init__(self, env: Environment, service_cidr: str) -> None:
        super().__init__(env)
        self._range = str(ipaddress.IPv4Network(service_cidr))
        self._cidrs = env.caches.of(info_of(ServiceCIDR).as_type)
        self._cidrs.on_change(lambda _old, _new: self.enqueue(NAME))

    def keys(self) -> Iterable[str]:
        return (NAME,)

    async def reconcile(self, key: str) -> float | None:
        stored = self._cidrs.get(NAME, "")
        cidr = ServiceCIDR() if stored is None else read_message(stored, ServiceCIDR)[0]
        if stored is None:
            cidr.metadata.name = NAME
            cidr.spec.cidrs.append(self._range)
            with suppress(AlreadyExistsError):  # the cache has not seen it yet
                await self.env.client.create(as_unstructured(cidr, _API_VERSION))
        elif self._range not in cidr.spec.cidrs:
            why = f"Services get their addresses from {self._range}. Delete this object to have it corrected"
            self.env.events.event(stored, "Warning", "KubernetesDefaultServiceCIDRInconsistent", why)
        elif not any(one.type == "Ready" for one in cidr.status.conditions):
            ready = cidr.status.conditions.add(type="Ready", status="True", message="Services use this range")
            ready.lastTransitionTime.seconds = self.env.clock.wall_ms() // 1000
            await self.env.client.update_status(as_unstructured(cidr, _API_VERSION))
        return None
