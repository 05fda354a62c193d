"""Programs that must not notice an overload: one renews Leases, an administrator reads, and a pod resolves a name.

Each sends ten requests a second, whether or not the earlier ones have ended, to the replicas or nodes in turn. Their
operations have the kind ``api``, and the part ``renewal``, ``admin`` or ``dns``.

client-go sends overlapping requests through one open HTTP/2 connection. These clients speak HTTP/1, so they keep
several connections to each replica open. Otherwise they would measure their handshakes, which wait among the flood's.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import Any, Final

import aiohttp

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.local import require_local
from chaos.cluster.target import DEFAULT_TARGET, Target
from chaos.cluster.undo import FaultError
from chaos.flood import dns, tenant
from chaos.flood.handshakes import with_fast_curve
from chaos.history import Op, Recorder
from chaos.workload.pace import Pace
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.transport.tls import client_context

__all__ = ["BYSTANDER_PARTS", "Bystanders", "QuickStreak"]

log = logging.getLogger(__name__)

#: The parts of a load that this module provides.
BYSTANDER_PARTS: Final = frozenset({"api", "dns"})
_OWN_NAMESPACE, _ACCOUNT = "chaos-bystander", "renewer"
_LEASES: Final = f"/apis/coordination.k8s.io/v1/namespaces/{_OWN_NAMESPACE}/leases"
_RATE_PER_S: Final = 10.0
#: Each Lease is renewed every two seconds, as in a leader election of client-go.
_LEASE_COUNT: Final = 20
_NEXT_REPLICA_S, _READY_S = 0.01, 1.0
#: The open connections of each client to each replica, and the time for opening them. Requests use them in turn.
_CONNECTIONS, _CONNECTED_S = 8, 10.0
_DNS_RETRY_S: Final = 0.25
#: The time for new permissions to reach all replicas, and for the removal of the namespace to be accepted.
_PERMITTED_S, _REMOVAL_S = 30.0, 5.0
#: A client has recovered when this number of requests in a row succeeded, each within this share of its timeout.
_STREAK, _QUICK_SHARE = 5, 1 / 20
#: The number of requests that a streak remembers: those of five minutes.
_REMEMBERED: Final = 3_000

#: Sends the request with a number. Returns the reason of a failure, or an empty string.
_Request = Callable[[int], Awaitable[str]]


@dataclass(slots=True)
class _Sent:
    at_s: float
    is_quick: bool = False


class QuickStreak:
    """Finds the moment from which the requests of one client succeeded within ``quick_s`` again."""

    def __init__(self, quick_s: float) -> None:
        self._quick_s = quick_s
        self._sent: deque[_Sent] = deque(maxlen=_REMEMBERED)

    def begin(self, at_s: float) -> Callable[[float], None]:
        """Note a request. Call the result with the time at which it succeeded."""
        sent = _Sent(at_s)
        self._sent.append(sent)

        def succeeded(now_s: float) -> None:
            sent.is_quick = now_s - at_s <= self._quick_s

        return succeeded

    def began_s(self, after_s: float) -> float | None:
        """Return when the first streak after a moment began, or None if there is none yet."""
        streak: list[float] = []
        for sent in self._sent:
            streak = [*streak, sent.at_s] if sent.is_quick and sent.at_s >= after_s else []
            if len(streak) == _STREAK:
                return streak[0]
        return None


class Bystanders:
    """The clients of the parts ``api`` and ``dns``. ``timeout_s`` limits a request with all its attempts."""

    def __init__(
        self,
        parts: Collection[str],
        driver: ClusterDriver,
        recorder: Recorder,
        clock: Clock,
        timeout_s: float,
        target: Target = DEFAULT_TARGET,
    ) -> None:
        first = target.workloads[0]
        self._workload = f"/apis/apps/v1/namespaces/{first.namespace}/{first.kind.lower()}s/{first.name}"
        service = next((url.service for url in target.urls if url.service), "default/kubernetes")
        self._service = "{1}.{0}.svc".format(*("default/web" if target.is_default else service).split("/"))
        self._parts = parts
        self._driver = driver
        self._recorder = recorder
        self._clock = clock
        self._timeout_s = timeout_s
        self._stack = AsyncExitStack()
        self._streaks: list[QuickStreak] = []
        self._sessions: list[aiohttp.ClientSession] = []
        #: The URLs of replicas whose connection has failed, and that have not been ready since.
        self._down: set[str] = set()

    async def start(self, stopping: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Prepare the clients, and return them. They run until ``stopping`` is set. Raises FaultError."""
        requests: dict[str, _Request] = {}
        beside = []
        if "api" in self._parts:
            admin = await self._session(client_context(self._driver.pki.admin) if self._driver.spec.tls else None, "")
            read = partial(self._send, admin, "GET", self._workload, None)
            requests |= {"renewal": await self._renewer(), "admin": read}
            for url in tenant.http_urls(self._driver):
                await self._connect(url)
            beside.append(self._check_readiness(admin, stopping))
        if "dns" in self._parts:
            resolvers = []
            for node in self._driver.spec.nodes:
                udp = self._stack.enter_context(
                    await asyncio.to_thread(dns.socket_on, require_local(self._driver), node.name)
                )
                resolvers.append(_Resolver(udp, dns.server_of(require_local(self._driver), node.name), self._service))
                self._stack.callback(resolvers[-1].close)
            requests["dns"] = lambda number: resolvers[number % len(resolvers)].resolve(number)
        return [*beside, *(self._repeat(part, request, stopping) for part, request in requests.items())]

    def recovered_s(self, after_s: float) -> float | None:
        """Return the moment after ``after_s`` from which all clients were served quickly, or None if there is none."""
        moments = [streak.began_s(after_s) for streak in self._streaks]
        return None if None in moments else max(filter(None, moments), default=after_s)

    async def close(self) -> None:
        """Close the connections, and delete the namespace."""
        await self._stack.aclose()

    async def _renewer(self) -> _Request:
        """Create a service account with Leases, and return its request once every replica permits it."""
        driver, secure = self._driver, self._driver.spec.tls
        self._stack.push_async_callback(self._remove)
        async with tenant.administrator(driver) as client:
            await tenant.create_namespace(client, _OWN_NAMESPACE, [_ACCOUNT])
            await client.create(_LEASES, ({"metadata": {"name": f"lease-{n}"}} for n in range(_LEASE_COUNT)))
            token = await tenant.token_of(client, _OWN_NAMESPACE, _ACCOUNT) if secure else ""
        renewer = await self._session(ssl.create_default_context(cafile=driver.pki.ca) if secure else None, token)

        def renew(number: int) -> Awaitable[str]:
            now = datetime.fromtimestamp(self._clock.wall_ms() / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            path = f"{_LEASES}/lease-{number % _LEASE_COUNT}"
            return self._send(renewer, "PATCH", path, {"spec": {"renewTime": now}}, number)

        deadline_s = self._clock.monotonic() + _PERMITTED_S
        for number in range(len(driver.spec.replicas)):
            while why := await self._limited(renew, number):
                if self._clock.monotonic() > deadline_s:
                    raise FaultError(f"a new service account cannot renew its Lease: {why}")
                self._down.clear()
                await self._clock.sleep(1 / _RATE_PER_S)
        return renew

    async def _session(self, tls: ssl.SSLContext | None, token: str) -> aiohttp.ClientSession:
        headers = {"Content-Type": "application/merge-patch+json"} | (
            {"Authorization": f"Bearer {token}"} if token else {}
        )
        connector, unlimited = aiohttp.TCPConnector(ssl=with_fast_curve(tls) if tls else False), aiohttp.ClientTimeout()
        session = aiohttp.ClientSession(connector=connector, headers=headers, timeout=unlimited)
        self._sessions.append(await self._stack.enter_async_context(session))
        return session

    async def _connect(self, url: str) -> None:
        """Open the connections to a replica. Each carries one request, from which the replica learns its user."""

        async def use(session: aiohttp.ClientSession) -> None:
            with suppress(aiohttp.ClientError, TimeoutError):  # a later request opens its own connection then
                async with asyncio.timeout(_CONNECTED_S), session.get(f"{url}{_LEASES}/lease-0") as answer:
                    await answer.read()

        await asyncio.gather(*(use(session) for session in self._sessions for _ in range(_CONNECTIONS)))

    async def _send(self, session: aiohttp.ClientSession, method: str, path: str, body: Any, number: int) -> str:
        """Send a request as client-go does behind a load balancer: try the next replica if the connection fails, and
        repeat a refused request only after ``Retry-After``."""
        while True:
            urls = [url for url in tenant.http_urls(self._driver) if url not in self._down]
            if not urls:
                await self._clock.sleep(1 / _RATE_PER_S)
                continue
            url = urls[number % len(urls)]
            try:
                async with session.request(method, url + path, json=body) as answer:
                    text = await answer.text()
            except aiohttp.ClientError:
                self._down.add(url)
                pause_s = _NEXT_REPLICA_S
            else:
                if answer.ok:
                    return ""
                if "Retry-After" not in answer.headers:
                    return f"status {answer.status}: {text[:300]}"
                pause_s = float(answer.headers["Retry-After"])
            number += 1
            await self._clock.sleep(pause_s)

    async def _check_readiness(self, session: aiohttp.ClientSession, stopping: asyncio.Event) -> None:
        """Use a replica again when it is ready. One that starts accepts connections long before it can answer."""
        while not stopping.is_set():
            await self._clock.sleep(1 / _RATE_PER_S)
            for url in sorted(self._down):
                with suppress(aiohttp.ClientError, TimeoutError):  # the replica is still down
                    async with asyncio.timeout(_READY_S), session.get(f"{url}/readyz", raise_for_status=True):
                        self._down.discard(url)
                    await self._connect(url)

    async def _limited(self, request: _Request, number: int) -> str:
        try:
            async with asyncio.timeout(self._timeout_s):
                return await request(number)
        except TimeoutError:
            return f"no answer in {self._timeout_s:g} s"

    async def _repeat(self, part: str, request: _Request, stopping: asyncio.Event) -> None:
        recorder, pace, streak = (
            self._recorder,
            Pace(_RATE_PER_S, self._clock),
            QuickStreak(_QUICK_SHARE * self._timeout_s),
        )
        self._streaks.append(streak)

        async def record(number: int) -> None:
            call_ns, succeeded = recorder.now_ns(), streak.begin(self._clock.monotonic())
            why = await self._limited(request, number)
            if not why:
                succeeded(self._clock.monotonic())
            recorder.op(
                Op(
                    recorder.next_id(), f"{part}.{number}", "api", "", "", call_ns, recorder.now_ns(),
                    "ok" if not why else "info" if part == "renewal" else "fail", error=why, part=part,
                )
            )  # fmt: skip

        async with TaskGroup() as outstanding:
            for number in count():
                await pace.slot()
                if stopping.is_set():
                    return
                outstanding.create_task(record(number))

    async def _remove(self) -> None:
        try:
            async with asyncio.timeout(_REMOVAL_S), tenant.administrator(self._driver) as client:
                await tenant.remove(client, _OWN_NAMESPACE, wait=False)
        except (TimeoutError, FaultError) as error:
            log.warning("the namespace %s is left for the next run to delete: %r", _OWN_NAMESPACE, error)


class _Resolver:
    """Resolves the workload's Service at one DNS server. Like any resolver, it repeats a query that gets no answer."""

    def __init__(self, udp: socket.socket, server: tuple[str, int], name: str) -> None:
        self._name = name
        self._udp = udp
        self._server = server
        #: The outstanding queries by their id, which is their first two bytes.
        self._waiting: dict[bytes, asyncio.Future[bytes]] = {}
        asyncio.get_running_loop().add_reader(udp, self._read)

    async def resolve(self, number: int) -> str:
        query = dns.query(number, self._name)
        answer = self._waiting[query[:2]] = asyncio.get_running_loop().create_future()
        try:
            while not answer.done():
                self._udp.sendto(query, self._server)
                await asyncio.wait([answer], timeout=_DNS_RETRY_S)
        except OSError as error:
            return str(error)
        finally:
            del self._waiting[query[:2]]
        return "" if dns.has_address(answer.result()) else "the answer has no address"

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._udp)

    def _read(self) -> None:
        with suppress(BlockingIOError):
            data = self._udp.recv(dns.ANSWER_BYTES_MAX)
            if (answer := self._waiting.get(data[:2])) is not None and not answer.done():
                answer.set_result(data)
