"""The users of an application: they request each of its URLs in three ways.

- ``url-new``: on a new connection, without a retry.
- ``url-kept``: on kept connections. Like a browser, the client tries once more if a reused connection ends before the
  first byte of the answer.
- ``url-slow``: on a new connection, and the request takes 2.5 seconds to send. So some requests are always in progress,
  and a server that drops requests at SIGTERM is found.

Requests are sent on schedule, whether or not the earlier ones have ended. ``chaos.judge.urls`` judges the records.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from itertools import count
from typing import Any, Final

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.machine_cluster import require_machines
from chaos.cluster.target import TargetUrl
from chaos.history import Op, Recorder
from chaos.judge.urls import KEPT, NEW, SLOW, is_answer, shown_url, shown_urls
from chaos.workload.grpc_health import HealthConnection
from chaos.workload.pace import Pace
from chaos.workload.url_client import ClosedEarlyError, RequestError, UrlClient, UrlConnection
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import TaskGroup

__all__ = ["URLS_MAX", "UrlClients", "UrlUser", "unanswered_urls"]

URLS_MAX: Final = 60
#: Requests a second to each URL. More URLs than ``_URLS_AT_FULL_RATE`` share the requests of that many.
_RATES_PER_S: Final = {NEW: 10.0, KEPT: 5.0}
#: This many slow requests to each URL have been in progress for more than a second.
_SLOW_AT_ONCE: Final = 6
_URLS_AT_FULL_RATE: Final = 6
#: A pod gets SIGTERM about a second after its last new request. A slow request must outlast that second.
#: The time limits of servers are whole seconds, so these times race none. The second is for a limit of 2 s.
_SLOW_S: Final = (2.5, 1.5)
#: If a stall delays the end of a slow request by more than this, the server may rightly have given up.
_OVERDUE_S: Final = 0.25
#: A proxy without a backend accepts a connection and then closes it, so a ``tcp://`` connection must last this long.
_ACCEPTED_S: Final = 0.1
#: The kept connections to each URL. There are several, so that they reach several pods.
_KEPT_CONNECTIONS: Final = 3
#: The test of a server's concurrency holds this many connections, which is more than the load holds. It opens them one
#: after the other, because a burst of connections would overflow a short listen queue.
_HELD_CONNECTIONS: Final = 12
#: That test sends a request this often before it believes a failure, because some requests may fail anyway.
_ATTEMPTS: Final = 3


class _NotSentError(RequestError):
    """A request could not be sent, or not in time. That says nothing about the application."""


class UrlUser:
    """Sends single requests to one URL. A request fails after ``timeout_s``.

    Raises:
        ConfigError: the URL is invalid.
    """

    def __init__(self, url: TargetUrl, driver: ClusterDriver | None, clock: Clock, timeout_s: float) -> None:
        self.client = UrlClient(url)
        self._machines = require_machines(driver) if url.inside and driver is not None else None
        self._clock = clock
        self._timeout_s = timeout_s
        self._turns = count()
        self.slow_s = _SLOW_S[0]
        #: Number of a kept connection -> the machine of its client, and the connection while it is idle.
        self._idle: dict[int, tuple[str, UrlConnection]] = {}

    async def request(self, part: str = NEW, number: int = 0) -> tuple[str, str] | None:
        """Send a request. Return the machine of its client and its error, which both may be empty. Return None if the
        client's own pod or machine was missing, or if the client was late."""
        via, why = "", ""
        place = number % _KEPT_CONNECTIONS
        try:
            async with _limited(self._timeout_s, self.slow_s * (part == SLOW)):
                if part == KEPT and (idle := self._take(place)):
                    via, connection = idle
                    with suppress(ClosedEarlyError):  # the retry follows
                        await self._exchange(part, place, via, connection)
                        return via, ""
                via, sock = self._socket(via)
                if (url := self.client.url).scheme == "grpc":
                    health = await self.client.open(lambda: HealthConnection(url.raw_authority, None), sock)
                    await health.check(url.path.removeprefix("/"), self.slow_s * (part == SLOW))
                else:
                    await self._exchange(part, place, via, await self.client.connect(sock))
        except _NotSentError:
            return None
        except RequestError as error:
            why = str(error)
        return None if why and self._is_away(via) else (via, why)

    async def failure(self) -> str:
        """Send a request on a new connection. Return its error, or an empty string."""
        result = await self.request()
        return "no client pod runs from which to send the request" if result is None else result[1]

    async def tolerates(self, part: str) -> bool:
        """Report whether the server answers other requests while it has kept or slow connections, and whether it
        waits for slow requests. This also chooses ``slow_s``."""
        return await (self._tolerates_slow() if part == SLOW else self._tolerates_kept())

    async def _tolerates_kept(self) -> bool:
        began_s = self._clock.monotonic()
        await self.failure()
        patience_s = 2 * (self._clock.monotonic() - began_s) + self._timeout_s / 4
        bad_answers = 0
        with ExitStack() as stack:
            for _ in range(_HELD_CONNECTIONS + 1):
                try:
                    async with _limited(patience_s):
                        connection = await self.client.connect(self._socket()[1])
                        stack.callback(connection.drop)
                        self.client.begin(connection, keep=True)
                        await self.client.finish(connection)
                except RequestError as error:
                    if not is_answer(str(error)):
                        return False
                    bad_answers += 1
        return bad_answers < _ATTEMPTS

    async def _tolerates_slow(self) -> bool:
        """Other requests must overtake all slow ones. Unlike a time limit, that order also holds on a busy host."""
        for slow_s in _SLOW_S:
            self.slow_s, slow = slow_s, []
            async with TaskGroup() as group:
                due_s = self._clock.monotonic() + slow_s
                for _ in range(3 * _HELD_CONNECTIONS):  # after a fault, one of three pods may get all requests
                    slow.append(group.create_task(self.request(SLOW)))
                    await self._clock.sleep(0.01)
                others = await asyncio.gather(*(self.failure() for _ in range(_ATTEMPTS)))
                if all(others) or self._clock.monotonic() >= due_s:
                    return False
            errors = [why for task in slow if (why := (task.result() or ("", "not sent"))[1])]
            if 4 * len(errors) <= len(slow) and all(map(is_answer, errors)):
                return True
        return False

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.popitem()[1][1].drop()

    async def _exchange(self, part: str, place: int, via: str, connection: UrlConnection) -> None:
        """Send a request and read its answer. Then keep or close the connection."""
        reusable = False
        try:
            if self.client.only_connects:
                if await connection.ends_within(_ACCEPTED_S) and not connection.answering:
                    raise RequestError("the connection was closed at once")
            else:
                self.client.begin(connection, keep=part == KEPT)
                if part == SLOW:
                    overdue_s = self._clock.monotonic() + self.slow_s + _OVERDUE_S
                    await connection.ends_within(self.slow_s)
                    if self._clock.monotonic() > overdue_s:
                        raise _NotSentError("the client was late")
                reusable = await self.client.finish(connection)
        finally:
            if reusable and part == KEPT and place not in self._idle:
                self._idle[place] = via, connection
            else:
                connection.drop()

    def _take(self, place: int) -> tuple[str, UrlConnection] | None:
        if place not in self._idle:
            return None
        via, connection = self._idle.pop(place)
        if self._is_away(via) or not connection.is_connected() or connection.should_close:
            connection.drop()
            return None
        return via, connection

    def _is_away(self, machine: str) -> bool:
        return self._machines is not None and machine in self._machines.away

    def _socket(self, preferred: str = "") -> tuple[str, socket.socket | None]:
        """Return a machine and a socket in its client pod. The machines take turns. A URL that is requested from this
        host needs neither."""
        if self._machines is None:
            return "", None
        present = [name for name in self._machines.names if not self._is_away(name)]
        first = present.index(preferred) if preferred in present else next(self._turns) % max(1, len(present))
        for name in (*present[first:], *present[:first]):
            with suppress(OSError):  # the pod is missing for a moment, so the next machine sends the request
                return name, self._machines.socket_in_pod(name)
        raise _NotSentError("no client pod runs")


