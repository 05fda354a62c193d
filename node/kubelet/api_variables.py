"""Provides KUBERNETES_SERVICE_HOST, KUBERNETES_SERVICE_PORT and similar variables, by which clients in pods find the
API."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from controlplane.base.clock import Clock
from controlplane.client.interface import ApiClient
from controlplane.kube.api_service import NAME, NAMESPACE, api_address
from controlplane.pb.k8s.core_v1_pb2 import Service
from node.kubelet.service_links import links_to
from node.kubelet.variable_cache import VariableCache

__all__ = ["ApiVariables"]

_FRESH_S: Final = 10.0


class ApiVariables:
    """Reads the variables from the Service ``kubernetes``, and caches them."""

    def __init__(self, client: ApiClient, clock: Clock, has_session: Callable[[], bool] = lambda: False) -> None:
        self._client = client
        self._cache = VariableCache(self._read, clock, has_session, fresh_s=_FRESH_S)

    async def get(self) -> Mapping[str, str]:
        """Return the variables, or none while the API has no address. Raises NotNowError."""
        return await self._cache.get(NAME)

    async def _read(self, name: str) -> Mapping[str, str]:
        service = await self._client.get(Service, name, namespace=NAMESPACE, serializable=True)
        return links_to([service]) if api_address(service) is not None else {}
