"""The HTTP server for the Ingresses of one node."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import product
from string import punctuation
from types import MappingProxyType
from typing import Final
from urllib.parse import quote

from aiohttp import web
from aiohttp.http_exceptions import BadHttpMessage
from aiohttp.http_parser import HttpRequestParserPy, RawRequestMessage
from aiohttp.web_protocol import MAX_MSG_QUEUE_SIZE
from multidict import CIMultiDict, CIMultiDictProxy

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.host.low_ports import on_host
from controlplane.base.rand import Rand
from controlplane.client.caches import EventSink
from controlplane.client.interface import ObjectSource
from controlplane.kube.ingresses import HTTP_PORT, HTTPS_PORT, as_ingress
from controlplane.network.allowances import NetworkFlow
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from controlplane.node_views.topics import Topic
from controlplane.pb.k8s.networking_v1_pb2 import Ingress
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.transport.ports.http_forwarding import READ_BYTES, wants_upgrade
from controlplane.transport.ports.listener import Listener
from controlplane.transport.ports.slow_readers import wait_until_sent
from node.ingress.answers import has_clear_framing
from node.ingress.backends import IngressBackends, NoBackendError
from node.ingress.certificates import IngressCertificates, ReadSecret
from node.ingress.exchange import SentResponse
from node.ingress.forward import IDLE_S, IngressForwarder
from node.ingress.headers import headers_for_backend, is_https, path_of
from node.ingress.metrics import CountedRequest, IngressMetrics
from node.ingress.policies import IngressPolicies, IngressPolicy
from node.ingress.routes import IngressRoute, IngressRoutes
from node.ingress.watch import IngressWatch
from node.proxy.shared_ports import listening_socket, why_contested
from node.proxy.silence import SilentMachines

__all__ = ["IngressServer"]

log = logging.getLogger("quarterdeck.ingress")
#: aiohttp logs a traceback for each malformed request, with which any client could fill the disk.
_protocol_log = logging.getLogger("quarterdeck.ingress.protocol")
_protocol_log.addFilter(lambda _record: log.isEnabledFor(logging.DEBUG))

#: The maximum number of connections, and of those from one address. Further connections are closed.
CONNECTIONS_MAX = 4096
CONNECTIONS_OF_CLIENT_MAX = 1024
#: The time for a client to complete its TLS handshake.
HANDSHAKE_S = 10.0
#: The time for a client to send the headers of its first or next request.
_HEADERS_S: Final = 60.0
#: The maximum number of headers of a request, and the maximum size of one, and of the request line.
HEADERS_MAX: Final = 100
HEADER_BYTES_MAX: Final = 32 * 1024
#: The time for current requests to end when the server stops.
_DRAIN_S: Final = 1.5
#: The interval of attempts to open a port that is in use.
_RETRY_S: Final = 5.0
#: The shortest time between two updates of the routes.
_GATHER_S: Final = 0.1
#: Certificate authorities ask for this path over HTTP, before a certificate exists.
_ACME_PATH: Final = "/.well-known/acme-challenge/"
_HOST: Final = re.compile(r"([-\w.]+|\[[0-9A-Fa-f:.]+\])(:[0-9]*)?", re.ASCII)
_ABSOLUTE_TARGET: Final = re.compile(r"https?://([^/?#@]+)(?:/|(?=\?)|$)(.*)", re.IGNORECASE)


class IngressServer:
    """Serves the Ingresses of the node with the address ``ip``, also at their movable address. Its ports are open only
    while there are any.

    Args:
        read_secret: reads a Secret with a certificate from the API.
        ports: the ports for HTTP and for HTTPS.
        silence: the machines that do not answer. The caller keeps it up to date.
        topics: those of the node's view, which tell when a Secret has changed.
    """

    def __init__(
        self,
        client: ObjectSource,
        ip: str,
        read_secret: ReadSecret,
        events: EventSink,
        *,
        clock: Clock,
        rand: Rand,
        ports: tuple[int, int] = (HTTP_PORT, HTTPS_PORT),
        silence: SilentMachines | None = None,
        gate: PolicyGate = NO_POLICIES,
        topics: Mapping[str, Topic] = MappingProxyType({}),
    ) -> None:
        silence = silence or SilentMachines()
        self._ports = dict(zip(("http", "https"), ports, strict=True))
        self._gate = gate
        self._events = events
        self._clock = clock
        self._changed = asyncio.Event()
        self._watch = IngressWatch(client, ip, self._changed.set, clock=clock, rand=rand)
        self._backends = IngressBackends(client, silence, clock=clock, rand=rand)
        self._certificates = IngressCertificates(read_secret, events, clock, topics)
        self._policies = IngressPolicies(events)
        self._forwarder = IngressForwarder(clock, silence, gate)
        self.metrics = IngressMetrics(clock)
        self._http = _LimitedServer(self)
        self._routes = IngressRoutes()
        #: The served Ingresses by their UID and resource version.
        self._ingresses: dict[tuple[str, str], Ingress] = {}
        #: By address and scheme.
        self._listeners: dict[tuple[str, str], Listener] = {}
        #: The open ports by their scheme.
        self.listening: dict[str, int] = {}

    async def run(self) -> None:
        """Serve until cancelled. Then current requests get a moment to end."""
        try:
            await run_until_first(self._watch.run(), self._backends.run(), self._certificates.run(), self._follow())
        finally:
            with keep_cancellation():
                await self._close_ports()
                self._http.pre_shutdown()
                await self._http.shutdown(_DRAIN_S)
                await self._forwarder.close()

    async def wait_synced(self) -> None:
        """Return when the Ingresses and their endpoints are known."""
        await self._watch.wait_synced()
        await self._backends.wait_synced()

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request of a client. Errors name no objects, because anyone can read them; Events do."""
        try:
            if request.method == "CONNECT":
                raise web.HTTPNotImplemented(text="Ingresses do not serve the method CONNECT\n")
            route = self._routes.find(request.headers.get("Host", ""), path_of(request))
            if route is None:
                raise web.HTTPNotFound(text="no Ingress has a rule for this host and path\n")
        except web.HTTPException as error:
            self.metrics.count_unmatched(error.status)
            raise
        counted = self.metrics.begin(route)
        try:
            return await self._answer(request, route, counted)
        except Exception as error:
            counted.answered(error.status if isinstance(error, web.HTTPException) else 500)
            raise
        finally:
            counted.end()

    async def _answer(
        self, request: web.BaseRequest, route: IngressRoute, counted: CountedRequest
    ) -> web.StreamResponse:
        if not self._gate.allows_egress(_flow_of(request)):
            raise web.HTTPForbidden(text="the NetworkPolicies of the client do not allow the Ingress\n")
        policy = self._policies.of(route.ingress)
        if policy.restriction is not None:
            raise web.HTTPForbidden(text="this server cannot enforce the access rules of the Ingress\n")
        headers = headers_for_backend(request, policy.trusted_proxies)
        if not is_https(headers) and (location := self._https_location(request, policy)):
            counted.answered(308)
            return web.Response(status=308, headers={"Location": location})
        find = partial(self._backends.balancer, route.ingress.metadata.namespace, route.backend)
        try:
            return await self._forwarder.forward(request, headers, find, counted.answered)
        except NoBackendError as error:
            self._events.event(route.ingress, "Warning", "NoBackend", str(error))
            raise web.HTTPServiceUnavailable(text="the backend has no ready endpoints\n") from None

    def _https_location(self, request: web.BaseRequest, policy: IngressPolicy) -> str | None:
        """Return the URL to which a request over HTTP is redirected, if it is."""
        if not policy.redirects_tls_hosts or request.raw_path.startswith(_ACME_PATH):
            return None
        if (host := _HOST.fullmatch(request.headers.get("Host", ""))) is None:
            raise web.HTTPBadRequest(text="the request needs a valid header Host\n")
        if not policy.redirects_all_hosts and self._routes.secret_for(host[1]) is None:
            return None
        # A client that has named our own port for HTTP also needs our own port for HTTPS.
        is_moved = host[2] == f":{self.listening.get('http')}" != f":{HTTP_PORT}"
        port = f":{self.listening.get('https', HTTPS_PORT)}" if is_moved else ""
        return f"https://{host[1]}{port}{quote(request.raw_path, safe=punctuation, errors='surrogateescape')}"

    async def _follow(self) -> None:
        # The server of the previous agent may still listen. Share its clients only when they can be served correctly.
        await self.wait_synced()
        while True:
            self._changed.clear()
            self._update_routes()
            wanted = set(product(self._watch.addresses() if self._ingresses else (), self._ports))
            await self._close_ports(keep=wanted)
            if missing := sorted(wanted - self._listeners.keys()):
                await wait_event(self._certificates.loaded, self._clock, _RETRY_S)
                for ip, scheme in missing:
                    self._open_port(ip, scheme)
            self._review_ports()
            await self._clock.sleep(_GATHER_S)
            await wait_event(self._changed, self._clock, _RETRY_S)

    def _update_routes(self) -> None:
        served = {(one.metadata.uid, one.metadata.resourceVersion): one for one in self._watch.served()}
        if served.keys() != self._ingresses.keys():
            known = self._ingresses
            self._ingresses = {key: known[key] if key in known else self._read(one) for key, one in served.items()}
            self._routes = IngressRoutes(self._ingresses.values())
            self._certificates.follow(self._routes)
            self.metrics.follow(self._ingresses.values())
        self._policies.follow(self._ingresses.values(), self._watch.classes())

    def _read(self, obj: Unstructured) -> Ingress:
        try:
            return as_ingress(obj)
        except ValueError as error:
            without_rules = Ingress(metadata=obj.metadata)
            self._events.event(without_rules, "Warning", "BadIngress", f"the Ingress is not served: {error}")
            return without_rules

    def _open_port(self, ip: str, scheme: str) -> None:
        port = self._ports[scheme]
        try:
            listening = listening_socket(socket.SOCK_STREAM, ip, port, anywhere=True)
        except OSError as error:
            self._tell_all("ListenFailed", f"cannot listen on {ip}:{port}: {error.strerror or error}")
            return
        context = self._certificates.context if scheme == "https" else None
        self._listeners[ip, scheme] = Listener(
            f"ingress-{scheme}",
            self._http,
            context,
            handshakes_max=CONNECTIONS_MAX,
            handshake_timeout_s=HANDSHAKE_S,
            shutdown_timeout_s=IDLE_S,
        )
        self._listeners[ip, scheme].start([listening])
        self.listening[scheme] = listening.getsockname()[1]
        log.info("event=listening address=%s:%d scheme=%s", ip, self.listening[scheme], scheme)
        if (moved := on_host(ip, port)[1]) != port:
            self._tell_all("PortMoved", f"port {port} needs root, so clients connect to {ip}:{moved}")

    def _review_ports(self) -> None:
        """Report the programs that have begun to listen on our ports."""
        for listening in (one for listener in self._listeners.values() for one in listener.sockets):
            try:
                if why := why_contested(listening):
                    self._tell_all("PortContested", why)
            except OSError as error:  # for example, clients have taken all file descriptors
                log.warning("event=port_not_reviewed reason=%s", error)

    async def _close_ports(self, keep: Collection[tuple[str, str]] = ()) -> None:
        if not keep:
            self.listening.clear()
        for key in self._listeners.keys() - set(keep):
            await self._listeners.pop(key).stop()

    def _tell_all(self, reason: str, message: str) -> None:
        for ingress in self._ingresses.values():
            self._events.event(ingress, "Warning", reason, message)


