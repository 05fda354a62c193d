"""Sends the request of an ``http`` activity, as Chaos Toolkit does. Redirects are followed, and no proxy is used."""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from chaos.cluster.addresses import resolve_url
from chaos.cluster.machine_cluster import require_machines
from chaos.cluster.undo import JSON, DeviationError, ImpossibleError
from chaos.experiment.providers import HttpCall, is_json
from chaos.run.trial import Trial
from chaos.workload.url_client import BODY_BYTES_MAX, failure_reason
from controlplane.base.security.https import verifying_context

__all__ = ["send"]

_REDIRECTS_MAX: Final = 30
#: The limit for a whole answer that keeps arriving, unless the timeouts are longer.
_TOTAL_S: Final = 300.0
#: Only these requests are repeated after they may have reached the server.
_IDEMPOTENT: Final = frozenset({"GET", "HEAD", "PUT", "DELETE", "OPTIONS", "TRACE"})


class _ClusterHosts(AbstractResolver):
    """Resolves the names of Services and the hosts of Ingress rules through the API, and other names through DNS."""

    def __init__(self, trial: Trial) -> None:
        self._trial = trial

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        cluster, resolved = self._trial.cluster, self._trial.resolved
        if (host, port) not in resolved:
            url = {80: f"http://{host}/", 443: f"https://{host}/"}.get(port, f"http://{host}:{port}/")
            namespace = cluster.target.workloads[0].namespace
            resolved[host, port] = await resolve_url(cluster.client, cluster.driver, url, namespace)
        if (address := resolved[host, port].address) is None:
            return await aiohttp.ThreadedResolver().resolve(host, port, family)
        return [ResolveResult(hostname=host, host=address[0], port=address[1], family=socket.AF_INET, proto=0, flags=0)]

    async def close(self) -> None:
        """Do nothing, because the resolver holds no resources."""

    def socket_for(self, info: aiohttp.AddrInfoType) -> socket.socket:
        """Return a socket. On test machines, that for a Service is in a client pod. Raises OSError."""
        family, kind, protocol, _, address = info
        inside = any(url.inside and url.address == address[:2] for url in self._trial.resolved.values())
        if not inside:
            return socket.socket(family, kind, protocol)
        machines = require_machines(self._trial.cluster.driver)
        *others, last = machines.present()
        for name in others:
            with suppress(OSError):  # the pod is missing for a moment, so the next machine sends the request
                return machines.socket_in_pod(name)
        return machines.socket_in_pod(last)


async def send(trial: Trial, call: HttpCall) -> dict[str, JSON]:
    """Return the ``status``, the ``headers`` and the ``body`` of the answer, whatever its status is.

    Raises:
        DeviationError: there was no complete answer.
        ImpossibleError: the headers or the arguments cannot be sent.
        ConfigError, ApiError: the host names a Service or an Ingress whose address is unknown.
    """
    retries = call.max_retries
    while True:
        try:
            return await _attempt(trial, call)
        except (aiohttp.ClientError, OSError) as error:
            unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
            if not retries or not (unsent or call.method in _IDEMPOTENT):
                raise DeviationError(f"{call.says}: {_reason(error)}") from error
            retries -= 1
        except ValueError as error:  # its text may quote a secret
            raise ImpossibleError(f"{call.says} cannot be sent; check its headers and arguments") from error


async def _attempt(trial: Trial, call: HttpCall) -> dict[str, JSON]:
    hosts, (connect_s, read_s) = _ClusterHosts(trial), call.timeouts_s
    tls = verifying_context(cafile=call.verify_tls) if isinstance(call.verify_tls, str) else call.verify_tls
    connector = aiohttp.TCPConnector(resolver=hosts, socket_factory=hosts.socket_for, ssl=tls)
    timeout = aiohttp.ClientTimeout(total=max(_TOTAL_S, connect_s + read_s), connect=connect_s, sock_read=read_s)
    url, headers, data = _request(call)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        session._retry_connection = False
        async with session.request(
            call.method, url, headers=headers, data=data, max_redirects=_REDIRECTS_MAX
        ) as answer:
            content = bytearray()
            async for chunk in answer.content.iter_any():
                content += chunk
                if len(content) > BODY_BYTES_MAX:
                    raise DeviationError(f"{call.says}: the answer is longer than {BODY_BYTES_MAX:,} bytes")
    fields = {str(name): ", ".join(answer.headers.getall(name)) for name in answer.headers}
    try:
        body: JSON = content.decode(answer.charset or "utf-8", errors="replace")
    except LookupError:  # the charset is unknown
        body = content.decode(errors="replace")
    if is_json(fields):
        with suppress(ValueError, RecursionError):  # the tolerance then sees the text
            body = json.loads(body)
    return {"status": answer.status, "headers": fields, "body": body}


def _request(call: HttpCall) -> tuple[URL, dict[str, str], bytes | None]:
    """Return the URL, the headers and the body. The arguments are the query of a GET, and the body of other methods."""
    url, headers, arguments = URL(call.url), dict(call.headers), call.arguments
    if arguments is None:
        return url, headers, None
    if call.method == "GET":
        return url.extend_query(parse_qsl(_encoded(arguments), keep_blank_values=True)), headers, None
    if is_json(headers):
        return url, headers, json.dumps(arguments, default=str).encode()
    if isinstance(arguments, dict) and "content-type" not in map(str.lower, headers):
        headers["Content-Type"] = "application/x-www-form-urlencoded"
    return url, headers, _encoded(arguments).encode()


def _encoded(arguments: str | dict[str, Any]) -> str:
    if isinstance(arguments, str):
        return arguments
    return urlencode({name: value for name, value in arguments.items() if value is not None}, doseq=True)


def _reason(error: Exception) -> str:
    """Describe an error. aiohttp's own texts may contain the query of the URL."""
    if isinstance(error, TimeoutError):
        return "no answer within the timeout"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return "the certificate is not trusted; set verify_tls to false, or to the file of its CA"
    if isinstance(error, aiohttp.ClientConnectorError):
        return failure_reason(error.os_error)
    if isinstance(error, aiohttp.TooManyRedirects):
        return f"more than {_REDIRECTS_MAX} redirects"
    return f"no complete answer ({type(error).__name__})"
