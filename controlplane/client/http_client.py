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
from controlplane.client.grpc_client import ATTEMPT_TIMEOUT_MS, TIMEOUT_MS
from controlplane.kube.errors import ApiError, ExpiredError, NotFoundError, UnavailableError
from controlplane.transport.tls import Reloader

__all__ = ["HttpClient"]

_PAUSE_S: Final = 0.1
#: A watch without data for this long ends, because its replica may be paused.
_SILENT_S: Final = 15.0
_EVENT_BYTES_MAX: Final = 16 << 20
_ERRORS: Final = {404: (NotFoundError, Code.NOT_FOUND), 410: (ExpiredError, Code.OUT_OF_RANGE)} | dict.fromkeys(
    (429, 502, 503, 504), (UnavailableError, Code.UNAVAILABLE)
)


class HttpClient:
    """Sends each request to the replica that has answered last, or else to the others. Use it as a context manager.

    All methods raise ApiError. A write is never sent again if it may have arrived; its outcome is then unknown.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        tls: Reloader | None,
        *,
        timeout_ms: int = TIMEOUT_MS,
        clock: Clock | None = None,
    ) -> None:
        self._urls = [f"http{'s' if tls else ''}://{endpoint}" for endpoint in endpoints]
        self._tls = tls
        self._timeout_s = timeout_ms / 1000
        self._clock = clock or SystemClock()
        timeout = aiohttp.ClientTimeout(connect=ATTEMPT_TIMEOUT_MS / 500, sock_read=_SILENT_S)
        self._http = aiohttp.ClientSession(timeout=timeout, read_bufsize=_EVENT_BYTES_MAX // 2, middlewares=(_once,))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self._http.close()

    async def ask(
        self, method: str, path: str, query: Mapping[str, str] = {}, accept: str = "", body: Any = None
    ) -> Any:
        """Return the answer to a request. ``path`` is quoted already. ``accept`` is preferred to plain JSON."""
        async with await self._open(method, path, query, accept, body) as response:
            try:
                return json.loads(await response.read())
            except (aiohttp.ClientError, TimeoutError, ValueError) as error:
                why = f"{response.url.origin()}: its answer is incomplete or not JSON"
                raise UnavailableError(Code.UNAVAILABLE, why, unknown_outcome=method != "GET") from error

    async def watch(self, path: str, query: Mapping[str, str], accept: str = "") -> AsyncIterator[Any]:
        """Yield the events of a watch until its connection ends."""
        async with await self._open("GET", path, {**query, "watch": "true"}, accept, None) as response:
            try:
                while (line := await response.content.readline()).endswith(b"\n"):
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        raise _error(event["object"].get("code"), event["object"])
                    yield event
            except (aiohttp.ClientError, TimeoutError):
                return  # the caller watches again from the last version, as after a regular end

    async def _open(
        self, method: str, path: str, query: Mapping[str, str], accept: str, body: Any
    ) -> aiohttp.ClientResponse:
        headers = {"Accept": f"{accept},application/json".lstrip(","), "User-Agent": "qd"}
        deadline_s, attempt = self._clock.monotonic() + self._timeout_s, 0
        while True:
            url = URL(self._urls[0] + path, encoded=True).with_query({name: one for name, one in query.items() if one})
            attempt_s = ATTEMPT_TIMEOUT_MS / 1000 * 2 ** min(attempt // len(self._urls), 3)
            try:
                async with asyncio.timeout(attempt_s if method == "GET" else self._timeout_s):
                    tls = self._tls.client if self._tls else True
                    response = await self._http.request(method, url, headers=headers, json=body, ssl=tls)
                    if response.status < 300:
                        return response
                    async with response:
                        failure = _error(response.status, _status(await response.read()))
                is_unsent = response.status == 429
            except (aiohttp.ClientError, TimeoutError) as error:
                failure = UnavailableError(Code.UNAVAILABLE, f"{self._urls[0]}: {str(error) or 'no answer in time'}")
                is_unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
            if not isinstance(failure, UnavailableError):
                raise failure
            failure.unknown_outcome = method != "GET" and not is_unsent
            if failure.unknown_outcome or self._clock.monotonic() >= deadline_s:
                raise failure
            self._urls.append(self._urls.pop(0))
            attempt += 1
            if attempt % len(self._urls) == 0:
                await self._clock.sleep(_PAUSE_S * attempt / len(self._urls))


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
    return kind(code, status.get("message") or f"status {http_code}", reason=status.get("reason", ""))