def _flow_of(request: web.BaseRequest) -> NetworkFlow:
    """Return a request as NetworkPolicies see it. The kernel lets every pod connect to the Ingress of its own node."""
    own_ip, _ = request.get_extra_info("sockname", ("0.0.0.0", 0))
    return NetworkFlow(request.remote or "", own_ip, HTTPS_PORT if request.secure else HTTP_PORT, "tcp")


async def _answer_whole(server: IngressServer, request: web.BaseRequest) -> web.StreamResponse:
    """Answer a request. If the connection closes then, first wait until the client has the answer. The client may still
    send, and data that arrives at a closed socket resets the connection."""
    response = await server.answer(request)
    transport = request.transport
    if not isinstance(response, SentResponse) or response.keep_alive or transport is None or transport.is_closing():
        return response
    with suppress(OSError):  # the client has left, or has stopped reading
        if transport.can_write_eof():
            transport.write_eof()
        if transport.can_write_eof() or wants_upgrade(request):  # otherwise TLS waits for the client's close_notify
            await wait_until_sent(transport, IDLE_S)
    return response


class _RequestParser(HttpRequestParserPy):
    """aiohttp's parser in Python. The one in C refuses unknown methods, and targets that are not ASCII."""

    def parse_message(self, lines: list[bytes]) -> RawRequestMessage:
        message = super().parse_message(lines)
        if message.version.major != 1:
            raise BadHttpMessage("this server speaks only HTTP/1.0 and HTTP/1.1")
        if not has_clear_framing(message.headers) or (message.chunked and message.version < (1, 1)):
            raise BadHttpMessage("the request has an invalid Content-Length or Transfer-Encoding")
        if (absolute := _ABSOLUTE_TARGET.fullmatch(message.path)) is None:
            return message
        headers = CIMultiDict(message.headers)
        headers["Host"] = absolute[1]  # RFC 9112, section 3.2.2
        return message._replace(path=f"/{absolute[2]}", headers=CIMultiDictProxy(headers))


