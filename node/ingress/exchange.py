"""One attempt to pass a request on to an endpoint, and its answer back. Bodies are streamed in both directions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from aiohttp import web
from aiohttp.http import HttpProcessingError
from multidict import CIMultiDict

from controlplane.base.clock import run_until_first
from controlplane.transport.ports.http_forwarding import RawParser, options_of
from node.ingress.answers import AnswerHead, BadAnswerError
from node.ingress.connections import BackendConnection, ConnectionPool, reset_on_close
from node.ingress.headers import encoded, headers_for_client, upgrades_of
from node.proxy.balancer import Endpoint

__all__ = ["Exchange", "SentResponse", "is_repeatable"]

#: A client that waits for ``100 Continue`` gets it after this time, because some backends never send it.
CONTINUE_S = 1.0
#: The maximum number of interim answers to one request.
INTERIM_MAX: Final = 100
#: RFC 9110, section 9.2.1.
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})


def is_repeatable(request: web.BaseRequest) -> bool:
    """Return whether a request may be sent again although an endpoint may have got it."""
    return request.method in _SAFE_METHODS and not request.body_exists


class SentResponse(web.StreamResponse):
    """Tells aiohttp that the answer has been written. aiohttp itself would add headers and change their bytes."""

    def __init__(self, *, keep_alive: bool) -> None:
        super().__init__()
        self._keeps_alive = keep_alive

    @property
    def keep_alive(self) -> bool:
        return self._keeps_alive

    async def prepare(self, request: web.BaseRequest) -> None:
        pass

    async def write_eof(self, data: bytes = b"") -> None:
        pass


class Exchange:
    """A request at one endpoint. If :meth:`run` fails, the attributes say how far the request has come.

    Args:
        headers: the headers for the backend.
        idle_s: the longest time without progress. Upgraded connections have no such limit.
        on_status: is called when the client gets the status of the final answer.
    """

    def __init__(
        self,
        request: web.BaseRequest,
        headers: CIMultiDict[str],
        endpoint: Endpoint,
        idle_s: float,
        on_status: Callable[[int], None],
    ) -> None:
        self.request = request
        self.endpoint = endpoint
        #: The endpoint may have got the request.
        self.is_sent = False
        #: The connection came from the pool.
        self.is_reused = False
        #: The client has got the head of the final answer.
        self.is_passed_on = False
        #: :meth:`abandon` has ended the exchange.
        self.is_abandoned = False
        self._headers = headers
        self._on_status = on_status
        self._idle_s: float | None = idle_s
        self._deadline = asyncio.timeout(None)
        self._connection: BackendConnection | None = None
        self._awaits_continue = request.version >= (1, 1) and "100-continue" in options_of(request.headers, "Expect")

    @property
    def can_move(self) -> bool:
        """Whether another endpoint may get the request instead."""
        is_answered = self._connection is not None and self._connection.received > 0
        return not self.is_sent or (is_repeatable(self.request) and not is_answered)

    def abandon(self) -> None:
        """Make :meth:`run` raise TimeoutError. A request that has not been sent yet is never sent."""
        self.is_abandoned = True
        if not self._deadline.expired():
            self._deadline.reschedule(0)

    async def run(self, pool: ConnectionPool, *, connect_s: float, may_reuse: bool) -> SentResponse:
        """Send the request and pass its answer on. Raises OSError, which is a TimeoutError at a time limit."""
        # A backend may close an idle connection at any time. Requests that cannot be repeated get a new one.
        is_pooled = is_repeatable(self.request) and "Upgrade" not in self._headers
        reused = pool.take(self.endpoint) if is_pooled and may_reuse else None
        self.is_reused = reused is not None
        connection = self._connection = reused or BackendConnection(self.endpoint)
        try:
            async with self._deadline:
                if reused is None:
                    self._deadline.reschedule(asyncio.get_running_loop().time() + connect_s)
                    await connection.connect(pool.gate)
                if self.is_abandoned:
                    raise TimeoutError
                self._note_progress()
                self.is_sent = True
                response, is_clean = await self._exchange(connection, closes=not is_pooled)
        except BaseException:
            connection.close(reset=self.is_abandoned)
            if self.is_passed_on:
                self._reset_client()  # a partial answer must not look complete
            raise
        if is_pooled and is_clean:
            pool.put(connection)
        else:
            connection.close()
        return response

    def _note_progress(self) -> None:
        if not self.is_abandoned and not self._deadline.expired():
            self._deadline.reschedule(
                None if self._idle_s is None else asyncio.get_running_loop().time() + self._idle_s
            )

    def _reset_client(self) -> None:
        if (transport := self.request.transport) is not None:
            if (client := transport.get_extra_info("socket")) is not None:
                reset_on_close(client)
            transport.abort()

    async def _exchange(self, connection: BackendConnection, *, closes: bool) -> tuple[SentResponse, bool]:
        """Return the response, and whether the connection can take another request."""
        request, headers = self.request, self._headers.copy()
        if closes:
            headers.setdefault("Connection", "close")
        await connection.send(encoded(f"{request.method} {request.raw_path} HTTP/1.1", headers))
        # A backend may answer before it has read the body, or without reading it.
        upload = asyncio.create_task(self._upload(connection)) if request.body_exists else None
        try:
            head = await self._read_final_head(connection)
            if head.status != 101:
                return await self._pass_on(connection, head)
            if upload is not None:
                await upload
            return await self._switch(connection, head), False
        finally:
            if upload is not None:
                upload.cancel()
                await asyncio.wait([upload])

    async def _upload(self, connection: BackendConnection) -> None:
        body, is_chunked = self.request.content, "Transfer-Encoding" in self._headers
        timer = asyncio.get_running_loop().call_later(CONTINUE_S, self._continue)
        try:
            while data := await body.readany():
                self._note_progress()
                if not await _try_send(connection, _chunk(data) if is_chunked else data):
                    return
            if is_chunked:
                await _try_send(connection, b"0\r\n\r\n")
        except web.RequestPayloadError, HttpProcessingError, OSError:  # the client's body is invalid or incomplete
            self._reset_client()
        finally:
            timer.cancel()

    def _continue(self) -> None:
        if self._awaits_continue and (transport := self.request.transport) is not None and not transport.is_closing():
            transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self._awaits_continue = False

    async def _read_final_head(self, connection: BackendConnection) -> AnswerHead:
        for _ in range(INTERIM_MAX + 1):
            head = await connection.read_head()
            self.is_abandoned = False  # the machine has answered at the last moment
            self._note_progress()
            if head.status == 100 or 200 <= head.status < 300:
                self._continue()
            if head.status >= 200 or head.status == 101:
                self._awaits_continue = False
                return head
            if head.status != 100 and self.request.version >= (1, 1):
                await self._write_head(head, headers_for_client(head))
        raise BadAnswerError(f"the endpoint has sent more than {INTERIM_MAX} interim answers")

    async def _write_head(self, head: AnswerHead, headers: CIMultiDict[str]) -> None:
        status_line = f"HTTP/1.{min(self.request.version.minor, 1)} {head.status} {head.reason}"
        await self.request.writer.write(encoded(status_line, headers))

    async def _pass_on(self, connection: BackendConnection, head: AnswerHead) -> tuple[SentResponse, bool]:
        request, headers = self.request, headers_for_client(head)
        has_body = request.method != "HEAD" and head.status not in (204, 304)
        is_open_ended = has_body and head.length is None
        is_chunked = is_open_ended and request.version >= (1, 1)
        keep_alive = request.keep_alive and request.content.is_eof() and is_chunked == is_open_ended
        if is_chunked:
            headers["Transfer-Encoding"] = "chunked"
            headers.extend(("Trailer", names) for names in head.headers.getall("Trailer", ()))
        if not keep_alive or request.version < (1, 1):
            headers["Connection"] = "keep-alive" if keep_alive else "close"
        self.is_passed_on = True
        self._on_status(head.status)
        await self._write_head(head, headers)
        if has_body:
            async for data in connection.read_body(head):
                await request.writer.write(_chunk(data) if is_chunked else data)
                self._note_progress()
        if is_chunked:
            await request.writer.write(encoded("0", connection.trailers))
        await request.writer.drain()
        return SentResponse(keep_alive=keep_alive), head.keeps_alive and _has_ended(head, request.method)

    async def _switch(self, connection: BackendConnection, head: AnswerHead) -> SentResponse:
        request, chosen = self.request, options_of(head.headers, "Upgrade")
        if not chosen or not chosen <= upgrades_of(request) or request.transport is None:
            raise BadAnswerError("the endpoint has switched to a protocol that the client did not ask for")
        client: Any = RawParser(request.transport)
        request.protocol.set_parser(client)
        headers = headers_for_client(head)
        headers.update({"Connection": "Upgrade", "Upgrade": head.headers["Upgrade"]})
        self.is_passed_on, self._idle_s = True, None
        self._on_status(head.status)
        self._note_progress()
        await self._write_head(head, headers)

        async def to_backend() -> None:
            while data := await client.receive():
                await _try_send(connection, data)  # the end of the endpoint's data may still be on its way

        async def to_client() -> None:
            while data := await connection.receive():
                await request.writer.write(data)

        await run_until_first(to_backend(), to_client())
        return SentResponse(keep_alive=False)


def _has_ended(head: AnswerHead, method: str) -> bool:
    """Return whether no more bytes can follow an answer that has been passed on. Some backends send a body although
    HTTP forbids one, and the next client would get it as its answer."""
    if head.status in (204, 304):
        return not (head.length or head.is_chunked)
    if method == "HEAD":
        return head.length == 0
    return head.length is not None or head.is_chunked


async def _try_send(connection: BackendConnection, data: bytes) -> bool:
    """Return False if the endpoint takes no more bytes. Its answer, or the lack of one, tells the client why."""
    with suppress(OSError):
        await connection.send(data)
        return True
    return False


def _chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)
