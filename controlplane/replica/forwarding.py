"""Connects the parts of a replica that forward HTTP requests: the proxy subresources, the aggregator and the calls to
kubelets."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping

from controlplane.api.access.front_proxy import FrontProxy
from controlplane.api.destinations import Destinations
from controlplane.api.extension_servers import extension_server_of
from controlplane.api.server import ApiServer
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client.caches import Caches
from controlplane.controllers.access.certificate_approver import CertificateApprover
from controlplane.controllers.cluster.aggregation import (
    API_SERVICE,
    ApiServiceAvailability,
    ExtensionAuthentication,
    LocalApiServices,
)
from controlplane.controllers.cluster.extension_content import ExtensionContent
from controlplane.controllers.manager import ControllerFactory
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.rest import discovery, usage
from controlplane.rest.aggregator import Aggregator
from controlplane.rest.kubelets import Kubelets
from controlplane.rest.proxy import Proxy
from controlplane.store.kv import KVStore
from controlplane.transport.tls import Reloader

__all__ = ["Forwarding"]


class Forwarding:
    """The proxy and the aggregator of one replica. The aggregator follows the APIServices in ``caches``.

    ``tls`` is the certificate that the replica presents to kubelets.
    """

    def __init__(
        self, api: ApiServer, kv: KVStore, caches: Caches, clock: Clock, rand: Rand, tls: Reloader | None = None
    ) -> None:
        self._kinds = api.served_kinds
        self._access = api.access
        self._front_proxy = FrontProxy(kv, clock)
        api.running.kubelets = self._kubelets = Kubelets(Destinations(api, rand), tls)
        self.proxy = Proxy(api, rand, self._kubelets.client_context)
        self.aggregator = Aggregator(api, self._front_proxy, clock, rand)
        self._api_services = caches.of(API_SERVICE)
        self._api_services.on_change(self._changed)
        self._update: asyncio.Handle | None = None

    def controllers(
        self, refresh_kinds: Callable[[], Awaitable[None]], authorities: Callable[[], bytes]
    ) -> list[ControllerFactory]:
        """The controllers that the leader runs for the aggregator and for kubelets.

        Args:
            refresh_kinds: updates the kinds that the replica serves.
            authorities: see ExtensionAuthentication.
        """

        async def served() -> Collection[str]:
            await refresh_kinds()
            # Helm refuses to install metrics-server if its APIService exists already.
            return [one for one in discovery.group_versions(self._kinds) if one != usage.API_VERSION]

        async def front_proxy() -> Mapping[str, str]:
            return (await self._front_proxy.certificate()).settings()

        return [
            lambda env: ApiServiceAvailability(env, self.aggregator.read),
            lambda env: ExtensionContent(env, self.aggregator.read, self.aggregator.delete),
            lambda env: LocalApiServices(env, served),
            lambda env: ExtensionAuthentication(env, front_proxy, authorities),
            lambda env: CertificateApprover(env, self._access.why),
        ]

    async def close(self) -> None:
        """Close all connections. Call this after the caches have stopped."""
        if self._update is not None:
            self._update.cancel()
        await self.proxy.close()
        await self._kubelets.close()
        await self.aggregator.close()

    def _changed(self, _old: Unstructured | None, _new: Unstructured | None) -> None:
        """Schedule an update. The first list causes many changes at once, which are handled together."""
        if self._update is None:
            self._update = asyncio.get_running_loop().call_soon(self._follow_changes)

    def _follow_changes(self) -> None:
        self._update = None
        self.aggregator.set_servers(filter(None, map(extension_server_of, self._api_services.list())))
