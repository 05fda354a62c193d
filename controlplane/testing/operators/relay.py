"""The operator's own address of the API. It records the operator's requests, and lets an injection disturb them.

No other client uses this address, so faults hit only the operator. Answers are always JSON, which every client accepts.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Literal

import aiohttp
from aiohttp import web
from multidict import CIMultiDict, MultiDict
from yarl import URL

from controlplane.base.clock import run_until_first
from controlplane.base.event_loop.cancellation import shielded
from controlplane.kube.encoding.envelope import ENVELOPE, unpacked
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import ApiError
from controlplane.network.own_user import is_from_own_user
from controlplane.rest.request_parsing import path_attributes
from controlplane.testing.operators.records import ObjectName, OperatorCall
from controlplane.testing.replicas import InProcessReplicas
from controlplane.transport.ports.http_forwarding import RawResponse, end_to_end, splice, take_connection, wants_upgrade
from controlplane.transport.ports.listener import bind

__all__ = ["OperatorRelay", "RelayedRequest", "WatchEnd", "failure"]

#: A watch ends with the error 410, normally, or with a broken connection.
WatchEnd = Literal["expired", "closed", "broken"]

_BODY_BYTES_MAX: Final = 16 << 20
_CALLS_MAX: Final = 20_000
_UNSERVED_MAX: Final = 1_000
_MESSAGE_CHARS_MAX: Final = 500
_LOCK_KINDS: Final = ("Lease", "KopfPeering", "ClusterKopfPeering")
#: The annotation with which older operators use a ConfigMap or Endpoints as their lock.
_LOCK_ANNOTATION: Final = b"control-plane.alpha.kubernetes.io/leader"
_REASONS: Final = {
    409: "Conflict", 410: "Expired", 422: "Invalid", 429: "TooManyRequests", 500: "InternalError",
    503: "ServiceUnavailable", 504: "Timeout",
}  # fmt: skip


def _status(code: int, message: str) -> dict[str, Any]:
    head = {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure"}
    return head | {"message": message, "reason": _REASONS[code], "code": code}


def failure(code: int, message: str) -> web.Response:
    """Return an error as kube-apiserver sends it."""
    return web.json_response(_status(code, message), status=code, headers={"Retry-After": "1"} if code == 429 else None)


@dataclass(slots=True)
class RelayedRequest:
    """A request on its way. An injection may change ``query``. ``send`` passes the request on, and updates ``call``."""

    call: OperatorCall
    query: MultiDict[str]
    send: Callable[[], Awaitable[web.StreamResponse]] = field(init=False)


@dataclass(eq=False, slots=True)
class _Watch:
    kind: str
    end: asyncio.Future[WatchEnd]


class OperatorRelay:
    """Passes the operator's requests on to the cluster.

    Attributes:
        intercept: answers a request for a resource. If it returns None, the connection breaks.
        on_call: is told about each request when it has been answered.
        on_discovery: is told the path of each other request.
        unserved: the requests for kinds and versions that the API does not serve. Their ``name`` is the path.
        locks: the paths of the objects that the operator uses for leader election, and whether it has created them.
        pending: the number of requests that the cluster has not answered yet.
    """

    def __init__(self, replicas: InProcessReplicas, now_s: Callable[[], float]) -> None:
        self._replicas = replicas
        self._now_s = now_s
        self.url = ""
        self.step = 0
        self.calls: list[OperatorCall] = []
        self.unserved: list[OperatorCall] = []
        self.intercept: Callable[[RelayedRequest], Awaitable[web.StreamResponse | None]] = lambda one: one.send()
        self.on_call: Callable[[OperatorCall], None] = lambda call: None
        self.on_discovery: Callable[[str], None] = lambda path: None
        self.locks: dict[ObjectName, tuple[str, bool]] = {}
        self.pending = 0
        self._watches: set[_Watch] = set()
        self._held: dict[str, asyncio.Event] = {}
        self._exchanges: set[asyncio.Task[Any]] = set()
        self._listener: socket.socket | None = None
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
        )
        app = web.Application(client_max_size=_BODY_BYTES_MAX)
        app.router.add_route("*", "/{path:.*}", self._handle)
        self._runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1, access_log=None)

    async def start(self) -> None:
        await self._runner.setup()
        (self._listener,) = bind("127.0.0.1", 0, admits=is_from_own_user)
        await web.SockSite(self._runner, self._listener).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def stop(self) -> None:
        if self._listener is not None:
            # asyncio creates a connection's transport one turn after the accept, and fails if the server is closed.
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener = None
            await asyncio.sleep(0)
        for task in self._exchanges:
            task.cancel()
        await asyncio.gather(*self._exchanges, return_exceptions=True)
        await self._runner.cleanup()
        await self._http.close()

    # -- watches -------------------------------------------------------------------------------------------------------

    def watched(self) -> set[str]:
        """Return the kinds for which a watch is open."""
        return {watch.kind for watch in self._watches}

    def hold(self, kind: str) -> None:
        """Withhold the events of a kind, also from watches that are opened later."""
        self._held.setdefault(kind, asyncio.Event())

    def release(self) -> None:
        """Deliver the withheld events."""
        while self._held:
            self._held.popitem()[1].set()

    def end_watches(self, how: WatchEnd, kind: str = "") -> None:
        """End the watches of a kind, or all. Their withheld events are dropped."""
        for watch in [one for one in self._watches if kind in ("", one.kind)]:
            self._watches.remove(watch)
            watch.end.set_result(how)

    # -- requests ------------------------------------------------------------------------------------------------------

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        body = await request.read()
        relayed = RelayedRequest(self._describe(request, body), MultiDict(request.query))
        relayed.send = lambda: self._send(request, body, relayed)
        if not relayed.call.kind:  # discovery, or a kind that is not served
            self.on_discovery(request.path)
            answer = await relayed.send()
            is_unserved = answer.status == 404 and request.path.startswith(("/api/", "/apis/"))
            if is_unserved and len(self.unserved) < _UNSERVED_MAX:
                self.unserved.append(relayed.call._replace(code=404, name=request.path))
            return answer
        if not relayed.call.is_write:
            return await self._exchange(request, relayed)
        # A write that has arrived takes effect, even if its sender dies.
        task = asyncio.create_task(self._exchange(request, relayed))
        self._exchanges.add(task)
        task.add_done_callback(self._exchanges.discard)
        return await shielded(task)

    async def _exchange(self, request: web.Request, relayed: RelayedRequest) -> web.StreamResponse:
        response = await self.intercept(relayed)
        if response is None or not response.prepared:  # a stream is recorded when it begins
            self._record(relayed, 0 if response is None else response.status)
        if response is None and request.transport is not None:
            request.transport.abort()
        return web.Response() if response is None else response

    def _record(self, relayed: RelayedRequest, code: int) -> None:
        call = relayed.call._replace(code=code)
        if len(self.calls) < _CALLS_MAX:
            self.calls.append(call)
        self.on_call(call)

    def _describe(self, request: web.Request, body: bytes) -> OperatorCall:
        if not request.path.strip("/"):
            return OperatorCall(self._now_s(), self.step, "get", "", "", "", "", "")
        asked, version = path_attributes(request)
        served = self._replicas.one().app.api.served_kinds.at(f"{asked.group}/{version}".lstrip("/"), asked.resource)
        kind, name = served.kind if served and asked.resource else "", asked.name
        namespace = asked.namespace if served and served.namespaced else ""
        if asked.verb == "create" and not name:
            name = _name_in(body)
        target = ObjectName(kind, namespace, name)
        if asked.verb in ("create", "update", "patch") and (kind in _LOCK_KINDS or _LOCK_ANNOTATION in body):
            is_new = asked.verb == "create"
            self.locks.setdefault(target, (f"{request.path}/{name}" if is_new else request.path, is_new))
        streams_list = request.query.get("sendInitialEvents") == "true"
        return OperatorCall(
            *(self._now_s(), self.step, asked.verb, asked.group, asked.path, *target),
            may_be_stale=streams_list or (asked.verb == "list" and request.query.get("resourceVersion") == "0"),
            is_noise=kind in ("Event", *_LOCK_KINDS) or target in self.locks,
            is_dry_run="dryRun" in request.query,
        )

    async def _send(self, request: web.Request, body: bytes, relayed: RelayedRequest) -> web.StreamResponse:
        is_watch = relayed.call.verb == "watch"
        headers = _upstream_headers(request, upgrade=wants_upgrade(request) and not is_watch)
        url = URL(f"http://127.0.0.1:{self._replicas.port}{request.rel_url.raw_path}", encoded=True)
        revision = self._replicas.one().app.kv.revision
        try:
            self.pending += 1
            try:
                answer = await self._http.request(
                    request.method, url, params=relayed.query, data=body or None, headers=headers, allow_redirects=False
                )
            finally:
                self.pending -= 1
            async with answer:
                if answer.status == 101:
                    return await self._tunnel(request, answer, relayed)
                if is_watch and answer.status == 200:
                    return await self._watch(request, answer, relayed)
                if relayed.query.get("follow") in ("true", "True", "1"):
                    return await self._follow(request, answer, relayed)
                content = await answer.read()
        except aiohttp.ClientError:
            return failure(503, "the API server is not reachable")
        if relayed.call.is_write and answer.ok and not relayed.call.is_dry_run:
            relayed.call = _after_write(relayed.call, content, revision)
        if not answer.ok:
            relayed.call = relayed.call._replace(message=_message_in(content))
        kept = CIMultiDict((name, value) for name, value in end_to_end(answer.headers).items() if name != "Date")
        kept.popall("Content-Length", None)
        return web.Response(status=answer.status, body=content, headers=kept)

    async def _tunnel(
        self, request: web.Request, answer: aiohttp.ClientResponse, relayed: RelayedRequest
    ) -> web.StreamResponse:
        """Carry a connection of ``exec``, ``attach`` or ``port-forward``."""
        if (connection := take_connection(answer)) is None:
            return failure(503, "the API server has closed the connection")
        relayed.call = relayed.call._replace(changed=relayed.call.resource.endswith("/exec"))
        self._record(relayed, answer.status)
        client = RawResponse(answer.headers["Upgrade"], end_to_end(answer.headers))
        with suppress(OSError):  # a reset also ends the connection
            await client.prepare(request)
            await splice(client, *connection)
        return client

    async def _follow(
        self, request: web.Request, answer: aiohttp.ClientResponse, relayed: RelayedRequest
    ) -> web.StreamResponse:
        """Carry a log that the operator follows."""
        self._record(relayed, answer.status)
        response = web.StreamResponse(status=answer.status, headers={"Content-Type": answer.content_type})
        with suppress(OSError, aiohttp.ClientError):  # one side has disconnected
            await response.prepare(request)
            async for data in answer.content.iter_any():
                await response.write(data)
        return response

    async def _watch(
        self, request: web.Request, answer: aiohttp.ClientResponse, relayed: RelayedRequest
    ) -> web.StreamResponse:
        """Carry a watch, as JSON lines or, for Java's clients, as WebSocket messages."""
        socket = web.WebSocketResponse(compress=False) if wants_upgrade(request) else None
        response = web.StreamResponse(headers={"Content-Type": "application/json"}) if socket is None else socket
        watch = _Watch(relayed.call.kind, asyncio.get_running_loop().create_future())

        async def deliver(line: bytes) -> None:
            await (response.write(line + b"\n") if socket is None else socket.send_str(line.decode()))

        async def carry() -> None:
            async for line in _lines(answer):
                if (released := self._held.get(watch.kind)) is not None:
                    await released.wait()
                if watch.end.done():
                    return
                await deliver(line)

        self._watches.add(watch)
        self._record(relayed, answer.status)
        try:
            await response.prepare(request)
            await run_until_first(
                carry(), asyncio.wait({watch.end}), *([] if socket is None else [_until_closed(socket)])
            )
            how = watch.end.result() if watch.end.done() else "closed"
            if how == "expired":
                await deliver(
                    json.dumps({"type": "ERROR", "object": _status(410, "too old resource version")}).encode()
                )
        except OSError, aiohttp.ClientError:
            how = "broken"
        finally:
            self._watches.discard(watch)
        if how == "broken" and request.transport is not None:
            request.transport.abort()
        return response


