"""Startup, readiness and liveness probes of containers.

The rules are those of the kubelet, with one difference that makes pods ready in fractions of a second. Until its first
success, a startup or readiness probe is repeated after 100 ms, and this pause grows by half each time. These additional
probes can only succeed: failures count only once in each period, and only after the first period, which is the time of
a kubelet's first probe. Further successes that ``successThreshold`` requires are a period apart.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum
from string import punctuation
from typing import Final, Protocol
from urllib.parse import quote, urljoin, urlsplit

import aiohttp
import grpc
from grpc_health.v1 import health_pb2
from yarl import URL

from controlplane.base.clock import Clock
from controlplane.base.formats.text import printable
from controlplane.base.host.low_ports import on_host
from controlplane.kube.encoding.schema import kubernetes_version
from controlplane.network.policy_gate import AGENT_SOURCE, NO_POLICIES, PolicyGate, bind_source
from controlplane.pb.k8s.core_v1_pb2 import Container, HTTPGetAction, Probe
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from node.rules.environment import expand
from node.runtime.base import ContainerRuntimeError, ExecTimeoutError, Runtime
from node.runtime.network_helper import relay_connection

__all__ = [
    "ProbeKind",
    "ProbeOutcome",
    "ProbeResult",
    "ProbeTarget",
    "ProbeTracker",
    "Prober",
    "RealProber",
    "run_probe",
]

log = logging.getLogger("quarterdeck.probes")

_FAST_FIRST_S: Final = 0.1
_FAST_GROWTH: Final = 1.5
#: A sleep may end this much too early, because of the resolution of timers.
_EARLY_S: Final = 0.005
#: The limit of Go's HTTP client, which Kubernetes uses.
_REDIRECTS_MAX: Final = 10
_REDIRECTS: Final = (301, 302, 303, 307, 308)
#: The characters that Go leaves in a path, besides letters and digits.
_PATH_SAFE: Final = "/$&+,:;=@"
_BAD_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_BODY_BYTES_MAX: Final = 10 * 1024
#: The number of attempts in each period while a probe cannot be run at all.
_TRIES: Final = 3
#: A probe that ends this long after its time limit shows that the agent was paused or starved meanwhile.
_LATE_S: Final = 0.5


class ProbeKind(Enum):
    """The kinds of probes."""

    STARTUP = "Startup"
    READINESS = "Readiness"
    LIVENESS = "Liveness"


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of one probe.

    Attributes:
        is_unknown: the probe could not be run, so it counts neither as a success nor as a failure.
        warning: what is doubtful about a success.
    """

    ok: bool
    message: str = ""
    is_unknown: bool = False
    warning: str = ""


@dataclass(frozen=True, slots=True)
class ProbeTarget:
    """The container that a probe checks."""

    ip: str
    container: Container
    container_id: str

    def port(self, port: IntOrString) -> int:
        """Return the number of a port. Look up names in the container's ports. Raises ValueError."""
        number = port.intVal
        if port.type == 1:
            named = next((p.containerPort for p in self.container.ports if p.name == port.strVal), 0)
            number = named or (int(port.strVal) if port.strVal.isdigit() else 0)
        if not 0 < number < 65536:
            raise ValueError(f"port {port.strVal or number!r}: container {self.container.name} has no such port")
        return number


class Prober(Protocol):
    """Runs a single probe."""

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult: ...


class ProbeOutcome(Enum):
    """The result of a series of probes."""

    UNDECIDED = "undecided"
    SUCCESS = "success"
    FAILURE = "failure"


class ProbeTracker:
    """Compares the numbers of successes and failures in a row with the thresholds. The class has no side effects."""

    def __init__(self, probe: Probe) -> None:
        self._success_threshold = max(probe.successThreshold, 1)
        self._failure_threshold = probe.failureThreshold or 3
        self._run_of_success = 0
        self._run_of_failure = 0
        self.outcome = ProbeOutcome.UNDECIDED

    def add(self, *, ok: bool) -> ProbeOutcome:
        """Add the result of one probe, and return the new outcome."""
        if ok:
            self._run_of_success += 1
            self._run_of_failure = 0
            if self._run_of_success >= self._success_threshold:
                self.outcome = ProbeOutcome.SUCCESS
        else:
            self._run_of_failure += 1
            self._run_of_success = 0
            if self._run_of_failure >= self._failure_threshold:
                self.outcome = ProbeOutcome.FAILURE
        return self.outcome


