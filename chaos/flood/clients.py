"""What one client of a load generator does. Each has its own connection, and runs until it is cancelled.

A *flood* repeats one request without a pause. A *steady* client keeps a watch or a session open, and costs much only
when it connects. Answers are counted but not parsed, so that the generator needs less processor time than the cluster.
"""

from __future__ import annotations

import asyncio
import random
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from chaos.flood import dns, http1, tenant
from chaos.flood.generators import GeneratorOrder, GeneratorTally
from chaos.flood.handshakes import with_fast_curve
from chaos.flood.simulated_agent import SimulatedAgent, credentials_of_node
from controlplane.base.clock import run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.base.processes.options import split_address
from controlplane.base.timing.backoff import Backoff
from controlplane.client.etcd_client import prefix_end
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeRequest
from controlplane.transport.h2.client import ClientConnection

__all__ = ["BEHAVIOURS", "Crowd"]

_REQUEST_S: Final = 30.0
#: The shortest pause after a failure, and the back-off of client-go's informers.
_PAUSE_S: Final = 0.01
_BACKOFF_S, _BACKOFF_S_MAX = 0.8, 30.0
#: The interval at which an agent's session is checked for the tally.
_SESSION_CHECK_S: Final = 0.5
#: A careless resolver repeats its query after this time.
_DNS_RETRY_S: Final = 0.1
_VALUE: Final = "x" * 50_000
_GRPC_OVERLOAD: Final = (Code.RESOURCE_EXHAUSTED, Code.UNAVAILABLE)
_OK, _UNAUTHORIZED, _TOO_MANY_REQUESTS = 200, 401, 429
_MERGE_PATCH: Final = "Content-Type: application/merge-patch+json\r\n"
_ONLY_CHANGES: Final = "watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan"


class Crowd:
    """What the clients of one generator share: the order, the TLS settings and the tally."""

    def __init__(self, order: GeneratorOrder) -> None:
        self.order = order
        self.tally = GeneratorTally()
        self.tls = with_fast_curve(ssl.create_default_context(cafile=order.authority)) if order.authority else None
        if self.tls is not None and order.certificate:  # only clients of the etcd API have one
            self.tls.load_cert_chain(*order.certificate[:2])
            self.tls.set_alpn_protocols(["h2"])

    async def keep(self, number: int, connection: Callable[[str], Awaitable[None]]) -> None:
        """Run a client's connection again and again, with pauses. As behind a load balancer, the clients of a dead
        replica spread over the others."""
        endpoints, backoff = self.order.endpoints, Backoff(base_s=_BACKOFF_S, cap_s=_BACKOFF_S_MAX)
        candidates = [endpoints[number % len(endpoints)]]
        while True:
            began_s = time.monotonic()
            for endpoint in candidates:
                try:
                    await connection(endpoint)
                except ConnectionRefusedError as error:
                    self.fail(repr(error))
                    continue
                except (OSError, TimeoutError) as error:
                    self.fail(repr(error))
                break
            candidates = random.sample(endpoints, len(endpoints))
            if time.monotonic() - began_s > _BACKOFF_S_MAX:
                backoff.reset()
            await asyncio.sleep(self.order.retry_s or backoff.next_s() * (1 + random.random()))  # noqa: S311

    def fail(self, why: str) -> None:
        """Count a failure that is not a refusal."""
        self.tally.failed += 1
        self.tally.last_failure = why[:200]

    @contextmanager
    def connected(self) -> Iterator[None]:
        """Count a client as connected. If the block ends without cancellation, the client has lost its connection."""
        self.tally.connected += 1
        if self.tally.connected == self.order.clients:
            self.tally.complete_s = time.monotonic()
        try:
            yield
            self.tally.lost += 1
        finally:
            self.tally.connected -= 1


# -- the Kubernetes API ------------------------------------------------------------------------------------------------


@asynccontextmanager
async def _http(crowd: Crowd, number: int, endpoint: str) -> AsyncIterator[http1.Http1Client]:
    tokens = crowd.order.tokens
    fields = f"Authorization: Bearer {tokens[number % len(tokens)]}\r\n" if tokens else ""
    async with asyncio.timeout(_REQUEST_S):
        client = await http1.connect(endpoint, crowd.tls, fields)
    with closing(client):
        yield client


async def _succeeds(crowd: Crowd, client: http1.Http1Client, statuses: asyncio.Queue[int]) -> bool:
    """Wait for the status of a request, count it, and pause after a failure. Raises OSError if the connection broke."""
    async with asyncio.timeout(_REQUEST_S):
        status = await statuses.get()
    if status == _OK:
        crowd.tally.answered += 1
        return True
    if not status:
        raise ConnectionError("the connection broke")
    if status == _TOO_MANY_REQUESTS:
        crowd.tally.refused += 1
    elif status == _UNAUTHORIZED:
        crowd.tally.denied += 1
    else:
        crowd.fail(f"status {status}")
    await asyncio.sleep(crowd.order.retry_s or max(client.retry_after_s, _PAUSE_S))
    return False


async def _request(crowd: Crowd, client: http1.Http1Client, path: str, patch: str = "") -> bool:
    statuses = asyncio.Queue[int]()
    method, fields = ("PATCH", _MERGE_PATCH) if patch else ("GET", "")
    client.request(method, path, patch.encode(), lambda status, _: statuses.put_nowait(status), fields)
    return await _succeeds(crowd, client, statuses)


