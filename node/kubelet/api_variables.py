"""Provides KUBERNETES_SERVICE_HOST, KUBERNETES_SERVICE_PORT and similar variables, by which clients in pods find the
API."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from controlplane.base.clock import Clock
from controlplane.client.interface import ApiClient, ApiError, NotFoundError
from controlplane.kube.api_service import NAME, NAMESPACE, api_address
from controlplane.pb.k8s.core_v1_pb2 import Service
from node.kubelet.service_links import links_to

__all__ = ["ApiVariables"]

#: The time for which an answer is cached, because many containers may start at the same time.
_KNOWN_S: Final = 10.0
#: The time limit of a request. Without a control plane, a container starts with the last known variables after this
#: time.
_ASK_S: Final = 1.0


class ApiVariables:
    """Reads the variables from the Service ``kubernetes``, and caches them."""

    def __init__(self, client: ApiClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._known: Mapping[str, str] = {}
        self._ask_at_s = float("-inf")

    async def get(self) -> Mapping[str, str]:
        """Return the variables. The result is empty while no address is known."""
        if self._clock.monotonic() >= self._ask_at_s:
            try:
                async with asyncio.timeout(_ASK_S):
                    service = await self._client.get(Service, NAME, namespace=NAMESPACE, serializable=True)
            except NotFoundError:  # the leader soon creates the Service
                return {}
            except (ApiError, TimeoutError):
                pass
            else:
                self._known = _variables(service)
            self._ask_at_s = self._clock.monotonic() + _KNOWN_S
        return self._known


def _variables(service: Service) -> Mapping[str, str]:
    return links_to([service]) if api_address(service) is not None else {}