async def run_probe(
    kind: ProbeKind,
    probe: Probe,
    target: ProbeTarget,
    prober: Prober,
    clock: Clock,
    *,
    on_outcome: Callable[[ProbeKind, ProbeOutcome], None],
    on_result: Callable[[ProbeKind, ProbeResult], None],
    age_s: float = 0.0,
    is_ready: bool = False,
) -> None:
    """Probe a container until this call is cancelled. A startup probe ends with its first outcome, and a liveness probe
    when it has failed.

    Args:
        on_outcome: is called when the outcome changes.
        on_result: is called for each result that counts.
        age_s: how long the container has run. ``initialDelaySeconds`` counts from its start.
        is_ready: whether this readiness probe has succeeded before this call, for example under an earlier agent.
    """
    period_s = float(probe.periodSeconds or 10)
    delay_s = max(probe.initialDelaySeconds - age_s, 0.0)
    # The process may not have opened its port yet, so failures in the first period do not count.
    is_eager = kind is not ProbeKind.LIVENESS and not is_ready
    counts_from_s = clock.monotonic() + (delay_s + period_s if is_eager else period_s - age_s)
    if delay_s:
        await clock.sleep(delay_s)
    tracker, fast_s = ProbeTracker(probe), _FAST_FIRST_S
    due_s = clock.monotonic()
    while True:
        began_s = clock.monotonic()
        is_due = began_s >= due_s - _EARLY_S
        if is_due:  # as with a ticker, the period runs from start to start, and missed probes are not made up for
            due_s += period_s * max((began_s - due_s) // period_s + 1, 1)
        result = await _check(prober, probe, target, clock, _TRIES if is_due else 1)
        before = tracker.outcome
        if result.ok or (is_due and began_s >= counts_from_s - _EARLY_S):
            on_result(kind, result)
            if not result.is_unknown:
                tracker.add(ok=result.ok)
        if result.ok and is_eager:
            is_eager, due_s, counts_from_s = False, began_s + period_s, began_s
        if tracker.outcome is not before:
            on_outcome(kind, tracker.outcome)
            if kind is ProbeKind.STARTUP or (kind is ProbeKind.LIVENESS and tracker.outcome is ProbeOutcome.FAILURE):
                return
        pause_s = max(due_s - clock.monotonic(), 0.0)
        await clock.sleep(min(fast_s, pause_s) if is_eager else pause_s)
        fast_s = min(fast_s * _FAST_GROWTH, period_s)


async def _check(prober: Prober, probe: Probe, target: ProbeTarget, clock: Clock, tries: int) -> ProbeResult:
    """Repeat a probe whose result is unknown, or that may have failed only because the agent was late."""
    for _ in range(tries):
        late_s = clock.monotonic() + (probe.timeoutSeconds or 1) + _LATE_S
        result = await prober.check(probe, target)
        if result.ok or not (result.is_unknown or clock.monotonic() > late_s):
            break
    return result


class RealProber:
    """Runs probes over the network and through the container runtime. Call :meth:`close` at the end."""

    def __init__(self, runtime: Runtime, gate: PolicyGate = NO_POLICIES) -> None:
        self._runtime = runtime
        self._gate = gate
        #: By the source address.
        self._http: dict[str, aiohttp.ClientSession] = {}

    async def close(self) -> None:
        while self._http:
            await self._http.popitem()[1].close()

    def _source(self, host: str, target: ProbeTarget) -> str:
        """Return the address from which a probe passes the NetworkPolicies of its own pod. Empty: any."""
        return AGENT_SOURCE if host == target.ip and self._gate.is_isolated_here(target.ip) else ""

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        """Probe a container once. If the probe cannot be run, the result is unknown, and the message is the reason."""
        timeout_s = float(probe.timeoutSeconds or 1)
        handler = probe.handler
        try:
            if handler.HasField("httpGet"):
                return await self._get(handler.httpGet, target, timeout_s, "probe")
            if handler.HasField("tcpSocket"):
                host = handler.tcpSocket.host or target.ip
                return await _connect(host, target.port(handler.tcpSocket.port), timeout_s, self._source(host, target))
            if handler.HasField("exec"):
                # As in Kubernetes, only literal values replace $(NAME) here.
                variables = {one.name: one.value for one in target.container.env}
                argv = [expand(word, variables) for word in handler.exec.command]
                result = await self._runtime.exec_sync(target.container_id, argv, timeout_s)
                return ProbeResult(result.exit_code == 0, result.output.strip() or f"exit code {result.exit_code}")
            if handler.HasField("grpc"):
                host, port = on_host(target.ip, handler.grpc.port)
                address = _address(host, port)
                async with _relayed(host, port) if self._source(host, target) else nullcontext(address) as via:
                    return await _ask_health(address, via, handler.grpc.service, timeout_s)
        except ExecTimeoutError as error:
            return ProbeResult(ok=False, message=f"command timed out: {error}")
        except (ValueError, ContainerRuntimeError) as error:
            return ProbeResult(ok=False, message=str(error), is_unknown=True)
        return ProbeResult(
            ok=False, message="this kind of probe is not supported: want exec, grpc, httpGet or tcpSocket"
        )

    async def get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float) -> ProbeResult:
        """Send the HTTP GET request of a hook. As in Kubernetes, an answer with any status is a success."""
        try:
            return await self._get(action, target, timeout_s, "lifecycle")
        except ValueError as error:
            return ProbeResult(ok=False, message=str(error))

    async def _get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float, purpose: str) -> ProbeResult:
        address = _address(action.host or target.ip, target.port(action.port))
        at = url = f"{(action.scheme or 'HTTP').lower()}://{address}{_request_target(action.path)}"
        headers = _headers(action, purpose)
        source = self._source(action.host or target.ip, target)
        if source not in self._http:
            # Do not reuse connections, because a probe tests whether the container accepts a *new* client.
            self._http[source] = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(force_close=True, limit=0, local_addr=(source, 0) if source else None),
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),
                auto_decompress=False,
                timeout=aiohttp.ClientTimeout(total=None),
            )
        http = self._http[source]
        is_answered = False
        try:
            async with asyncio.timeout(timeout_s):
                for _ in range(_REDIRECTS_MAX):
                    async with http.get(_moved(at), headers=headers, allow_redirects=False, ssl=False) as answer:
                        location = answer.headers.get("Location", "") if answer.status in _REDIRECTS else ""
                        at = urljoin(at, quote(location, safe=punctuation, errors="surrogateescape"))
                        # A redirect to another host is not followed, because that host's health does not matter.
                        if not location or urlsplit(at).hostname != urlsplit(url).hostname:
                            is_answered = True
                            return await _judged(answer) if purpose == "probe" else ProbeResult(ok=True)
                    if urlsplit(location).netloc:
                        headers = [one for one in headers if one[0].lower() != "host"]
            why = f"stopped after {_REDIRECTS_MAX} redirects"
        except TimeoutError:
            why = f"no answer within {timeout_s:g} s"
        except (aiohttp.ClientError, OSError) as error:
            why = _no_answer(error)
        return ProbeResult(ok=False, message=f'Get "{url}": {why}', is_unknown=is_answered)


