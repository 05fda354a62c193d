"""Provides the variables by which a container finds the Services of its namespace, such as ``WEB_SERVICE_HOST`` and
``WEB_PORT_80_TCP_ADDR``.

A container gets the variables of the Services that exist when it starts, unless ``enableServiceLinks`` is false.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from controlplane.base.clock import Clock
from controlplane.client.interface import ApiClient, ApiError
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service

__all__ = ["ServiceLinks", "links_to"]

#: The time for which an answer is cached, because many containers may start at the same time.
_KNOWN_S: Final = 1.0
#: The time limit of a request. Without a control plane, a container starts with the last known variables after this
#: time.
_ASK_S: Final = 1.0
#: The maximum number of cached namespaces.
_NAMESPACES_MAX: Final = 256


class ServiceLinks:
    """Reads the variables of each namespace, and caches them."""

    def __init__(self, client: ApiClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        #: The variables by namespace, with the time until which they are valid.
        self._known: dict[str, tuple[Mapping[str, str], float]] = {}

    async def get(self, pod: Pod) -> Mapping[str, str]:
        """Return the variables for the Services in the pod's namespace."""
        if pod.spec.HasField("enableServiceLinks") and not pod.spec.enableServiceLinks:
            return {}
        namespace = pod.metadata.namespace
        variables, until_s = self._known.get(namespace, ({}, float("-inf")))
        if self._clock.monotonic() < until_s:
            return variables
        try:
            async with asyncio.timeout(_ASK_S):
                found = await self._client.list(Service, namespace=namespace, serializable=True)
            variables = links_to(found.items)
        except (ApiError, TimeoutError):
            pass
        if len(self._known) >= _NAMESPACES_MAX:
            self._known.clear()
        self._known[namespace] = (variables, self._clock.monotonic() + _KNOWN_S)
        return variables


def links_to(services: Iterable[Service]) -> dict[str, str]:
    """Return Kubernetes' variables for Services, including those in the format of Docker links. A Service without an
    address has none."""
    return {name: value for service in services for name, value in _of(service)}


def _of(service: Service) -> Iterator[tuple[str, str]]:
    host, ports = service.spec.clusterIP, service.spec.ports
    if host in ("", "None") or not ports:
        return
    name = _shouted(service.metadata.name)
    yield f"{name}_SERVICE_HOST", host
    yield f"{name}_SERVICE_PORT", str(ports[0].port)
    for index, port in enumerate(ports):
        if port.name:
            yield f"{name}_SERVICE_PORT_{_shouted(port.name)}", str(port.port)
        protocol = port.protocol or "TCP"
        url, link = f"{protocol.lower()}://{host}:{port.port}", f"{name}_PORT_{port.port}_{protocol}"
        if index == 0:
            yield f"{name}_PORT", url
        yield link, url
        yield f"{link}_PROTO", protocol.lower()
        yield f"{link}_PORT", str(port.port)
        yield f"{link}_ADDR", host


def _shouted(name: str) -> str:
    return name.upper().replace("-", "_")
