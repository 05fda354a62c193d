"""The HTTP port of every process: ``/metrics``, ``/livez``, ``/readyz``, ``/healthz``, ``/health``, ``/version``.

Paths, query parameters and responses are the same as in Kubernetes and etcd, so existing probes work.
``?verbose`` lists each check, ``?exclude=NAME`` skips a check, and ``/readyz/NAME`` runs only one.

These paths return no secrets and accept no commands, but the metrics name workloads unless they are private.

Other modules may add routes that return secrets or accept commands, such as the JSON gateway. Those routes must
authenticate every request, because the port accepts plain HTTP from any client. It accepts HTTPS if a connection begins
with a TLS handshake. Requests from web pages are refused.
"""

from __future__ import annotations

import asyncio
import inspect
import ipaddress
import json
import logging
import platform
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, cast
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.http import HttpProcessingError, StreamWriter
from multidict import CIMultiDict
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, CollectorRegistry, disable_created_metrics
from prometheus_client.core import GaugeMetricFamily

from controlplane.base.processes.options import parse_timeout_s, split_address
from controlplane.base.processes.process import KUBERNETES, Check, CheckOutcomes, version
from controlplane.base.security.identity import ADMINS, MEMBERS, METRICS_READERS
from controlplane.transport.ports.exposition import SharedRendering, merged, metrics_text
from controlplane.transport.ports.listener import bind_http
from controlplane.transport.ports.paced_port import PacedPort
from controlplane.transport.ports.paced_transport import PACED, PacedTransport

__all__ = ["Framing", "ObservabilityServer", "json_response", "name_caller", "send_away", "set_up_runner"]

log = logging.getLogger("quarterdeck.http")
#: aiohttp logs a traceback for each malformed request, although that is no bug and the client gets the reason.
_server_log = logging.getLogger("quarterdeck.http.server")
_server_log.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))

#: The status of a request whose client has disconnected, as in nginx. It is never sent.
_CLIENT_LEFT = 499
_CHECK_TIMEOUT_S = 3.0
#: Maximum time between the end of one request and the complete head of the next, on one connection. Protects against
#: idle and slow clients.
_NEXT_REQUEST_S = 90.0
#: Maximum length of a request's first line, as over HTTP/2. Label selectors with many values make long URLs.
_URL_BYTES_MAX = 192 * 1024
#: Maximum length of one header line. The longest lines contain tokens. There may be 128 lines.
_LINE_BYTES_MAX = 16 * 1024
#: Number of bytes of a request's body that are buffered before the handler reads them. The buffer may reach twice this
#: size.
_UNREAD_BYTES = 64 * 1024

#: The limit of connections, and the share of the process's limit of open files that they may take.
_CONNECTIONS_MAX, _FILES_SHARE = 20_000, 0.25
_CERTIFICATES_PERIOD_S = 5.0
#: A connection whose certificate is no longer accepted has this long for its last data.
_LAST_DATA_S = 1.0
#: Before a stop, a connection without a request for this long is idle.
_QUIET_S = 0.3

_READERS = frozenset(("organizationName", group) for group in (ADMINS, MEMBERS, METRICS_READERS))
#: Matches the series that name an object in a namespace, a FlowSchema, a webhook or a custom kind.
_NAMES_OBJECT = re.compile(
    rb'namespace="[^"]|flow_schema="|priority_level="|^apiserver_admission_webhook_'
    rb'|group="[^".]*\.[^"]*(?<!\.k8s\.io)"|resource="[^".]*\.[^".]*\.[^"]*(?<!\.k8s\.io)"'
)
_HIDDEN = b"# Series that name objects are omitted: they need the certificate that `qd prometheus` configures.\n"

#: Default ports. Clients may include them in Origin and omit them in Host.
_DEFAULT_PORTS = {"http": 80, "https": 443}
#: Headers that reveal a browser's WebSocket handshake even if the user has changed the User-Agent.
_OF_BROWSERS = ("Accept-Language", "Pragma", "Sec-Fetch-Mode")


class _BuildInfo:
    """The metric with the version. It is not computed at the import, because hashing the sources slows every start."""

    def describe(self) -> list[GaugeMetricFamily]:
        return [
            GaugeMetricFamily(
                "kubernetes_build_info", "1, labelled with the running version.", labels=["git_version", "platform"]
            )
        ]

    def collect(self) -> list[GaugeMetricFamily]:
        (metric,) = self.describe()
        metric.add_metric([f"v{version()}", f"{platform.system().lower()}/{platform.machine()}"], 1)
        return [metric]