@asynccontextmanager
async def _limited(timeout_s: float, sending_s: float = 0.0) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(sending_s + timeout_s):
            yield
    except TimeoutError:
        raise RequestError(f"no answer within {timeout_s:g} s") from None


async def unanswered_urls(
    urls: Sequence[TargetUrl], driver: ClusterDriver | None, timeout_s: float = 2.0, *, times: int = 1
) -> dict[str, str]:
    """Request each URL ``times`` in a row. Return URL -> error for those that failed. Raises ConfigError for an invalid
    URL."""

    async def first_failure(user: UrlUser) -> str:
        for _ in range(times):
            if why := await user.failure():
                return why
        return ""

    errors = await asyncio.gather(*(first_failure(UrlUser(url, driver, SystemClock(), timeout_s)) for url in urls))
    return {url.url: why for url, why in zip(urls, errors, strict=True) if why}


class UrlClients:
    """The clients of the part ``urls``. A request fails after ``timeout_s``. ``names`` maps each URL to its name in
    the history, in which a number replaces the query, because a query may contain a token.

    Raises:
        ConfigError: a URL is invalid, or there are none or too many.
    """

    def __init__(
        self,
        urls: Sequence[TargetUrl],
        driver: ClusterDriver | None,
        recorder: Recorder,
        clock: Clock,
        timeout_s: float,
    ) -> None:
        self.urls = tuple({url.url: url for url in urls}.values())
        if not 1 <= len(self.urls) <= URLS_MAX:
            raise ConfigError(
                f"the workload urls needs 1 to {URLS_MAX} URLs, but there are {len(self.urls)}; name them with --url"
            )
        self.names = shown_urls(one.url for one in self.urls)
        self.timeout_s = timeout_s
        self._users = [UrlUser(url, driver, clock, timeout_s) for url in self.urls]
        self._recorder = recorder
        self._clock = clock

    async def start(self, stopping: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Find out which clients each server tolerates, and return them. They run until ``stopping`` is set."""
        clients = [(user, NEW) for user in self._users]
        for part, schemes in ((KEPT, ("http", "https")), (SLOW, ("http", "https", "grpc"))):
            speakers = [user for user in self._users if user.client.url.scheme in schemes]
            tolerated = await asyncio.gather(*(user.tolerates(part) for user in speakers))
            for user, at_once in zip(speakers, tolerated, strict=True):
                # The test of another URL may have blocked this one, so a second test runs alone.
                if at_once or await user.tolerates(part):
                    clients.append((user, part))
                else:
                    self._leave_out(self.names[user.client.target.url], part)
        share = min(1.0, _URLS_AT_FULL_RATE / len(self._users))
        return [self._repeat(user, part, share, n / len(clients), stopping) for n, (user, part) in enumerate(clients)]

    def close(self) -> None:
        """Close the kept connections."""
        for user in self._users:
            user.close()

    def _leave_out(self, url: str, part: str) -> None:
        kind = "kept connections" if part == KEPT else "slow requests"
        text = f"{shown_url(url)} got no {kind}, because its server ended them, or answered nobody else meanwhile."
        text += " So requests that it drops at SIGTERM may go unnoticed." * (part == SLOW)
        self._recorder.mark("run", 1, "clients-left-out", url=url, part=part, text=text)

    async def _repeat(self, user: UrlUser, part: str, share: float, phase: float, stopping: asyncio.Event) -> None:
        rate_per_s = share * (_SLOW_AT_ONCE / (user.slow_s - 1) if part == SLOW else _RATES_PER_S[part])
        recorder, url = self._recorder, self.names[user.client.target.url]
        endpoint = "{}:{}".format(*user.client.address)

        async def record(number: int) -> None:
            call_ns = recorder.now_ns()
            if (result := await user.request(part, number)) is None:
                return
            via, why = result
            op_id = recorder.next_id()
            recorder.op(
                Op(
                    op_id, f"{part}.{op_id}", "http", endpoint, url, call_ns, recorder.now_ns(),
                    "fail" if why else "ok", attempts_failed=int(bool(why)), error=why, part=part, via=via,
                )
            )  # fmt: skip

        await self._clock.sleep(phase / rate_per_s)  # clients that start together would send in bursts
        pace = Pace(rate_per_s, self._clock)
        async with TaskGroup() as outstanding:
            for number in count():
                if stopping.is_set():
                    return
                outstanding.create_task(record(number))
                await pace.slot()