async def _repeat(request_of: Callable[[int, int], tuple[str, str]], crowd: Crowd, number: int) -> None:
    """Flood the API. ``request_of`` returns the path and the patch for the numbers of a client and of its request."""

    async def connection(endpoint: str) -> None:
        async with _http(crowd, number, endpoint) as client:
            for turn in count():
                await _request(crowd, client, *request_of(number, turn))

    await crowd.keep(number, connection)


def _list(number: int, turn: int) -> tuple[str, str]:
    return "/api/v1/pods", ""


def _select(number: int, turn: int) -> tuple[str, str]:
    return f"/api/v1/pods?labelSelector=owner%3Dclient-{number}", ""


def _write(number: int, turn: int) -> tuple[str, str]:
    return tenant.config_map_path(number), f'{{"data":{{"value":"{number}-{turn}-{_VALUE}"}}}}'


def _fight(number: int, turn: int) -> tuple[str, str]:
    """Two neighbours want different values in one object, so each write undoes the write of the other."""
    return tenant.config_map_path(number // 2), f'{{"data":{{"value":"{number % 2}-{_VALUE}"}}}}'


async def _inform(path_of: Callable[[int], str], crowd: Crowd, number: int) -> None:
    """List and then watch, as an informer does. List again whenever the watch ends."""
    path = path_of(number)

    async def connection(endpoint: str) -> None:
        async with _http(crowd, number, endpoint) as client:
            while not await _request(crowd, client, f"{path}&resourceVersion=0"):
                pass  # the request has paused already
            statuses = asyncio.Queue[int]()
            client.watch(f"{path}&{_ONLY_CHANGES}", lambda status, _: statuses.put_nowait(status), lambda _: None)
            if await _succeeds(crowd, client, statuses):
                with crowd.connected():
                    await statuses.get()

    await crowd.keep(number, connection)


# -- the etcd API ------------------------------------------------------------------------------------------------------


async def _call(method: str, request_of: Callable[[int], bytes], crowd: Crowd, number: int) -> None:
    """Flood the etcd API. Like etcd's own client, this ignores the server's advice about the pause."""
    request = request_of(number)

    async def connection(endpoint: str) -> None:
        with closing(ClientConnection(endpoint, crowd.tls)) as client:
            # `connect` would give up sooner, and hide whether the connection was refused.
            async with asyncio.timeout(_REQUEST_S):
                loop = asyncio.get_running_loop()
                await loop.create_connection(lambda: client, *split_address(endpoint), ssl=crowd.tls)
            headers = client.request_headers(f"/etcdserverpb.KV/{method}", ())
            while not client.refusal:
                try:
                    async with asyncio.timeout(_REQUEST_S):
                        call = client.open(headers)
                        call.send(request, is_last=True)
                        while await call.read():
                            pass
                except StatusError as error:
                    if error.code in _GRPC_OVERLOAD and not client.refusal:
                        crowd.tally.refused += 1
                    else:
                        crowd.fail(error.message)
                    await asyncio.sleep(crowd.order.retry_s or _PAUSE_S)
                else:
                    crowd.tally.answered += 1

    await crowd.keep(number, connection)


def _range(number: int) -> bytes:
    return RangeRequest(key=tenant.KEY_PREFIX, range_end=prefix_end(tenant.KEY_PREFIX)).SerializeToString()


def _put(number: int) -> bytes:
    return PutRequest(key=tenant.written_key(number), value=_VALUE.encode()).SerializeToString()


# -- nodes -------------------------------------------------------------------------------------------------------------


async def _be_agent(crowd: Crowd, number: int) -> None:
    """Keep the session of a simulated node open."""
    name, authority = tenant.node_name(number), crowd.order.authority
    agent = SimulatedAgent(
        name, crowd.order.endpoints, credentials_of_node(Path(authority), name) if authority else None
    )

    async def count_sessions() -> None:
        while await agent.has_joined.wait():
            agent.has_joined.clear()
            crowd.tally.answered += 1
            with crowd.connected():
                while agent.session.connected and not agent.has_joined.is_set():
                    await asyncio.sleep(_SESSION_CHECK_S)

    await run_until_first(agent.session.run(), count_sessions())


async def _resolve(crowd: Crowd, number: int) -> None:
    """Flood a node's DNS server with the names that a search list makes of an external name."""
    query = dns.query(number, f"host-{number}.example.default.svc")

    async def connection(endpoint: str) -> None:
        loop = asyncio.get_running_loop()
        with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
            udp.connect(split_address(endpoint))
            while True:
                udp.send(query)
                try:
                    async with asyncio.timeout(crowd.order.retry_s or _DNS_RETRY_S):
                        await loop.sock_recv(udp, dns.ANSWER_BYTES_MAX)
                except TimeoutError:
                    crowd.fail("no answer in time")  # not a refusal: the query may never have reached the server
                else:
                    crowd.tally.answered += 1

    await crowd.keep(number, connection)


#: What a client does, by the name in an order.
BEHAVIOURS: Final[Mapping[str, Callable[[Crowd, int], Coroutine[None, None, None]]]] = {
    "list": partial(_repeat, _list),
    "select": partial(_repeat, _select),
    "write": partial(_repeat, _write),
    "fight": partial(_repeat, _fight),
    "etcd-range": partial(_call, "Range", _range),
    "etcd-put": partial(_call, "Put", _put),
    "dns": _resolve,
    "all-pods": partial(_inform, lambda _: tenant.selection("pods")),
    "few-pods": partial(_inform, lambda number: tenant.selection("pods", shard=number)),
    "configmaps": partial(_inform, lambda _: tenant.selection("configmaps")),
    "agents": _be_agent,
}
