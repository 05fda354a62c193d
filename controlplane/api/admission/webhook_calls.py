"""The HTTPS client for admission webhooks (``reviews``) and conversion webhooks (``stored.conversion``).

A replica imports this module only after it has joined the others, because importing aiohttp would delay the start.

A webhook behind a Service is called by the name ``NAME.NAMESPACE.svc``, which its certificate must contain. The
connection goes to a ready endpoint of the Service. The client does not follow redirects, use proxies or keep cookies.

If an endpoint does not answer a connection, the next one is tried beside it. A call without side effects is repeated on
a new connection if its connection breaks, or if the endpoint's machine turns silent.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from controlplane.api.destinations import ready_endpoints
from controlplane.api.extensions.webhook_client import WebhookEndpoint, WebhookError
from controlplane.base.host.low_ports import on_host
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.base.security.https import bundle_context, connection_problem
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import ApiError, NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.ports.peer_watch import SENDS_MAX, PeerLostError, PeerWatch

__all__ = ["ANSWER_BYTES_MAX", "WebhookCalls"]

#: Maximum size of an answer. A patch can replace the largest possible object, encoded in base64.
ANSWER_BYTES_MAX: Final = 3 * MIB
#: Maximum number of connections to all webhooks, and to one webhook. Reused connections and those for one call are
#: counted separately. Further calls wait, and the wait counts towards their timeout.
_CONNECTIONS_MAX: Final = 256
_CONNECTIONS_TO_ONE_MAX: Final = 32
#: Maximum number of cached certificate bundles.
_BUNDLES_MAX: Final = 64
#: The time after which an unanswered connection gets a competitor at the next endpoint.
_NEXT_ENDPOINT_S: Final = 0.25
_SERVICE_SUFFIX: Final = ".svc"


class WebhookCalls:
    """A client for webhooks. Its method :meth:`call` is a ``webhook_client.Call``."""

    def __init__(self, api: ResourceCalls, rand: Rand) -> None:
        resolver = _Resolver(api, rand)
        self._pooled = _session(resolver, reuses=True)
        # An idle connection may be closed or lead to a dead machine. Calls that cannot be repeated get a new one.
        self._fresh = _session(resolver, reuses=False)
        #: ``caBundle`` -> TLS context. aiohttp reuses a connection only with the identical context object.
        self._trusted: dict[str, ssl.SSLContext] = {}

    async def close(self) -> None:
        """Close all connections."""
        await self._pooled.close()
        await self._fresh.close()

    async def call(self, webhook: WebhookEndpoint, body: bytes) -> bytes:
        """Send a message to a webhook and return its answer. Raises WebhookError."""
        trusted = self._trusted.get(webhook.ca) or await self._trust(webhook.ca)
        try:
            for attempt in range(0 if webhook.has_side_effects else SENDS_MAX - 1):
                with suppress(PeerLostError), PeerWatch(is_impatient=True) as watch:
                    return await _post(self._fresh if attempt else self._pooled, watch, webhook, body, trusted)
            with PeerWatch(is_impatient=False) as watch:
                return await _post(self._fresh, watch, webhook, body, trusted)
        except (aiohttp.ClientError, OSError) as error:
            raise WebhookError(f'Post "{webhook.address}": {connection_problem(error)}') from error

    async def _trust(self, ca: str) -> ssl.SSLContext:
        try:
            made = await asyncio.to_thread(bundle_context, ca)
        except (OSError, ValueError) as error:  # raised by ssl and base64
            raise WebhookError(f"unable to load root certificates: {error}") from error
        if len(self._trusted) >= _BUNDLES_MAX:
            self._trusted.clear()
        return self._trusted.setdefault(ca, made)


def _session(resolver: _Resolver, *, reuses: bool) -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(
        limit=_CONNECTIONS_MAX,
        limit_per_host=_CONNECTIONS_TO_ONE_MAX,
        resolver=resolver,
        use_dns_cache=False,
        force_close=not reuses,
        happy_eyeballs_delay=_NEXT_ENDPOINT_S,
    )
    return aiohttp.ClientSession(
        connector=connector,
        cookie_jar=aiohttp.DummyCookieJar(),
        timeout=aiohttp.ClientTimeout(total=None),  # the caller limits the whole call, also a slow handshake
        auto_decompress=False,
        headers={"Accept": "application/json", "Accept-Encoding": "identity", "User-Agent": "quarterdeck"},
    )


async def _post(
    http: aiohttp.ClientSession, watch: PeerWatch, webhook: WebhookEndpoint, body: bytes, trusted: ssl.SSLContext
) -> bytes:
    if http.closed:
        raise WebhookError(f'Post "{webhook.address}": this replica is shutting down')
    headers = {"Content-Type": "application/json"}
    async with http.post(
        webhook.address, data=body, headers=headers, ssl=trusted, allow_redirects=False, middlewares=(watch,)
    ) as response:
        if response.status != 200:
            raise WebhookError(f'Post "{webhook.address}": it answered {response.status} {response.reason}')
        parts, length = [], 0
        async for part in response.content.iter_any():
            parts.append(part)
            length += len(part)
            if length > ANSWER_BYTES_MAX:
                raise WebhookError(f'Post "{webhook.address}": the answer has more than {ANSWER_BYTES_MAX} bytes')
        return b"".join(parts)


class _Resolver(AbstractResolver):
    """Resolves names of Services to ready endpoints, and other names with the resolver of this machine."""

    def __init__(self, api: ResourceCalls, rand: Rand) -> None:
        self._api = api
        self._rand = rand
        self._machine = aiohttp.ThreadedResolver()

    async def resolve(self, host: str, port: int = 0, family: Any = 0) -> list[ResolveResult]:
        name, _, namespace = host.removesuffix(_SERVICE_SUFFIX).partition(".")
        if not host.endswith(_SERVICE_SUFFIX) or not namespace or "." in namespace:
            return await self._machine.resolve(host, port, family)
        try:
            found = await self._endpoints(namespace, name, port)
        except NotFoundError as error:
            raise OSError(None, f'service "{name}" not found') from error
        except ApiError as error:
            raise OSError(None, error.message) from error
        if not found:
            raise OSError(None, f'no endpoints available for service "{name}"')
        first = self._rand.randint(0, len(found) - 1)
        return [
            ResolveResult(hostname=host, host=address, port=number, family=0, proto=0, flags=0)
            for address, to in found[first:] + found[:first]
            for _, number in dict.fromkeys((on_host(address, to), (address, to)))  # the pod's agent may be root
        ]

    async def _endpoints(self, namespace: str, name: str, port: int) -> list[tuple[str, int]]:
        asked = api_pb2.GetRequest(resource="services", namespace=namespace, name=name, serializable=True)
        service: Service = (await self._api.get(asked)).service
        named = next((one.name for one in service.spec.ports if one.port == port), None)
        if named is None:
            raise OSError(None, f'service "{name}" has no port {port}')
        listed = api_pb2.ListRequest(
            resource="endpointslices",
            namespace=namespace,
            label_selector=f"kubernetes.io/service-name={name}",
            serializable=True,
        )
        slices = [item.endpoint_slice for item in (await self._api.list(listed)).items]
        return [(address, to) for endpoint, to in ready_endpoints(slices, named) for address in endpoint.addresses]

    async def close(self) -> None:
        await self._machine.close()
