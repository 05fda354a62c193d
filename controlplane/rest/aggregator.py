"""Forwards the requests for an API group and version to the extension server that an APIService names.

The replica authenticates and authorizes the caller first, and names the caller in headers. Each replica reads the
resources of every available server in the background, so a dead or slow server does not hold up discovery.
"""

from __future__ import annotations

import asyncio
import json
import logging
import ssl
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from typing import Final

import aiohttp
from aiohttp import web
from multidict import CIMultiDict

from controlplane.api.access.front_proxy import FrontProxy, FrontProxyCertificate, identity_headers
from controlplane.api.destinations import Destinations, unavailable
from controlplane.api.extension_servers import ExtensionServer
from controlplane.api.server import ApiServer
from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.limits import MIB
from controlplane.base.rand import Rand
from controlplane.base.security.https import bundle_context
from controlplane.base.security.identity import ADMINS
from controlplane.kube.errors import ApiError, NotFoundError, bad_request
from controlplane.kube.users import UserInfo
from controlplane.rest import bodies, request_parsing
from controlplane.rest.extension_discovery import ExtensionApi, resources_text
from controlplane.rest.relay import HttpRelay, Outgoing, answer_headers, pass_on, request_headers
from controlplane.rest.request_parsing import REQUEST

__all__ = ["Aggregator"]

_log = logging.getLogger("quarterdeck.aggregator")

#: The user under whose name the replica sends its own requests, as in Kubernetes.
_AGGREGATOR: Final = UserInfo("system:kube-aggregator", (ADMINS,))
_JSON: Final = "application/json"
#: Maximum number of extension servers. They are sorted by API version, and those beyond the limit are ignored.
_SERVERS_MAX: Final = 256
#: Time limits for the headers of an answer to a client, and for a complete answer to the replica itself.
_ANSWER_S: Final = 60.0
_OWN_ANSWER_S: Final = 5.0
_OWN_ANSWER_BYTES_MAX: Final = 4 * MIB
#: Interval between two reads of a server's resources, and the interval after a failure.
_REFRESH_S: Final = 30.0
_RETRY_S: Final = 2.0
#: How long discovery waits for the resources of a server that has just become available.
_FIRST_READ_S: Final = 1.0


@dataclass(slots=True)
class _Registration:
    """An extension server, and what this replica has learned about it.

    Attributes:
        resources, has_schema: see ExtensionApi.
        was_read: set when the first attempt to read the resources has ended.
    """

    server: ExtensionServer
    resources: bytes | None = None
    has_schema: bool = False
    was_read: asyncio.Event = field(default_factory=asyncio.Event)
    reading: asyncio.Task[None] | None = None