class _LimitedServer(web.Server):
    """aiohttp's server, with limits on its connections."""

    def __init__(self, server: IngressServer) -> None:
        super().__init__(
            partial(_answer_whole, server),
            handler_cancellation=True,
            access_log=None,
            logger=_protocol_log,
            keepalive_timeout=_HEADERS_S,
            read_bufsize=READ_BYTES,
        )
        self._clients: dict[web.RequestHandler, str] = {}
        self._of_client = Counter[str]()

    def __call__(self) -> web.RequestHandler:
        handler = super().__call__()
        handler._parser = _RequestParser(
            handler,
            asyncio.get_running_loop(),
            READ_BYTES,
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            max_headers=HEADERS_MAX,
            payload_exception=web.RequestPayloadError,
            auto_decompress=False,
            max_msg_queue_size=MAX_MSG_QUEUE_SIZE,
        )
        return handler

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        client = self._clients[handler] = (transport.get_extra_info("peername") or ("",))[0]
        self._of_client[client] += 1
        if len(self._clients) > CONNECTIONS_MAX or self._of_client[client] > CONNECTIONS_OF_CLIENT_MAX:
            transport.abort()

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        client = self._clients.pop(handler, "")
        self._of_client[client] -= 1
        if self._of_client[client] <= 0:
            del self._of_client[client]