def _address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _request_target(path: str) -> str:
    """Return the path and query that a kubelet sends. Escapes and dot segments stay as they are written. A text that is
    not a valid URL is sent as a path, with all its special characters escaped."""
    parts = urlsplit(path)
    if _BAD_ESCAPE.search(parts.path) or any(char < " " for char in path):
        target = quote(path, safe=_PATH_SAFE)
    else:
        query = f"?{quote(parts.query, safe=punctuation)}" if parts.query else ""
        target = quote(parts.path, safe=f"{_PATH_SAFE}%!'()*[]") + query
    return "/" + target.removeprefix("/")


def _headers(action: HTTPGetAction, purpose: str) -> list[tuple[str, str]]:
    """Return the headers of a request. A header of the pod replaces a default; with an empty value it removes it."""
    defaults = {"User-Agent": f"kube-{purpose}/{kubernetes_version()}", "Accept": "*/*"}
    own = [(header.name.title(), header.value) for header in action.httpHeaders]
    headers = [one for one in defaults.items() if one[0] not in dict(own)] + own
    return [(name, value) for name, value in headers if value or name not in (*defaults, "Host")]


async def _judged(answer: aiohttp.ClientResponse) -> ProbeResult:
    """Read the beginning of an answer, and decide by its status."""
    body = b""
    while len(body) < _BODY_BYTES_MAX and (more := await answer.content.read(_BODY_BYTES_MAX - len(body))):
        body += more
    if not 200 <= answer.status < 400:
        return ProbeResult(ok=False, message=f"HTTP probe failed with statuscode: {answer.status}")
    text = printable(body[:200].decode(errors="replace").strip())
    warning = f"Probe terminated redirects, Response body: {text}" if answer.status >= 300 else ""
    return ProbeResult(ok=True, warning=warning)