class Aggregator:
    """The extension servers of one replica."""

    def __init__(self, api: ApiServer, front_proxy: FrontProxy, clock: Clock, rand: Rand) -> None:
        self._access = api.access
        self._destinations = Destinations(api, rand)
        self._front_proxy = front_proxy
        self._clock = clock
        self._relay = HttpRelay()
        self._registered: dict[str, _Registration] = {}
        self._contexts: dict[tuple[str, bool, FrontProxyCertificate], ssl.SSLContext] = {}

    def set_servers(self, servers: Iterable[ExtensionServer]) -> None:
        """Replace the extension servers."""
        old, self._registered = self._registered, {}
        usable = sorted((one for one in servers if not one.replaces_built_in), key=lambda one: one.api_version)
        for server in usable[_SERVERS_MAX:]:
            _log.error("event=too_many_extension_servers ignored=%s limit=%d", server.api_version, _SERVERS_MAX)
        for server in usable[:_SERVERS_MAX]:
            name = server.api_version
            is_known = name in old and old[name].server == server
            self._registered[name] = old.pop(name) if is_known else self._register(server)
        for gone in old.values():
            gone.was_read.set()
            if gone.reading is not None:
                gone.reading.cancel()

    async def close(self) -> None:
        """Stop all background work, and close all connections."""
        tasks = [one.reading for one in self._registered.values() if one.reading is not None]
        self.set_servers(())
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._relay.close()

    def find(self, api_version: str) -> ExtensionServer | None:
        """The extension server of an API group and version, or None if there is none."""
        found = self._registered.get(api_version)
        return None if found is None else found.server

    # -- requests of clients ----------------------------------------------------------------------------------------

    async def forward(self, request: web.Request, server: ExtensionServer) -> web.StreamResponse:
        """Forward a client's request.

        Raises:
            ApiError: the request is refused, or the server is not available.
        """
        traced = request[REQUEST]
        traced.operation, _ = request_parsing.path_attributes(request)
        await self._access.check_user(traced)
        if not {".", ".."}.isdisjoint(request.path.split("/")):  # the server may resolve them to another object
            raise bad_request("the path must not contain '.' or '..' as a segment")
        if not server.is_available:
            raise _not_available(server)
        with self._relay.slot(server.host):
            body = await bodies.read(request) if request.body_exists else None
            traced.begin_step("extension")
            headers = request_headers(request)
            headers.extend(identity_headers(traced.caller.user))
            headers["Audit-Id"] = traced.id
            try:
                async with (
                    asyncio.timeout(_ANSWER_S) as limit,
                    await self._send(server, request.method, request.rel_url.raw_path_qs, headers, body) as answer,
                ):
                    limit.reschedule(None)  # watches and upgraded connections have no time limit
                    return await pass_on(request, answer, answer_headers(answer), answer.content.iter_any())
            except TimeoutError as error:
                text = f"the extension server {server.host} did not answer within {_ANSWER_S:g} s"
                raise ApiError(Code.DEADLINE_EXCEEDED, text, reason="Timeout") from error

    async def _send(
        self, server: ExtensionServer, method: str, path: str, headers: CIMultiDict[str], body: bytes | None = None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        try:
            first, *others = await self._destinations.of_extension_server(server.namespace, server.service, server.port)
        except ApiError as error:  # clients would take a 404 for the absence of their object
            raise unavailable(f"error trying to reach service: {error.message}") from error
        headers["Host"] = f"{server.host}:{server.port}"
        tls = await self._context(server)
        return self._relay.send(Outgoing(first, method, path, headers, body, tls, server.host, tuple(others)))

    async def _context(self, server: ExtensionServer) -> ssl.SSLContext:
        key = (server.ca_bundle, server.is_insecure, await self._front_proxy.certificate())
        if key not in self._contexts:
            try:
                made = await asyncio.to_thread(_new_context, *key)
            except (OSError, ValueError) as error:
                raise unavailable(f"unable to load the caBundle of {server.api_version}: {error}") from error
            if len(self._contexts) >= _SERVERS_MAX:
                self._contexts.clear()
            self._contexts[key] = made
        return self._contexts[key]

    # -- requests of the replica --------------------------------------------------------------------------------------

    async def read(self, server: ExtensionServer, path: str = "") -> bytes:
        """Read a JSON document as the control plane. The default is the list of the server's resources.

        Raises:
            ApiError: the server cannot be reached, fails, is too slow, or its answer is too large.
        """
        is_discovery, path = not path, path or f"/apis/{server.api_version}"
        code, body = await self._ask(server, "GET", path)
        if not 200 <= code < 300:
            if not is_discovery and (message := _status_message(body)):
                raise unavailable(message)
            raise unavailable(f"bad status from {path}: {code} {body[:300].decode(errors='replace').strip()}")
        return bytes(body)

    async def delete(self, server: ExtensionServer, path: str, uid: str) -> None:
        """Delete an object as the control plane, unless it is gone or has another uid. Raises as :meth:`read`."""
        options = {"propagationPolicy": "Background", "preconditions": {"uid": uid} if uid else None}
        code, body = await self._ask(server, "DELETE", path, json.dumps(options).encode())
        if not 200 <= code < 300 and code not in (404, 409):
            raise unavailable(f"bad status from DELETE {path}: {code} {_status_message(body)}")

    async def _ask(
        self, server: ExtensionServer, method: str, path: str, sent: bytes | None = None
    ) -> tuple[int, bytearray]:
        headers = CIMultiDict([("Accept", _JSON), ("Content-Type", _JSON), *identity_headers(_AGGREGATOR)])
        body = bytearray()
        try:
            async with asyncio.timeout(_OWN_ANSWER_S), await self._send(server, method, path, headers, sent) as answer:
                async for data in answer.content.iter_any():
                    body += data
                    if len(body) > _OWN_ANSWER_BYTES_MAX:
                        raise unavailable(f"the answer to {path} has more than {_OWN_ANSWER_BYTES_MAX} bytes")
        except TimeoutError as error:
            raise unavailable(f"no answer to {path} within {_OWN_ANSWER_S:g} s") from error
        return answer.status, body

    async def read_path(self, path: str) -> bytes:
        """Like :meth:`read`, but find the server by a path such as ``/apis/GROUP/VERSION/things``.

        Raises:
            NotFoundError: no extension server serves this group and version.
        """
        group, version, _ = path.removeprefix("/apis/").split("/", 2)
        server = self.find(f"{group}/{version}")
        if server is None:
            raise NotFoundError(Code.NOT_FOUND, f"no extension server serves {group}/{version}", reason="NotFound")
        if not server.is_available:
            raise _not_available(server)
        return await self.read(server, path)

    def apis(self) -> list[ExtensionApi]:
        """The APIs of all extension servers, with the resources that this replica has read so far."""
        return [ExtensionApi(one.server, one.resources, one.has_schema) for one in self._registered.values()]

    async def wait_for_new_servers(self) -> None:
        """Wait briefly for the resources of servers that have just become available. Clients request discovery as
        soon as they see the condition Available."""
        new = [one.was_read for one in self._registered.values() if not one.was_read.is_set()]
        await asyncio.gather(*(wait_event(event, self._clock, _FIRST_READ_S) for event in new))

    def _register(self, server: ExtensionServer) -> _Registration:
        registration = _Registration(server)
        if server.is_available:
            registration.reading = asyncio.create_task(self._follow_resources(registration), name="extension-server")
        else:
            registration.was_read.set()
        return registration

    async def _follow_resources(self, registration: _Registration) -> None:
        server = registration.server
        while True:
            try:
                document = await self.read(server)
                registration.resources = await call_cooperatively(len(document), resources_text, document, server)
            except ApiError as error:
                if registration.resources is not None or not registration.was_read.is_set():
                    _log.warning("event=discovery_failed api=%s reason=%r", server.api_version, error.message)
                registration.resources = None
            registration.was_read.set()
            if registration.resources is not None and not registration.has_schema:
                with suppress(ApiError):  # the schema is optional
                    registration.has_schema = bool(await self.read(server, f"/openapi/v3/apis/{server.api_version}"))
            await self._clock.sleep(_RETRY_S if registration.resources is None else _REFRESH_S)


def _status_message(body: bytearray) -> str:
    """The beginning of the message of a Status, or an empty string if the body is something else."""
    try:
        return str(parse_json(body)["message"])[:300]
    except KeyError, TypeError, ValueError:
        return ""


def _not_available(server: ExtensionServer) -> ApiError:
    name = f"{server.version}.{server.group}"
    return unavailable(f"service unavailable: see the reason with `kubectl describe apiservice {name}`")


def _new_context(ca_bundle: str, is_insecure: bool, certificate: FrontProxyCertificate) -> ssl.SSLContext:
    if is_insecure:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    else:
        context = bundle_context(ca_bundle)
    certificate.load_into(context)
    return context
