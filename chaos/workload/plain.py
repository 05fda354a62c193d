"""Clients as users bring them. Unlike our own client, they repeat no call and know nothing about replicas.

- ``grpc``: a generated stub with ``round_robin`` over all replicas, and no other setting.
- ``grpc-health``: the same with the health checks and keep-alives that the manual recommends.
- ``kubeconfig``: requests to Kubernetes' API at the one address of the cluster's kubeconfig.

Each updates and reads its own ConfigMap in turn, whether or not its earlier calls have ended. ``plain_caches`` has the
caches of these ConfigMaps, and ``chaos.judge.plain`` the rules.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import count
from typing import Any, Final

import aiohttp
import grpc

from chaos.cluster.driver import ClusterDriver
from chaos.history import Op, Recorder
from chaos.judge.plain import BARE_GRPC, CHECKING_GRPC, KUBECONFIG, PLAIN
from chaos.workload.pace import Pace
from chaos.workload.plain_caches import CONFIG_MAPS, LABELS, NAMESPACE, PlainCache
from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.processes.options import split_address
from controlplane.client import AlreadyExistsError, ApiClient
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.quarterdeck.v1 import api_pb2, api_pb2_grpc
from controlplane.qd.local_cluster.cluster import EVERY_NAME
from controlplane.transport.channel import credentials_now

__all__ = ["PlainClients"]

log = logging.getLogger(__name__)

#: The calls per second of each client, for each write per second of one of our own writers.
_SHARE: Final = 0.3
_ADDRESS_S, _REMOVAL_S = 3.0, 5.0
_ROUND_ROBIN: Final[dict[str, Any]] = {"loadBalancingConfig": [{"round_robin": {}}]}
_HEALTH: Final = {"healthCheckConfig": {"serviceName": "quarterdeck.v1.Resources"}}
_KEEP_ALIVE: Final = (
    ("grpc.keepalive_time_ms", 1_000),
    ("grpc.keepalive_timeout_ms", 1_000),
    ("grpc.http2.ping_timeout_ms", 1_000),
    ("grpc.http2.max_pings_without_data", 0),
)

#: Writes a value into the client's ConfigMap and returns the new resource version. Without a value, it only reads.
_Call = Callable[[str | None], Awaitable[int]]


class _RefusedError(Exception):
    """The HTTP API has answered with an error."""


def _config_map(client: str, value: str) -> dict[str, Any]:
    meta = {"name": f"chaos-plain-{client}", "namespace": NAMESPACE, "labels": LABELS}
    return {"metadata": meta, "data": {"turn": value}}


class PlainClients:
    """The part ``plain`` of a load. ``api`` creates and deletes the ConfigMaps."""

    def __init__(
        self, driver: ClusterDriver, api: ApiClient, recorder: Recorder, clock: Clock, writes: float, timeout_s: float
    ) -> None:
        self._driver = driver
        self._api = api
        self._recorder = recorder
        self._clock = clock
        self._rate_per_s = _SHARE * writes
        self._timeout_s = timeout_s
        self._stack = AsyncExitStack()
        #: The caches, which run until they are cancelled.
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self, stopping: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Start the caches, and return the clients. These run until ``stopping`` is set. Raises ApiError."""
        driver, scheme = self._driver, "https" if self._driver.spec.tls else "http"
        addresses = {replica.name: replica.client for replica in driver.spec.replicas}
        target = "ipv4:" + ",".join(await asyncio.to_thread(_resolved, list(addresses.values())))
        calls: dict[str, _Call] = {
            BARE_GRPC: partial(self._call_grpc, self._stub(target, _ROUND_ROBIN), BARE_GRPC),
            CHECKING_GRPC: partial(
                self._call_grpc, self._stub(target, _ROUND_ROBIN | _HEALTH, _KEEP_ALIVE), CHECKING_GRPC
            ),
        }
        if shared := await driver.shared_address(_ADDRESS_S):
            addresses[KUBECONFIG] = shared
            calls[KUBECONFIG] = partial(self._call_http, self._session(), f"{scheme}://{shared}")
        for client in calls:
            self._stack.push_async_callback(self._remove, client)
            with suppress(AlreadyExistsError):  # a killed run has left it
                await self._api.create(ConfigMap(**_config_map(client, "")))
        for name, address in addresses.items():
            cache = PlainCache(
                name, partial(self._session(), "GET"), f"{scheme}://{address}", self._recorder, self._clock
            )
            self.tasks.append(asyncio.create_task(cache.run()))
        return [self._repeat(client, call, stopping) for client, call in calls.items()]

    async def close(self) -> None:
        """Close the connections, and delete the ConfigMaps. The caches must have been cancelled."""
        await self._stack.aclose()

    def _stub(self, target: str, config: dict[str, Any], more: Sequence[tuple[str, Any]] = ()) -> Any:
        options = [
            ("grpc.service_config", json.dumps(config)), ("grpc.default_authority", EVERY_NAME),
            ("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1), *more,
        ]  # fmt: skip
        tls = credentials_now(self._driver.credentials())
        channel = grpc.aio.secure_channel(target, tls, options) if tls else grpc.aio.insecure_channel(target, options)
        self._stack.push_async_callback(channel.close)
        return api_pb2_grpc.ResourcesStub(channel)

    def _session(self) -> Callable[..., Any]:
        """Return the ``request`` method of a new pool of connections."""
        session, credentials = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()), self._driver.credentials()
        session._retry_connection = False
        self._stack.push_async_callback(session.close)
        if credentials is None:
            return session.request
        return partial(session.request, ssl=credentials.client, server_hostname=EVERY_NAME)

    async def _call_grpc(self, stub: Any, client: str, value: str | None) -> int:
        if value is None:
            await stub.Get(api_pb2.GetRequest(resource="configmaps", namespace=NAMESPACE, name=f"chaos-plain-{client}"))
            return 0
        answer = await stub.Update(
            api_pb2.UpdateRequest(object=api_pb2.Object(config_map=ConfigMap(**_config_map(client, value))))
        )
        return int(answer.config_map.metadata.resourceVersion)

    async def _call_http(self, request: Callable[..., Any], url: str, value: str | None) -> int:
        body = None if value is None else {"apiVersion": "v1", "kind": "ConfigMap", **_config_map(KUBECONFIG, value)}
        async with request(
            "PUT" if body else "GET", f"{url}{CONFIG_MAPS}/chaos-plain-{KUBECONFIG}", json=body
        ) as answer:
            text = await answer.text()
        if not answer.ok:
            raise _RefusedError(f"status {answer.status}: {text[:300]}")
        return int(json.loads(text)["metadata"]["resourceVersion"]) if body else 0

    async def _repeat(self, client: str, call: _Call, stopping: asyncio.Event) -> None:
        pace = Pace(self._rate_per_s, self._clock)
        async with TaskGroup() as outstanding:
            for number in count():
                await pace.slot()
                if stopping.is_set():
                    return
                outstanding.create_task(self._record(client, call, is_write=not number % 2))

    async def _record(self, client: str, call: _Call, *, is_write: bool) -> None:
        recorder, revision, why = self._recorder, 0, ""
        number, call_ns = recorder.next_id(), recorder.now_ns()
        value = f"{recorder.header.run}-{number}" if is_write else None
        try:
            async with asyncio.timeout(self._timeout_s):
                revision = await call(value)
        except TimeoutError:
            why = f"no answer in {self._timeout_s:g} s"
        except grpc.aio.AioRpcError as error:
            why = f"{error.code().name}: {(error.details() or '')[:300]}"
        except (aiohttp.ClientError, _RefusedError) as error:
            why = str(error) or type(error).__name__
        recorder.op(
            Op(
                number, f"{client}.{number}", "api", "", client, call_ns, recorder.now_ns(),
                "ok" if not why else "info" if is_write else "fail", value, revision, error=why, part=PLAIN,
            )
        )  # fmt: skip

    async def _remove(self, client: str) -> None:
        try:
            async with asyncio.timeout(_REMOVAL_S):
                await self._api.delete(ConfigMap, f"chaos-plain-{client}", namespace=NAMESPACE)
        except (TimeoutError, StatusError) as error:
            log.warning("the ConfigMap chaos-plain-%s is left for the next run to delete: %r", client, error)


def _resolved(addresses: Sequence[str]) -> list[str]:
    return [f"{socket.gethostbyname(host)}:{port}" for host, port in map(split_address, addresses)]
