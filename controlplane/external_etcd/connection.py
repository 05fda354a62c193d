"""Calls to the members of an etcd cluster. Each call is a single attempt, and a failure switches to another member for
the next one.

Calls are not repeated here, because only the caller knows which calls may be repeated. Every failure becomes a
StatusError. For a write, ``unknown_outcome`` is set unless it is certain that the write did not happen.

A connection is prepared before its first call: it gets a token, and passes the check of ``continuity``. etcd checks a
password with a deliberately slow algorithm. So all callers share each preparation, and it continues if they give up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.rand import Rand
from controlplane.external_etcd import metrics
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.revisions import add_offset, lowered
from controlplane.pb.etcd import rpc_pb2
from controlplane.store.errors import USER_EMPTY_TEXT
from controlplane.transport.h2.client import ClientCall, ClientConnection

#: Error codes after which another attempt, at another member, may succeed.
RETRIED: Final = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED})
#: etcd's errors for an invalid token. By default, a token expires after five idle minutes.
_STALE_TOKEN: Final = ("etcdserver: invalid auth token", "etcdserver: revision of auth store is old")
#: A member without a leader refuses a call with this text before it does anything.
_NO_LEADER: Final = "etcdserver: no leader"
_AUTH_IS_OFF: Final = "etcdserver: authentication is not enabled"
_AUTHENTICATE_TIMEOUT_S: Final = 30.0
_CHECK_TIMEOUT_S: Final = 5.0
#: The path and the type of the response, by the name of each method.
_METHODS: Final = {
    method.name: (f"/{service.full_name}/{method.name}", getattr(rpc_pb2, method.output_type.name))
    for service in rpc_pb2.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}

#: Sends a request to a method of one member, with etcd's own revisions.
RawCall = Callable[[str, Any], Awaitable[Any]]


class _Link:
    """One connection to a member, and its token. A token from before a restore would make etcd hang, so no token
    outlives its connection."""

    def __init__(self, endpoint: str, config: StoreConfig) -> None:
        self.http2 = ClientConnection(endpoint, config.tls_context())
        self.token = ""
        self._config = config
        self._steps: dict[str, asyncio.Task[None]] = {}
        self._done: set[str] = set()
        self._headers: dict[str, bytes] = {}

    async def prepare(self, check: Callable[[_Link], Coroutine[Any, Any, None]] | None, timeout_s: float) -> None:
        """Raises StatusError. The caller's own request was not sent then."""
        if "token" in self._done and (check is None or "check" in self._done):
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._once("connect", self.http2.connect)
                await self._once("token", self._authenticate)
                if check is not None:
                    await self._once("check", partial(check, self))
        except TimeoutError:
            raise StatusError(Code.DEADLINE_EXCEEDED, f"{self.http2.endpoint} did not respond in time") from None
        except StatusError as error:
            raise StatusError(error.code, error.message) from error

    async def _once(self, name: str, step: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if name in self._done:
            return
        if (task := self._steps.get(name)) is None:
            task = self._steps[name] = asyncio.create_task(step(), name=f"store-{name}")
            task.add_done_callback(partial(self._note_ended, name))
        await asyncio.wait({task})
        if task.cancelled():
            raise StatusError(Code.UNAVAILABLE, f"the connection to {self.http2.endpoint} was closed")
        task.result()

    def _note_ended(self, name: str, task: asyncio.Task[None]) -> None:
        del self._steps[name]
        if not task.cancelled() and task.exception() is None:
            self._done.add(name)

    async def _authenticate(self) -> None:
        if not self._config.user:
            return
        request = rpc_pb2.AuthenticateRequest(name=self._config.user, password=self._config.password)
        try:
            self.token = (await self.call("Authenticate", request, _AUTHENTICATE_TIMEOUT_S)).token
        except StatusError as error:
            if error.message != _AUTH_IS_OFF:
                raise
        self._headers.clear()

    def forget_stale(self, text: str, token: str) -> bool:
        """Return whether a call failed because of its token, and discard that token, but never a newer one."""
        is_stale = bool(self._config.user) and text.endswith(_STALE_TOKEN if token else USER_EMPTY_TEXT)
        if is_stale and self.token == token:
            self.token = ""
            self._done.discard("token")
            self._headers.clear()
        return is_stale

    def open(self, method: str, timeout_s: float | None) -> ClientCall:
        """A member without a leader refuses calls and ends streams, so no client stays with a minority."""
        if (headers := self._headers.get(method)) is None:
            metadata = [("token", self.token)] if self.token else []
            if method != "Status":
                metadata.append(("hasleader", "true"))
            headers = self._headers[method] = self.http2.request_headers(_METHODS[method][0], metadata)
        return self.http2.open(headers, timeout_s)

    async def call(self, method: str, request: Any, timeout_s: float = _CHECK_TIMEOUT_S) -> Any:
        """Send one request, and return the first response."""
        call, token = self.open(method, timeout_s), self.token
        call.send(request.SerializeToString(), is_last=True)
        try:
            return (await self.read(method, call))[0]
        except StatusError as error:
            if self.forget_stale(error.message, token):
                raise _StaleTokenError(Code.UNAVAILABLE, error.message) from error
            raise
        except asyncio.CancelledError:
            call.cancel()
            raise

    async def read(self, method: str, call: ClientCall) -> list[Any]:
        try:
            if responses := [_METHODS[method][1].FromString(message) for message in await call.read()]:
                return responses
            problem = "has ended the call"
        except DecodeError:
            problem = "has sent an invalid response"
        raise StatusError(Code.UNAVAILABLE, f"etcd member {self.http2.endpoint} {problem}", unknown_outcome=True)

    def close(self) -> None:
        for task in self._steps.values():
            task.cancel()
        self.http2.close()


class _StaleTokenError(StatusError):
    """etcd refused the token before it did anything, so the call can be sent again."""


class EtcdStream:
    """A stream of etcd's Watch service. Close it when done."""

    def __init__(self, connection: EtcdConnection, link: _Link) -> None:
        self.endpoint = link.http2.endpoint
        self._connection = connection
        self._link = link
        self._token = link.token
        self._call = link.open("Watch", None)

    def send(self, request: rpc_pb2.WatchRequest) -> None:
        self._call.send(lowered(request, self._connection.offset).SerializeToString())

    async def read(self) -> list[rpc_pb2.WatchResponse]:
        """Wait for responses, and return all that have arrived. Raises StatusError when the stream ends."""
        try:
            responses = await self._link.read("Watch", self._call)
        except StatusError as error:
            if self._link.forget_stale(error.message, self._token):
                raise StatusError(Code.UNAVAILABLE, error.message) from error
            raise self._connection.failure(self.endpoint, error, write=False) from error
        for response in responses:
            if response.canceled and self._link.forget_stale(response.cancel_reason, self._token):
                raise StatusError(Code.UNAVAILABLE, response.cancel_reason)
            if self._connection.offset:
                add_offset(response, self._connection.offset)
        self._connection.note(responses[-1].header)
        return responses

    def close(self) -> None:
        self._call.cancel()


class EtcdConnection:
    """The connections to an etcd cluster. Close it when done. Raises ConfigError if a certificate cannot be read.

    Attributes:
        endpoints, current: all members, and the one that gets the next call.
        check: checks each new connection, and returns the ``offset`` of revisions. Raises StatusError to refuse it.
        revision: the newest revision in any response.
    """

    def __init__(self, config: StoreConfig, *, clock: Clock, rand: Rand) -> None:
        config.tls_context()
        self.config = config
        self.endpoints = list(dict.fromkeys(config.endpoints))
        self.current = self.endpoints[rand.randint(0, len(self.endpoints) - 1)]
        self.check: Callable[[RawCall], Awaitable[int]] | None = None
        self.offset = 0
        self.revision = 0
        self._clock = clock
        self._links: dict[str, _Link] = {}

    async def call(self, method: str, request: Any, *, timeout_s: float, write: bool, endpoint: str = "") -> Any:
        """Attempt a call once, at the current member. A call to a given ``endpoint`` is about that member, and needs no
        check.

        Raises:
            StatusError: has etcd's code and message.
        """
        target, begin_s = endpoint or self.current, self._clock.monotonic()
        try:
            try:
                return await self._attempt(target, method, request, timeout_s, is_checked=not endpoint)
            except _StaleTokenError:
                return await self._attempt(target, method, request, timeout_s, is_checked=not endpoint)
        except StatusError as error:
            metrics.FAILED.labels(method, error.code.name).inc()
            raise self.failure(target, error, write=write) from error
        finally:
            if self.check is not None:  # alerts take these metrics to mean that etcd is the replica's store
                metrics.count_request(method, self._clock.monotonic() - begin_s)

    async def _attempt(self, endpoint: str, method: str, request: Any, timeout_s: float, *, is_checked: bool) -> Any:
        link = self._link(endpoint)
        await link.prepare(self._check if is_checked else None, timeout_s)
        response = await link.call(method, lowered(request, self.offset) if self.offset else request, timeout_s)
        if self.offset:
            add_offset(response, self.offset)
        if is_checked:
            self.note(response.header)
        return response

    async def watch(self) -> EtcdStream:
        """Open a stream to the current member. Raises StatusError."""
        endpoint = self.current
        try:
            link = self._link(endpoint)
            await link.prepare(self._check, _CHECK_TIMEOUT_S)
            return EtcdStream(self, link)
        except StatusError as error:
            raise self.failure(endpoint, error, write=False) from error

    def note(self, header: rpc_pb2.ResponseHeader) -> None:
        self.revision = max(self.revision, header.revision)

    def failure(self, endpoint: str, error: StatusError, *, write: bool) -> StatusError:
        """Return the error for the caller. If the member did not serve, the next call uses another member."""
        # etcd passes on errors of Go and of its Raft with these codes, such as "raft proposal dropped".
        code = Code.UNAVAILABLE if error.code in (Code.UNKNOWN, Code.INTERNAL) else error.code
        if code in RETRIED and endpoint == self.current:
            self.current = self.endpoints[(self.endpoints.index(endpoint) + 1) % len(self.endpoints)]
        is_unknown = write and error.unknown_outcome and code in RETRIED and error.message != _NO_LEADER
        return StatusError(code, error.message, unknown_outcome=is_unknown)

    def also_use(self, endpoints: Iterable[str]) -> None:
        """Use these members beside the configured ones, in place of those of the previous call."""
        self.endpoints = list(dict.fromkeys([*self.config.endpoints, *endpoints]))
        for endpoint in self._links.keys() - self.endpoints:
            self._links.pop(endpoint).close()
        if self.current not in self.endpoints:
            self.current = self.endpoints[0]

    def disconnect(self) -> None:
        """Close every connection. Later calls connect again."""
        while self._links:
            self._links.popitem()[1].close()

    async def close(self) -> None:
        self.disconnect()

    def _link(self, endpoint: str) -> _Link:
        link = self._links.get(endpoint)
        if link is None or link.http2.refusal:
            try:
                link = self._links[endpoint] = _Link(endpoint, self.config)
            except ConfigError as error:  # the certificate may be in the middle of its renewal
                raise StatusError(Code.UNAVAILABLE, str(error)) from error
        return link

    async def _check(self, link: _Link) -> None:
        if self.check is not None:
            self.offset = await self.check(link.call)
