"""Flow control for HTTP requests: their wait before they are served, the limit on open streams, and the debug paths."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from aiohttp import web

from controlplane.api.access.gate import Access
from controlplane.api.flow.control import FlowControl
from controlplane.api.flow.queues import RequestClass
from controlplane.api.flow.report import DUMP_PREFIX, DUMPS, dump
from controlplane.api.request import Request
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.limits import UNREAD_S_MAX
from controlplane.base.security.identity import ADMINS
from controlplane.kube.errors import ApiError
from controlplane.kube.users import AUTHENTICATED, UserInfo
from controlplane.rest import request_parsing
from controlplane.rest.request_parsing import REQUEST
from controlplane.transport.ports.http import name_caller
from controlplane.transport.ports.slow_readers import unsent_bytes, while_progressing

__all__ = ["DUMP_PATHS", "HttpFlow"]

DUMP_PATHS: Final = tuple(DUMP_PREFIX + name for name in DUMPS)
#: The headers that name the FlowSchema and the priority level of a request.
FLOW_HEADERS: Final = web.RequestKey("flow", dict[str, str])
#: Subresources whose requests last as long as the client wants. They wait for their start, but keep no seat.
_LONG_RUNNING: Final = ("log", "exec", "attach", "portforward", "proxy")
#: The assumed size of a body whose length is not announced.
_UNKNOWN_BODY_BYTES: Final = 256 * 1024
#: The open watches and followed logs of a replica. Callers with few of them have a reserve beyond the first number.
_STREAMS_MAX, _RESERVED_STREAMS, _FEW_STREAMS = 10_000, 2_000, 200
_UNCHECKED: Final = UserInfo("system:unsecured", (ADMINS, AUTHENTICATED))


def _headers(request_class: RequestClass) -> dict[str, str]:
    return {
        "X-Kubernetes-PF-FlowSchema-UID": request_class.flow.schema_uid,
        "X-Kubernetes-PF-PriorityLevel-UID": request_class.flow.level.limits.uid,
    }


class HttpFlow:
    """Passes HTTP requests through flow control. Without ``access``, all callers count as one administrator."""

    def __init__(self, control: FlowControl, access: Access | None, clock: Clock) -> None:
        self._control = control
        self._access = access
        self._clock = clock
        #: The number of open streams, in all and by caller.
        self._streams = 0
        self._streams_of: Counter[str] = Counter()

    async def enter(self, request: web.Request) -> None:
        """Wait until a request may start. Its body is not read before.

        Raises:
            ApiError: TooManyRequests, or the parameter ``timeout`` is invalid.
        """
        traced, query = request[REQUEST], request.query
        user = await self._user(traced)
        name_caller(request, user.name)
        operation, variant = request_parsing.path_attributes(request)[0], None
        if operation.url:  # any caller can invent paths, and each would be a class of its own
            operation = operation._replace(url="/".join(operation.url.split("/")[:4])[:128])
        elif operation.verb in ("list", "watch"):
            is_partial = bool(query.get("labelSelector") or query.get("fieldSelector") or query.get("limit"))
            variant = is_partial, query.get("resourceVersion", "") in ("", "0") or "sendInitialEvents" in query
        is_long = operation.subresource in _LONG_RUNNING or (
            operation.url.startswith("/v3") and "/kv/" not in operation.url
        )
        timeout_s = None if is_long or operation.verb == "watch" else request_parsing.timeout_s(request)
        size_bytes = (request.content_length or _UNKNOWN_BODY_BYTES) if request.body_exists and not is_long else 0
        request_class = self._control.classify(
            user, operation, is_list=operation.url.endswith("/kv/range"), variant=variant
        )
        request[FLOW_HEADERS] = _headers(request_class)
        size_bytes = min(size_bytes, request.client_max_size)
        traced.ticket = self._control.start_now(request_class, size_bytes)
        if traced.ticket is None:
            traced.begin_step("queue")
            traced.ticket = await self._control.wait(request_class, size_bytes, timeout_s)
            traced.restart_deadline()
            traced.begin_step("authentication")
        if is_long:
            traced.leave_flow_control()

    async def headers(self, request: Request) -> dict[str, str]:
        """Return the headers for a request that takes no seat."""
        return _headers(self._control.classify(await self._user(request), request.operation))

    async def _user(self, request: Request) -> UserInfo:
        return _UNCHECKED if self._access is None else await self._access.flow_user(request)

    async def finish(self, request: web.Request, response: web.StreamResponse) -> None:
        """Complete the headers of an answer. Send a list now, so that its memory counts until the client has it."""
        if response.prepared:
            return
        response.headers.update(request.get(FLOW_HEADERS, {}))
        ticket = request[REQUEST].ticket
        if ticket is None or not ticket.request_class.answer_bytes:
            return
        ticket.free_seats()
        request[REQUEST].begin_step("queue")  # the client's pace is no slowness of the replica
        try:
            with suppress(ConnectionError):  # the client has disconnected
                async with while_progressing(partial(_progress, request), UNREAD_S_MAX):
                    await response.prepare(request)
                    await response.write_eof()
        except TimeoutError:
            if request.transport is not None:
                request.transport.abort()

    @contextmanager
    def stream(self, request: web.Request, response: web.StreamResponse) -> Iterator[None]:
        """Count an open watch or followed log. Raises ApiError (TooManyRequests) if there are too many."""
        ticket = request[REQUEST].ticket
        caller = "" if ticket is None else ticket.request_class.caller
        own = self._streams_of[caller]
        if self._streams >= _STREAMS_MAX + (_RESERVED_STREAMS if own < _FEW_STREAMS else 0):
            text = f"{self._streams} watches and logs are open on this API server, {own} of them by this caller"
            raise ApiError(Code.RESOURCE_EXHAUSTED, text, reason="TooManyRequests", retry_after_s=10)
        response.headers.update(request.get(FLOW_HEADERS, {}))
        self._streams += 1
        self._streams_of[caller] += 1
        try:
            yield
        finally:
            self._streams -= 1
            self._streams_of[caller] -= 1
            if not self._streams_of[caller]:
                del self._streams_of[caller]

    async def dump(self, request: web.Request) -> web.Response:
        """Answer one of :data:`DUMP_PATHS`. Raises ApiError if the caller may not read it."""
        if self._access is not None:
            await self._access.check_user(request[REQUEST])
        return web.Response(text=dump(DUMPS[request.path.removeprefix(DUMP_PREFIX)](self._control, self._clock)))


def _progress(request: web.Request) -> tuple[int, int]:
    """Return a value that changes whenever the client reads a part of the answer."""
    return request.writer.output_size, 0 if request.transport is None else unsent_bytes(request.transport)