def _upstream_headers(request: web.Request, *, upgrade: bool) -> CIMultiDict[str]:
    headers = end_to_end(request.headers)
    # Host stays, because the API compares it with the Origin that Java's clients send.
    for name in ("Content-Length", "Content-Encoding", "Accept-Encoding", "Expect"):
        headers.popall(name, None)
    if upgrade:
        headers.update({"Connection": "Upgrade", "Upgrade": request.headers["Upgrade"]})
    elif "Accept" in headers and not request.path.startswith("/openapi"):
        wanted = [one for one in headers["Accept"].split(",") if "protobuf" not in one and "cbor" not in one]
        headers["Accept"] = ",".join(wanted).strip() or "application/json"
    return headers


def _name_in(body: bytes) -> str:
    """Return the name of an object to create. A generated name gets a suffix that matches its pattern."""
    try:
        manifest = unpacked(body, drops_unknown=True) if body.startswith(ENVELOPE) else json.loads(body)
    except ApiError, ValueError:  # the API server will explain it
        return ""
    prefix = at(manifest, "metadata", "generateName")
    return str(at(manifest, "metadata", "name") or (f"{prefix}*" if prefix else ""))


def _message_in(answer: bytes) -> str:
    """Return the explanation in an error, which is a Status or plain text."""
    text = answer.decode(errors="replace")
    with suppress(ValueError):
        text = str(at(json.loads(text), "message") or text)
    return text.strip()[:_MESSAGE_CHARS_MAX]


def _after_write(call: OperatorCall, answer: bytes, revision: int) -> OperatorCall:
    """Add the outcome to a successful write. ``revision`` is that of the store before the write."""
    metadata = at(json.loads(answer), "metadata") if answer.startswith(b"{") else None
    version = str(at(metadata, "resourceVersion") or 0)
    is_newer = version.isdigit() and int(version) > revision
    removes = call.is_removal or at(metadata, "deletionTimestamp")
    name = at(metadata, "name") if call.verb == "create" and "/" not in call.resource else None
    return call._replace(changed=bool(is_newer or removes), name=name or call.name)


async def _until_closed(socket: web.WebSocketResponse) -> None:
    async for _ in socket:  # this also answers pings
        pass


async def _lines(answer: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    rest = b""
    async for data in answer.content.iter_any():
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            yield line
