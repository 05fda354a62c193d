"""Startup, readiness and liveness probes of containers.

The timing is that of Kubernetes, with one difference that makes pods ready in fractions of a second. Until its first
success, a startup or readiness probe is repeated after 100 ms. This pause grows by half each time, up to
``periodSeconds``. These additional probes can only succeed, because at most one failure in each period counts towards
``failureThreshold``. ``initialDelaySeconds`` is respected. Failures count only after the container has run for one
period, which is the time of a kubelet's first probe.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final, Protocol
from urllib.parse import urljoin, urlsplit

import aiohttp
import grpc
from grpc_health.v1 import health_pb2
from yarl import URL

from controlplane.base.clock import Clock
from controlplane.base.low_ports import on_host
from controlplane.pb.k8s.core_v1_pb2 import Container, HTTPGetAction, Probe
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from node.runtime.base import ContainerRuntimeError, Runtime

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
#: The limit of Go's HTTP client, which Kubernetes uses.
_REDIRECTS_MAX: Final = 10
_BODY_BYTES_MAX: Final = 1024


class ProbeKind(Enum):
    """The kinds of probes."""

    STARTUP = "Startup"
    READINESS = "Readiness"
    LIVENESS = "Liveness"


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of one probe."""

    ok: bool
    message: str = ""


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
    on_outcome: Callable[[ProbeKind, ProbeOutcome, str], None],
    on_failure: Callable[[ProbeKind, str], None],
) -> None:
    """Probe a container until this call is cancelled. A startup probe ends with its first outcome.

    Args:
        on_outcome: is called when the outcome changes, with the message of the probe that has changed it.
        on_failure: is called for each failure that counts.
    """
    period_s = float(probe.periodSeconds or 10)
    grace_until_s = clock.monotonic() + period_s
    if probe.initialDelaySeconds > 0:
        await clock.sleep(probe.initialDelaySeconds)
    tracker = ProbeTracker(probe)
    fast_s = _FAST_FIRST_S
    # Failures in the first period do not count, because the process may not have opened its port yet.
    counted_at_s = clock.monotonic()
    while True:
        result = await prober.check(probe, target)
        now = clock.monotonic()
        waiting_for_first = kind is not ProbeKind.LIVENESS and tracker.outcome is not ProbeOutcome.SUCCESS
        before = tracker.outcome
        if result.ok:
            tracker.add(ok=True)
        elif now - counted_at_s >= period_s if waiting_for_first else now >= grace_until_s:
            counted_at_s = now
            tracker.add(ok=False)
            on_failure(kind, result.message)
        if tracker.outcome is not before:
            on_outcome(kind, tracker.outcome, result.message)
            if kind is ProbeKind.STARTUP:
                return
        if waiting_for_first and not result.ok:
            await clock.sleep(min(fast_s, period_s))
            fast_s *= _FAST_GROWTH
        elif waiting_for_first and tracker.outcome is ProbeOutcome.UNDECIDED:
            await clock.sleep(min(_FAST_FIRST_S, period_s))
        else:
            await clock.sleep(period_s)


class RealProber:
    """Runs probes over the network and through the container runtime. Call :meth:`close` at the end."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._http: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._http is not None:
            await self._http.close()
            self._http = None

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        """Probe a container once. If the probe cannot run, it counts as failed, and the message is the reason."""
        timeout_s = float(probe.timeoutSeconds or 1)
        handler = probe.handler
        try:
            if handler.HasField("httpGet"):
                return await self._get(handler.httpGet, target, timeout_s)
            if handler.HasField("tcpSocket"):
                host = handler.tcpSocket.host or target.ip
                return await _connect(host, target.port(handler.tcpSocket.port), timeout_s)
            if handler.HasField("exec"):
                argv = list(handler.exec.command)
                result = await self._runtime.exec_sync(target.container_id, argv, timeout_s)
                return ProbeResult(result.exit_code == 0, result.output.strip() or f"exit code {result.exit_code}")
            if handler.HasField("grpc"):
                host, port = on_host(target.ip, handler.grpc.port)
                return await _ask_health(f"{host}:{port}", handler.grpc.service, timeout_s)
        except (ValueError, ContainerRuntimeError) as error:
            return ProbeResult(ok=False, message=str(error))
        return ProbeResult(
            ok=False, message="this kind of probe is not supported: want exec, grpc, httpGet or tcpSocket"
        )

    async def get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float) -> ProbeResult:
        """Send the HTTP GET request of a hook."""
        try:
            return await self._get(action, target, timeout_s)
        except ValueError as error:
            return ProbeResult(ok=False, message=str(error))

    async def _get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float) -> ProbeResult:
        scheme = (action.scheme or "HTTP").lower()
        url = f"{scheme}://{action.host or target.ip}:{target.port(action.port)}/{action.path.lstrip('/')}"
        headers = {"User-Agent": "kube-probe/quarterdeck", "Accept": "*/*"}
        headers.update((header.name, header.value) for header in action.httpHeaders)
        if self._http is None:
            # Do not reuse connections, because a probe tests whether the container accepts a *new* client.
            self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True, limit=0))
        at = url
        try:
            async with asyncio.timeout(timeout_s):
                for _ in range(_REDIRECTS_MAX + 1):
                    async with self._http.get(
                        _moved(at), headers=headers, allow_redirects=False, ssl=False
                    ) as response:
                        await response.content.read(_BODY_BYTES_MAX)
                        location = response.headers.get("Location", "") if 300 <= response.status < 400 else ""
                        at = urljoin(at, location)
                    # A redirect to another host counts as success, because the other host's health does not matter.
                    if not location or urlsplit(at).hostname != urlsplit(url).hostname:
                        ok = 200 <= response.status < 400
                        return ProbeResult(ok, "" if ok else f"HTTP probe failed with statuscode: {response.status}")
            return ProbeResult(ok=False, message=f'Get "{url}": stopped after {_REDIRECTS_MAX} redirects')
        except TimeoutError:
            return ProbeResult(ok=False, message=f'Get "{url}": no answer within {timeout_s:g} s')
        except (aiohttp.ClientError, OSError) as error:
            return ProbeResult(ok=False, message=f'Get "{url}": {_no_answer(error)}')


def _moved(url: str) -> str | URL:
    """Return the URL with the port at which the host serves it. Raises ValueError: the URL is invalid."""
    parsed = URL(url)
    _, port = on_host(parsed.host or "", parsed.port or 0)
    return url if port == (parsed.port or 0) else parsed.with_port(port)


async def _ask_health(address: str, service: str, timeout_s: float) -> ProbeResult:
    """Probe with gRPC's health protocol, without TLS. Each probe opens a new channel, because it tests whether the
    container accepts a new client."""
    options = (("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1))
    async with grpc.aio.insecure_channel(address, options=options) as channel:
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


async def _connect(host: str, port: int, timeout_s: float) -> ProbeResult:
    refused: OSError | None = None
    try:
        async with asyncio.timeout(timeout_s):
            # Try the addresses one by one, because asyncio would combine the errors of several addresses in one text.
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            for *_, address in found:
                try:
                    _, writer = await asyncio.open_connection(*on_host(str(address[0]), port))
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
