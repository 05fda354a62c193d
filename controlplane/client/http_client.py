"""A client of Kubernetes' HTTP API with several replicas, for programs that handle objects of any kind as JSON."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Final, Self

import aiohttp
from yarl import URL

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand, SystemRand
from controlplane.base.timing.backoff import Backoff
from controlplane.client.grpc_client import ATTEMPT_TIMEOUT_MS, TIMEOUT_MS
from controlplane.client.operator_client import OperatorClient
from controlplane.kube.errors import ApiError, ExpiredError, NotFoundError, UnavailableError, bad_request
from controlplane.transport.tls import Reloader

__all__ = ["HttpClient"]

#: The first and the longest pause after all replicas have failed.
_PAUSE_S, _PAUSE_S_MAX = 0.1, 1.0
#: A watch without data for this long ends, because its replica may be paused.
_SILENT_S: Final = 15.0
_EVENT_BYTES_MAX: Final = 16 << 20
_ERRORS: Final = {404: (NotFoundError, Code.NOT_FOUND), 410: (ExpiredError, Code.OUT_OF_RANGE)} | dict.fromkeys(
    (429, 502, 503, 504), (UnavailableError, Code.UNAVAILABLE)
)


class HttpClient:
    """Sends each request to the replica that has answered last, or else to the others. Use it as a context manager.

    ``endpoints`` are client ports. If one serves only gRPC (``--grpc-front grpcio``), the client asks that replica for
    its metrics port, which serves the same HTTP API. All methods raise ApiError.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        tls: Reloader | None,
        *,
        timeout_ms: int = TIMEOUT_MS,
        clock: Clock | None = None,
        rand: Rand | None = None,
    ) -> None:
        self._endpoints = list(endpoints)
        #: The address of the metrics port for each endpoint that serves only gRPC.
        self._metrics_ports: dict[str, str] = {}
        self._rand = rand or SystemRand()
        self._tls = tls
        self._timeout_s = timeout_ms / 1000
        self._clock = clock or SystemClock()
        timeout = aiohttp.ClientTimeout(connect=ATTEMPT_TIMEOUT_MS / 500, sock_read=_SILENT_S)
        self._http = aiohttp.ClientSession(timeout=timeout, read_bufsize=_EVENT_BYTES_MAX // 2, middlewares=(_once,))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await self._http.close()

    async def ask(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] = {},
        accept: str = "",
        body: Any = None,
        *,
        is_repeatable: bool = False,
    ) -> Any:
        """Return the answer to a request. ``path`` is quoted already. ``accept`` is preferred to plain JSON.

        A write that may have arrived is sent again only if it ``is_repeatable``. The error of such a write has
        ``unknown_outcome`` set, also if a later attempt was refused.
        """
        if method != "GET" and "//" in f"{path}/":  # a DELETE with an empty name would delete the whole collection
            raise bad_request(f"the name or the namespace is empty in {path}: nothing was changed")
        response = await self._send(method, path, query, accept, body, is_repeatable=is_repeatable or method == "GET")
        try:
            return await response.json(content_type=None)
        except ValueError as error:
            why = f"{response.url.origin()}: its answer is not JSON"
            raise UnavailableError(Code.UNAVAILABLE, why, unknown_outcome=method != "GET") from error

    async def watch(self, path: str, query: Mapping[str, str], accept: str = "") -> AsyncIterator[Any]:
        """Yield the events of a watch until its connection ends."""
        async with await self._send(
            "GET", path, {**query, "watch": "true"}, accept, None, is_repeatable=True
        ) as response:
            try:
                while (line := await response.content.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        raise _error(event["object"].get("code"), event["object"])
                    yield event
            except aiohttp.ClientError, TimeoutError:
                return  # the caller watches again from the last version, as after a regular end

    async def _send(
        self, method: str, path: str, query: Mapping[str, str], accept: str, body: Any, *, is_repeatable: bool
    ) -> aiohttp.ClientResponse:
        """Try the replicas in turn. Return the first successful response, with its body read unless it is a watch."""
        headers = {"Accept": f"{accept},application/json".lstrip(","), "User-Agent": "qd"}
        query = {name: value for name, value in query.items() if value}
        backoff = Backoff(self._rand, base_s=_PAUSE_S, cap_s=_PAUSE_S_MAX)
        deadline_s, attempt, is_unknown = self._clock.monotonic() + self._timeout_s, 0, False
        while True:
            endpoint = self._endpoints[0]
            origin = f"http{'s' if self._tls else ''}://{self._metrics_ports.get(endpoint, endpoint)}"
            url = URL(origin + path, encoded=True).with_query(query)
            attempt_s = ATTEMPT_TIMEOUT_MS / 1000 * 2 ** min(attempt // len(self._endpoints), 3)
            try:
                async with asyncio.timeout(attempt_s if is_repeatable else self._timeout_s):
                    tls = self._tls.client if self._tls else True
                    response = await self._http.request(method, url, headers=headers, json=body, ssl=tls)
                if response.status < 300 and "watch" in query:
                    return response
                data = await response.read()
                if response.status < 300:
                    return response
                failure, is_unsent = _error(response.status, _status(data)), response.status == 429
            except (aiohttp.ClientError, TimeoutError) as error:
                failure = UnavailableError(Code.UNAVAILABLE, f"{origin}: {str(error) or 'no answer in time'}")
                is_unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
                # A metrics port that has failed is forgotten, because the client port may work after all.
                was_client_port = self._metrics_ports.pop(endpoint, None) is None
                is_suspect = was_client_port and is_repeatable and _may_serve_only_grpc(error)
                if is_suspect and (address := await self._find_metrics_port(endpoint, attempt_s)):
                    self._metrics_ports[endpoint] = address
                    is_unknown |= method != "GET" and not is_unsent
                    continue
            is_final = not isinstance(failure, UnavailableError)
            is_unknown |= method != "GET" and not is_unsent and not is_final
            failure.unknown_outcome, left_s = is_unknown, deadline_s - self._clock.monotonic()
            if is_final or (is_unknown and not is_repeatable) or left_s <= 0:
                raise failure
            self._endpoints.append(self._endpoints.pop(0))
            attempt += 1
            if attempt % len(self._endpoints) == 0:
                await self._clock.sleep(min(backoff.next_s(failure.retry_after_s), left_s))

    async def _find_metrics_port(self, endpoint: str, timeout_s: float) -> str:
        """Ask a replica over gRPC for the address of its metrics port. Empty if it does not answer."""
        try:
            async with OperatorClient(endpoint, timeout_ms=int(timeout_s * 1000), credentials=self._tls) as operator:
                status = await operator.status()
        except ApiError:  # the caller reports why its own request has failed
            return ""
        own = next((one for one in status.members if one.name == status.name), None)
        if own is None or not own.metrics_endpoint:
            return ""
        host, port = split_address(own.metrics_endpoint)
        # Keep the user's name for the machine, because the replica's own address may not be reachable from here.
        is_same_host = own.client_endpoint and split_address(own.client_endpoint)[0] == host
        return f"{endpoint.rpartition(':')[0]}:{port}" if is_same_host else own.metrics_endpoint


def _may_serve_only_grpc(error: Exception) -> bool:
    """Whether the server has accepted the connection, and then has closed it or has not answered in HTTP/1."""
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
    return not isinstance(cause, TimeoutError | ConnectionRefusedError)


async def _once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a DELETE after a broken connection. It could hit a new object with the same name."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise error if isinstance(error, aiohttp.ClientConnectorError) else aiohttp.ClientError(error) from None


def _status(body: bytes) -> Any:
    try:
        found = json.loads(body)
    except ValueError:
        found = None
    return found if isinstance(found, dict) else {"message": body[:200].decode(errors="replace").strip()}


def _error(http_code: int, status: Mapping[str, Any]) -> ApiError:
    kind, code = _ERRORS.get(http_code, (ApiError, Code.UNKNOWN))
    message, pause_s = (
        status.get("message") or f"status {http_code}",
        (status.get("details") or {}).get("retryAfterSeconds"),
    )
    return kind(code, message, reason=status.get("reason", ""), retry_after_s=pause_s or 0)