REGISTRY.register(_BuildInfo())


class ObservabilityServer:
    """Serves health checks and metrics on one address.

    Args:
        listen: ``host:port``. Port 0 selects a free port (see :attr:`port`).
        ready: checks of ``/readyz`` and ``/health``.
        warnings: checks for problems that an operator must solve, although requests are served. If one fails,
            ``/health`` fails, as for alarms in etcd, and ``/readyz?verbose`` shows it. ``/readyz`` still succeeds, so
            load balancers keep using the process.
        live: checks of ``/livez`` and ``/healthz``. If there are none, these succeed whenever the process answers.
        registry: the metrics of ``/metrics``.
        more_metrics: returns the metrics of another process in Prometheus' text format, which are included. Called
            before ``registry`` is read.
        routes: additional routes.
        serves_pages: tells whether a request is for a route that serves web applications. Over TLS, such a route also
            accepts an Origin on loopback, because browsers open these applications through ``kubectl proxy``.
        body_bytes_max: maximum size of a request body.
        versions: additional fields of ``/version``.
        wrap_version: wraps the routes of ``/version``, for example to add headers.
        tls: context for clients that use TLS. None: such connections are closed. With TLS, series that name objects
            need the certificate of Prometheus, a replica or an administrator.
        outcomes: metrics that count the results of the checks.
        sends_away: tells whether clients should connect again after each answer, so that they reach another server.
    """

    def __init__(
        self,
        listen: str,
        ready: Mapping[str, Check],
        live: Mapping[str, Check] | None = None,
        *,
        warnings: Mapping[str, Check] | None = None,
        registry: CollectorRegistry = REGISTRY,
        more_metrics: Callable[[], Awaitable[bytes]] | None = None,
        routes: Iterable[web.RouteDef] = (),
        serves_pages: Callable[[web.Request], bool] = lambda _request: False,
        body_bytes_max: int = 64 * 1024,
        versions: Mapping[str, str] | None = None,
        wrap_version: Callable[[Iterable[web.RouteDef]], Iterable[web.RouteDef]] = tuple,
        tls: ssl.SSLContext | None = None,
        outcomes: Sequence[CheckOutcomes] = (KUBERNETES,),
        sends_away: Callable[[], bool] = lambda: False,
    ) -> None:
        self._sends_away = sends_away
        self._outcomes = outcomes
        self._host, self._port = split_address(listen)
        self._ready = dict(ready)
        self._live = dict(live or {})
        self._warnings = dict(warnings or {})
        self._registry = registry
        self._more_metrics = more_metrics
        # Some Kubernetes clients add the slash.
        of_version = (web.get(path, self._version, allow_head=False) for path in ("/version", "/version/"))
        self._routes = (*wrap_version(of_version), *routes)
        self._serves_pages = serves_pages
        self._body_bytes_max = body_bytes_max
        self._versions = dict(versions or {})
        self._tls = tls
        self._runner: web.AppRunner | None = None
        self._listener: PacedPort | None = None
        self._checking: asyncio.Task[None] | None = None
        self._rendering = SharedRendering(self._render_metrics)

    @property
    def port(self) -> int:
        """The port in use, after :meth:`start`."""
        return self._port

    async def start(self, listening: socket.socket | None = None) -> None:
        """Start to serve. The socket must come from ``listener.bind_http`` with the same
        address. Without a socket, the address is bound here.

        Raises:
            ConfigError: the address cannot be bound. The message names the address and the reason.
        """
        if self._registry is REGISTRY:
            # The creation time of each series would double the cost of a scrape, and no dashboard uses it.
            disable_created_metrics()  # type: ignore[no-untyped-call]
        listening = listening or bind_http(self._host, self._port)
        app = self._own_paths()
        app.router.add_routes(self._routes)
        runner = await set_up_runner(app)
        assert runner.server is not None
        listener = PacedPort(
            "http", runner.server, connections_max=_CONNECTIONS_MAX, files_share=_FILES_SHARE, detects_tls=True
        )
        listener.start([listening], self._tls)
        getattr(self._tls, "on_change", []).append(self.check_certificates)
        self._checking = asyncio.get_running_loop().create_task(self._check_certificates_regularly())
        self._port = int(listening.getsockname()[1])
        self._runner, self._listener = runner, listener

    async def finish_requests(self) -> None:
        """Refuse new connections, and close the others when they are idle. Return when all are closed."""
        if (listener := self._listener) is None:
            return
        listener.stop_listening()
        if any(listener.connections()):
            await asyncio.sleep(_QUIET_S)  # a busy client's next answer tells it to reconnect
        while in_use := [one for one in listener.connections() if one.is_in_use()]:
            for transport in in_use:
                if not transport.is_serving:
                    transport.close()
            await asyncio.sleep(_QUIET_S / 10)

    async def stop(self) -> None:
        """Close the port. Safe to call twice."""
        listener, self._listener = self._listener, None
        runner, self._runner = self._runner, None
        if listener is None or runner is None or self._checking is None:
            return
        listener.stop_accepting()
        self._checking.cancel()
        try:
            await asyncio.wait({self._checking})
            await runner.cleanup()
            await self._rendering.stop()
        finally:
            listener.close()

    def connection(self) -> asyncio.BaseProtocol:
        """Return the protocol for a connection that was accepted elsewhere. It serves the same paths as the own port.
        Call this after :meth:`start`. If the transport frames responses itself, as a stream of HTTP/2 does, it must
        have :class:`Framing`'s methods."""
        assert self._runner is not None
        assert self._runner.server is not None
        return self._runner.server()

    def check_certificates(self) -> None:
        """Close connections whose certificate is no longer accepted. This also happens automatically every few
        seconds.
        """
        refuses: Callable[[ssl.SSLObject], str] | None = getattr(self._tls, "refuses", None)
        if self._listener is None or refuses is None:
            return
        for transport in list(self._listener.connections()):
            is_open = transport.get_protocol() is not None and not transport.is_closing()
            if is_open and transport.tls is not None and (why := refuses(transport.tls)):
                log.info("event=connection_ended peer=%s reason=%r", transport.address, why)
                transport.close()
                asyncio.get_running_loop().call_later(_LAST_DATA_S, transport.abort)

    async def _check_certificates_regularly(self) -> None:
        while True:
            await asyncio.sleep(_CERTIFICATES_PERIOD_S)
            self.check_certificates()

    def _own_paths(self) -> web.Application:
        app = web.Application(client_max_size=self._body_bytes_max, middlewares=[self._before_handler])
        app.on_response_prepare.append(self._before_headers)
        if self._tls is not None:
            app.middlewares.append(_hide_workloads)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/health", self._health)
        for path, checks in (("/livez", self._live), ("/healthz", self._live), ("/readyz", self._ready)):
            app.router.add_get(path, self._handler(path, checks))
            app.router.add_get(path + "/{check}", self._handler(path, checks))
        return app

    @web.middleware
    async def _before_handler(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Let a pipelined request wait for its turn, and refuse requests from web pages of other sites. A browser lets
        any page send requests to this port, and names the page's site in the Origin header."""
        transport: object = request.transport
        if not isinstance(transport, PacedTransport):
            self._check_origin(request)
            return await handler(request)
        transport.is_serving = True
        try:
            if (turn := transport.next_request()) is not None:
                await turn
            self._check_origin(request)
            return await handler(request)
        finally:
            transport.is_serving = False

    def _check_origin(self, request: web.Request) -> None:
        origin = request.headers.get("Origin")
        if origin is None or _is_our_own(origin, request) or _is_websocket_library(request):
            return
        if not (request.secure and _is_on_loopback(origin) and self._serves_pages(request)):
            raise web.HTTPForbidden(text=f"web pages of {origin[:256]!r} must not use this port\n")

    async def _before_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        if response.status != 101 and self._sends_away():
            response.force_close()
            response.headers["Connection"] = "close"
            send_away(request)

    async def _metrics(self, request: web.Request) -> web.Response:
        timeout = request.headers.get("X-Prometheus-Scrape-Timeout-Seconds", "")
        patience_s = float(timeout) / 2 if re.fullmatch(r"\d{1,4}(\.\d+)?", timeout) else None
        return web.Response(body=await self._rendering.next(patience_s), headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _render_metrics(self) -> bytes:
        more = b"" if self._more_metrics is None else await self._more_metrics()
        text = await metrics_text(self._registry)
        return merged(text, more) if more else text

    async def _version(self, request: web.Request) -> web.Response:
        _check_timeout(request)
        return json_response(
            {
                "gitVersion": f"v{version()}",
                "pythonVersion": platform.python_version(),
                "platform": platform.system(),
                **self._versions,
            }
        )

    async def _health(self, request: web.Request) -> web.Response:
        excluded = request.query.getall("exclude", [])
        warned = {name: check for name, check in self._warnings.items() if name not in excluded}
        failed = [f"ALARM {name}: {why}" for name, why in (await self._run("health", warned)).items() if why]
        failed += [f"{name}: {why}" for name, why in (await self._run("readyz", self._ready)).items() if why]
        body = {"health": "false" if failed else "true", "reason": "; ".join(failed)}
        return json_response(body, status=503 if failed else 200)

    def _handler(
        self, path: str, checks: Mapping[str, Check]
    ) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        async def handle(request: web.Request) -> web.StreamResponse:
            _check_timeout(request)
            chosen = dict(checks)
            alone = request.match_info.get("check")
            if alone is not None:
                if alone not in chosen:
                    known = ", ".join(sorted(chosen)) or "none"
                    return web.Response(status=404, text=f"no check {alone!r} under {path}; there are: {known}\n")
                chosen = {alone: chosen[alone]}
            for name in request.query.getall("exclude", []):
                chosen.pop(name, None)
            results = await self._run(path.strip("/"), chosen)
            failed = any(results.values())
            if not failed and "verbose" not in request.query:
                return web.Response(text="ok")
            lines = [f"[-]{n} failed: {why}" if why else f"[+]{n} ok" for n, why in results.items()]
            if checks is self._ready and alone is None:
                warned = await self._run("health", self._warnings)
                lines += [f"[!]{name} alarm: {why}" for name, why in warned.items() if why]
            lines.append(f"{path.strip('/')} check {'failed' if failed else 'passed'}")
            return web.Response(status=503 if failed else 200, text="\n".join(lines) + "\n")

        return handle

    async def _run(self, endpoint: str, checks: Mapping[str, Check]) -> dict[str, str | None]:
        results: dict[str, str | None] = {}
        for name, check in checks.items():
            outcome = check()
            if inspect.isawaitable(outcome):
                try:
                    async with asyncio.timeout(_CHECK_TIMEOUT_S):
                        outcome = await outcome
                except TimeoutError:
                    outcome = f"no answer within {_CHECK_TIMEOUT_S:g} s"
            results[name] = outcome
            for outcomes in self._outcomes:
                outcomes.count(name, endpoint, well=not outcome)
        return results


@web.middleware
async def _hide_workloads(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Omit the series that name pods, images, claims and other objects of users. Only the caller's certificate
    decides, so that Prometheus gets them even without a majority."""
    response = await handler(request)
    if request.path.startswith("/metrics") and isinstance(response, web.Response) and isinstance(response.body, bytes):
        tls = request.get_extra_info("ssl_object")
        subject = ((tls and tls.getpeercert()) or {}).get("subject", ())
        if _READERS.isdisjoint(pair for part in subject for pair in part):
            lines = response.body.splitlines(keepends=True)
            response.body = b"".join(line for line in lines if not _NAMES_OBJECT.search(line)) + _HIDDEN
    return response


@web.middleware
async def _end_quietly(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Log no error if a handler writes to a client that has just disconnected. aiohttp cancels the handler only in a
    later iteration of the loop."""
    try:
        return await handler(request)
    except ConnectionError:
        if request.transport is not None and not request.transport.is_closing():
            raise
        log.debug("event=client_gone path=%s", request.path)
        return web.Response(status=_CLIENT_LEFT)


def name_caller(request: web.BaseRequest, user: str) -> None:
    """Tell the port which authenticated user has sent a request, so that all connections of a user count together."""
    transport = request.transport
    if transport is not None and (paced := transport.get_extra_info(PACED)) is not None:
        paced.name_caller(user)


def send_away(request: web.BaseRequest) -> None:
    """Ask a client of HTTP/2 to use another connection for its next requests."""
    if hasattr(request.transport, "send_away"):
        cast(Framing, request.transport).send_away()


async def _note_upgrade(request: web.Request, response: web.StreamResponse) -> None:
    transport: object = request.transport
    if response.status == 101 and isinstance(transport, PacedTransport):
        transport.is_upgraded = True


def json_response(value: Any, *, status: int = 200) -> web.Response:
    """Return a response with a JSON value. The content type has no charset, because Go clients compare the whole
    header."""
    return web.Response(body=json.dumps(value).encode(), status=status, headers={"Content-Type": "application/json"})


def _is_websocket_library(request: web.Request) -> bool:
    """Whether a request is a WebSocket handshake that no browser has sent. Some libraries must invent an Origin.

    A page cannot add Upgrade to another request, and cannot remove any header that its browser adds to a handshake.
    """
    headers = request.headers
    is_browser = headers.get("User-Agent", "").startswith("Mozilla/") or any(name in headers for name in _OF_BROWSERS)
    return request.method == "GET" and headers.get("Upgrade", "").lower() == "websocket" and not is_browser


def _check_timeout(request: web.Request) -> None:
    try:
        parse_timeout_s(request.query.get("timeout", ""))
    except ValueError as error:
        raise web.HTTPBadRequest(text=f"{error}\n") from error


def _is_on_loopback(origin: str) -> bool:
    try:
        return urlsplit(origin).hostname in ("localhost", "127.0.0.1", "::1")
    except ValueError:
        return False


def _is_our_own(origin: str, request: web.Request) -> bool:
    try:
        asked, here = urlsplit(origin), urlsplit(f"{request.scheme}://{request.headers.get('Host', '')}")
        places = [(url.hostname, url.port or _DEFAULT_PORTS.get(url.scheme)) for url in (asked, here)]
    except ValueError:
        return False
    host = asked.hostname or ""
    if not host or places[0] != places[1]:
        return False
    if request.secure or host == "localhost":
        return True
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False  # without a certificate, an attacker's domain name could point to this address
    return True


async def set_up_runner(app: web.Application) -> web.AppRunner:
    """Prepare an application without binding a port. The runner's server also accepts :class:`Framing` transports."""
    app.on_response_prepare.append(_note_upgrade)
    app.middlewares.insert(0, _end_quietly)
    # Cancel a handler when its client has disconnected. Otherwise an idle watch would never notice.
    runner = web.AppRunner(
        app,
        logger=_server_log,
        access_log=None,
        shutdown_timeout=1.0,
        handler_cancellation=True,
        keepalive_timeout=_NEXT_REQUEST_S,
        max_line_size=_URL_BYTES_MAX,
        max_field_size=_LINE_BYTES_MAX,
        read_bufsize=_UNREAD_BYTES,
    )
    await runner.setup()
    server = runner.server
    assert server is not None
    make = server.request_factory

    def request(message: Any, payload: Any, protocol: Any, writer: Any, task: Any) -> web.BaseRequest:
        if hasattr(protocol.transport, "begin_response"):
            writer = _FramedWriter(protocol, asyncio.get_running_loop())
        return make(message, payload, protocol, writer, task)

    server.request_factory = request
    return runner


class Framing(Protocol):
    """A transport for one request that receives the parts of a response separately, because HTTP/2 has its own
    framing.
    """

    def begin_response(self, status: int, fields: Iterable[tuple[str, str]]) -> None:
        """Send the status and the headers. Everything written later is the body."""
        ...

    def write_eof(self) -> None:
        """Finish the response."""
        ...

    def send_away(self) -> None:
        """Ask the client to use another connection for its next requests."""
        ...


class _FramedWriter(StreamWriter):
    """Writes a response to a :class:`Framing` transport."""

    def enable_chunking(self) -> None:
        """Does nothing, because this framing has no chunked encoding."""

    async def write_headers(self, status_line: str, headers: CIMultiDict[str]) -> None:
        self._framing().begin_response(int(status_line.split(" ", 2)[1]), headers.items())

    async def write_eof(self, chunk: bytes = b"") -> None:
        await super().write_eof(chunk)
        self._framing().write_eof()

    def _framing(self) -> Framing:
        if self.transport is None:
            raise ConnectionResetError("the client has disconnected")
        return cast(Framing, self.transport)
