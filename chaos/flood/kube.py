"""A client of Kubernetes' HTTP API that works with our replicas and with kube-apiserver, and survives a dead server."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from itertools import cycle
from typing import Any, Final

import aiohttp

__all__ = ["KubeClient", "ListExpiredError", "RequestFailedError", "kube_client"]

#: Time limit for a request, including its retries.
_REQUEST_S: Final = 60.0
#: The shortest pause before a retry. The pause grows to a tenth of the request's age, but at most to the second value.
#: So retries hardly lengthen a measured delay, and do not keep a server overloaded.
_RETRY_S: Final = 0.01
_PATIENT_RETRY_S: Final = 1.0
_PAGE: Final = 500
_CREATORS: Final = 8
#: The most connections to each server.
_CONNECTIONS_MAX: Final = 100
#: An unused connection stays open for this time, as in client-go.
_IDLE_S: Final = 90.0
#: A client that connects gradually adds one connection to a server in this time.
_CONNECT_PAUSE_S: Final = 0.2
#: The answers to a repeated request which show that an earlier attempt has succeeded.
_ALREADY_DONE: Final = {"POST": 409, "DELETE": 404}
_GONE: Final = 410
_TOO_MANY_REQUESTS: Final = 429


class RequestFailedError(RuntimeError):
    """The server refused a request, or no server answered in time."""


class ListExpiredError(RequestFailedError):
    """The revision of a list was compacted before its last page was read."""


class _GradualConnections:
    """Lets requests wait for an open connection, and slowly adds connections while all are in use. Otherwise each
    request that is late would open one, and the handshakes would make further requests late."""

    def __init__(self) -> None:
        #: These map a server to its free connections, and to the time at which it got the last one.
        self._free: dict[object, asyncio.Semaphore] = {}
        self._added_s: dict[object, float] = {}

    async def __call__(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        server, now_s = request.url.host_port_subcomponent, asyncio.get_running_loop().time()
        free = self._free.setdefault(server, asyncio.Semaphore())
        if free.locked() and now_s >= self._added_s.get(server, 0.0) + _CONNECT_PAUSE_S:
            self._added_s[server] = now_s
            free.release()
        async with free:
            try:
                return await send(request)
            except aiohttp.ClientConnectorError:  # the server is down, so its connections are gone
                self._free.pop(server, None)
                raise


class KubeClient:
    """Sends each attempt to the next server, in turn. A ``patient`` client is for overloaded servers: its requests
    have no time limit, and it pauses for a second between attempts.

    Attributes:
        limit_s: the time limit of a request, including its retries, or None.
    """

    def __init__(self, session: aiohttp.ClientSession, urls: Iterable[str], *, patient: bool = False) -> None:
        self._session = session
        self.limit_s = None if patient else _REQUEST_S
        self._retry_s = _PATIENT_RETRY_S if patient else _RETRY_S
        self._urls = cycle(urls)

    async def get(self, path: str, **query: str) -> Any:
        """Read an object or a list."""
        return json.loads(await self.request("GET", path, query=query))

    async def items(self, path: str) -> AsyncIterator[Any]:
        """Yield all objects of a collection, page by page."""
        query = {"limit": str(_PAGE)}
        while True:
            page = await self.get(path, **query)
            for item in page["items"]:
                yield item
            if not (token := page["metadata"].get("continue")):
                return
            query["continue"] = token

    async def create(self, path: str, objects: Iterable[Mapping[str, Any]]) -> None:
        """Create objects, a few at a time."""
        waiting = iter(objects)

        async def create_next() -> None:
            for body in waiting:
                await self.request("POST", path, body)

        await asyncio.gather(*(create_next() for _ in range(_CREATORS)))

    async def request(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, query: Mapping[str, str] | None = None
    ) -> bytes:
        """Send a request until a server answers it, and return the answer. If a repeated create finds its object, or a
        repeated delete does not, an earlier attempt has succeeded.

        Raises:
            RequestFailedError: the request was refused, or was not answered in time.
        """
        trouble, began_s = "", time.monotonic()
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else None
        try:
            async with asyncio.timeout(self.limit_s):
                while True:
                    url = next(self._urls) + path
                    try:
                        async with self._session.request(
                            method, url, json=body, params=query, headers=headers
                        ) as answer:
                            text = await answer.read()
                    except aiohttp.ClientError as error:
                        trouble = f"{type(error).__name__}: {error}"
                    else:
                        if answer.ok or (trouble and answer.status == _ALREADY_DONE.get(method)):
                            return text
                        trouble = f"status {answer.status}: {text[:300].decode(errors='replace')}"
                        if answer.status == _GONE:
                            raise ListExpiredError(f"{method} {path} was refused with {trouble}")
                        if answer.status < 500 and answer.status != _TOO_MANY_REQUESTS:
                            raise RequestFailedError(f"{method} {path} was refused with {trouble}")
                    await asyncio.sleep(min(_PATIENT_RETRY_S, max(self._retry_s, (time.monotonic() - began_s) / 10)))
        except TimeoutError as error:
            why = f"{method} {path} got no answer in {self.limit_s} s. {trouble}"
            raise RequestFailedError(why.strip()) from error

    async def watch(self, path: str) -> AsyncGenerator[tuple[str, Any]]:
        """Yield the type and the object of all events, starting with the existing objects. A broken watch continues on
        the next server. It starts again with the existing objects if its revision was compacted."""
        version = ""
        while True:
            try:
                query = {"watch": "1", "resourceVersion": version}
                async with self._session.get(next(self._urls) + path, params=query, raise_for_status=True) as answer:
                    async for line in answer.content:
                        if not line.endswith(b"\n"):
                            break
                        event = json.loads(line)
                        if event["type"] == "ERROR":
                            version = "" if event["object"].get("code") == _GONE else version
                            break
                        version = event["object"]["metadata"]["resourceVersion"]
                        yield event["type"], event["object"]
            except aiohttp.ClientResponseError as error:
                version = "" if error.status == _GONE else version
            except aiohttp.ClientError:
                pass  # the server has died, so ask the next one
            await asyncio.sleep(max(10 * _RETRY_S, self._retry_s))


@asynccontextmanager
async def kube_client(
    urls: Iterable[str], tls: ssl.SSLContext | None, *, connects_gradually: bool = False, patient: bool = False
) -> AsyncIterator[KubeClient]:
    """Connect to these servers. With ``connects_gradually``, a slow server causes no burst of handshakes."""
    async with aiohttp.ClientSession(
        # Under a common limit, an attempt at a dead server waits for as long as the other servers are busy.
        connector=aiohttp.TCPConnector(
            ssl=tls or False, limit=0, limit_per_host=_CONNECTIONS_MAX, keepalive_timeout=_IDLE_S
        ),
        skip_auto_headers=["Accept-Encoding"],
        timeout=aiohttp.ClientTimeout(),
        middlewares=[_GradualConnections()] if connects_gradually else [],
    ) as session:
        yield KubeClient(session, urls, patient=patient)