def _moved(url: str) -> URL:
    """Return a percent-encoded URL with the port at which the host serves it. Raises ValueError: the URL is invalid."""
    parsed = URL(url, encoded=True)
    _, port = on_host(parsed.host or "", parsed.port or 0)
    return parsed if port == (parsed.port or 0) else parsed.with_port(port)


@asynccontextmanager
async def _relayed(host: str, port: int) -> AsyncIterator[str]:
    """Yield an address that relays one connection from :data:`AGENT_SOURCE`, because gRPC cannot choose its source."""
    loop = asyncio.get_running_loop()

    async def carry() -> None:
        with suppress(OSError):  # gRPC reports the closed connection
            client, _ = await loop.sock_accept(listener)
            with client, socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as server:
                bind_source(server, AGENT_SOURCE)
                await loop.sock_connect(server, (host, port))
                await relay_connection(client, server)

    with socket.create_server((AGENT_SOURCE, 0)) as listener:
        listener.setblocking(False)
        carrying = asyncio.create_task(carry())
        try:
            yield _address(*listener.getsockname())
        finally:
            carrying.cancel()
            await asyncio.wait([carrying])


async def _ask_health(address: str, via: str, service: str, timeout_s: float) -> ProbeResult:
    """Probe with gRPC's health protocol, without TLS. Each probe opens a new channel, because it tests whether the
    container accepts a new client."""
    agent = f"kube-probe/{kubernetes_version()}"
    options = (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1), ("grpc.primary_user_agent", agent))
    async with grpc.aio.insecure_channel(via, options=(*options, ("grpc.default_authority", address))) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
            response_deserializer=health_pb2.HealthCheckResponse.FromString,
        )
        try:
            answer = await check(health_pb2.HealthCheckRequest(service=service), timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                return ProbeResult(ok=False, message=f"{address} does not support grpc.health.v1.Health")
            return ProbeResult(ok=False, message=f"grpc {address}: {error.code().name}: {error.details()}")
    name = health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status)
    return ProbeResult(name == "SERVING", f"service unhealthy (responded with {name!r})")


async def _connect(host: str, port: int, timeout_s: float, source: str) -> ProbeResult:
    refused: OSError | None = None
    try:
        async with asyncio.timeout(timeout_s):
            # Try the addresses one by one, because asyncio would combine the errors of several addresses in one text.
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for *_, address in found:
                try:
                    _, writer = await asyncio.open_connection(
                        *on_host(str(address[0]), port), local_addr=(source, 0) if source else None
                    )
                except OSError as error:
                    refused = refused or error
                else:
                    writer.close()
                    return ProbeResult(ok=True)
    except TimeoutError:
        return ProbeResult(ok=False, message=f"dial tcp {host}:{port}: no answer within {timeout_s:g} s")
    except OSError as error:
        refused = error
    return ProbeResult(ok=False, message=_no_connection(host, port, refused or OSError("no address")))


def _no_answer(error: Exception) -> str:
    """Describe a failed HTTP request with the text of a kubelet."""
    if isinstance(error, aiohttp.ClientSSLError):
        return f"tls: {error.strerror or error}"
    if isinstance(error, aiohttp.ClientConnectorError) and error.errno is not None:
        return _no_connection(error.host, error.port, error)
    if isinstance(error, aiohttp.ServerDisconnectedError | aiohttp.ClientConnectorError):
        return "EOF"
    if isinstance(error, aiohttp.ClientResponseError):
        return "malformed HTTP response"
    if isinstance(error, OSError) and error.errno is not None and error.errno in errno.errorcode:
        return f"read: {os.strerror(error.errno).lower()}"
    return str(error)


def _no_connection(host: str, port: int | None, error: OSError) -> str:
    """Describe a failed connection with the text of a kubelet. If a host name cannot be resolved, the number of the
    error is no errno."""
    if error.errno is None or error.errno not in errno.errorcode:
        return f"dial tcp {host}:{port}: {error.strerror or error}"
    return f"dial tcp {host}:{port}: connect: {os.strerror(error.errno).lower()}"
