"""Provides the variables by which a container finds the Services of its namespace, such as ``WEB_SERVICE_HOST`` and
``WEB_PORT_80_TCP_ADDR``.

A container gets the variables of the Services that exist when it starts, unless ``enableServiceLinks`` is false.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from controlplane.base.clock import Clock
from controlplane.client.interface import ApiClient
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from node.kubelet.variable_cache import VariableCache

__all__ = ["ServiceLinks", "links_to"]

_FRESH_S: Final = 1.0


class ServiceLinks:
    """Reads the variables of each namespace, and caches them."""

    def __init__(self, client: ApiClient, clock: Clock, has_session: Callable[[], bool] = lambda: False) -> None:
        self._client = client
        self._cache = VariableCache(self._read, clock, has_session, fresh_s=_FRESH_S)

    async def get(self, pod: Pod) -> Mapping[str, str]:
        """Return the variables for the Services in the pod's namespace. Raises NotNowError."""
        if pod.spec.HasField("enableServiceLinks") and not pod.spec.enableServiceLinks:
            return {}
        return await self._cache.get(pod.metadata.namespace)

    async def _read(self, namespace: str) -> Mapping[str, str]:
        return links_to((await self._client.list(Service, namespace=namespace, serializable=True)).items)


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
