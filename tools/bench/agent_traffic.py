"""A simulated agent that sends the requests of a real one on a machine with a pod network and nftables.

Beside its session, it follows its view, pings the replica, and reads and writes what each pod needs. It discards the
answers. Its calls send a real agent's deadlines, use its back-off, and move to another replica if one is unavailable.
With replicas of 0.8.0, it opens the watches of that release's agent.
``tests/e2e/test_agent_traffic.py`` compares it with a real agent.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import closing
from itertools import count
from typing import Any, Final

from chaos.flood.h2client import CallFailedError, H2Client, connect
from chaos.flood.simulated_agent import SimulatedAgent, hold_session
from controlplane.base.backoff import Backoff
from controlplane.base.failure_timings import ping_interval_s, refresh_interval_s
from controlplane.base.limits import LIST_PAGE_MAX
from controlplane.base.rand import SystemRand
from controlplane.client.grpc_client import ATTEMPT_TIMEOUT_MS
from controlplane.client.retry import AttemptTimeout
from controlplane.kube.objects import UNFINISHED
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import HeldTopic, ViewRequest, ViewUpdate
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.views.contents import KINDS, POLICIES
from node.link.session import MOVE_JITTER_S

__all__ = ["BusyAgent"]

log = logging.getLogger(__name__)

_API: Final = "/quarterdeck.v1.Resources/"
_FOLLOW: Final = "/quarterdeck.internal.v1.Views/Follow"
_UNIMPLEMENTED: Final = "12:"
#: CANCELLED, DEADLINE_EXCEEDED and UNAVAILABLE.
_RETRIED: Final = ("1:", "4:", "14:")
#: A real agent gives a call this time, and its pod tries again soon afterwards.
_CALL_S: Final = 10
#: The event loop keeps buffers as large as a connection's largest read. With the default, 5,000 views took 3 GB.
_RECEIVE_BYTES: Final = 32 * 1024
_RAND: Final = SystemRand()
#: The time for which an agent remembers the Service of the API, and the Services of a namespace.
_API_SERVICE_S, _SERVICES_S = 10.0, 1.0
_OLD_WATCHES: Final[tuple[dict[str, Any], ...]] = (
    *({"resource": resource} for resource in (*KINDS.keys() - {"namespaces"}, POLICIES)),
    {"resource": "namespaces", "field_selector": "metadata.name=kube-system"},
    {"resource": "endpointslices", "namespace": "default", "label_selector": "kubernetes.io/service-name=kubernetes"},
)
_OLD_PEER_WATCHES: Final = ({"resource": "pods", "field_selector": UNFINISHED}, {"resource": "namespaces"})


class BusyAgent(SimulatedAgent):
    """Simulates one agent with all its requests. :meth:`run` keeps its connections open.

    Attributes:
        has_view: is set when it has received the objects of the cluster.
    """

    def __init__(self, name: str, endpoints: Sequence[str], tls: ssl.SSLContext | None, source: str = "") -> None:
        super().__init__(name, source)
        self.has_view = asyncio.Event()
        self._endpoints = endpoints
        self._tls = tls
        self._tasks = asyncio.TaskGroup()
        #: The connections for the view and for calls, by endpoint, and the endpoint that gets the calls.
        self._clients: dict[str, H2Client] = {}
        self._current = ""
        self._connecting = {endpoint: asyncio.Lock() for endpoint in endpoints}
        self._attempt_timeout = AttemptTimeout(ATTEMPT_TIMEOUT_MS / 1000)
        self._connected = asyncio.Event()
        #: The checksum and version of each topic, and the revisions. A message would grow with each change of its maps.
        self._held: dict[str, tuple[int, int]] = {}
        self._revisions: dict[str, int] = {}
        self._heard_s = 0.0
        #: The last event of each watch of 0.8.0, and whether one of them was of a policy.
        self._positions: dict[str, bytes] = {}
        self._has_policy = asyncio.Event()
        self._read_s: dict[str, float] = {}
        #: The request for the ConfigMaps of each running pod, by its uid.
        self._sources: dict[str, list[api_pb2.GetRequest]] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        try:
            async with self._tasks:
                for work in (self._keep_session(), self._keep_view(), self._ping(), self._refresh_volumes()):
                    self._tasks.create_task(work)
        finally:
            for client in self._clients.values():
                client.close()

    async def _client_of(self, endpoint: str) -> H2Client:
        """Return the open connection to a replica, or a new one. Raises OSError."""
        async with self._connecting[endpoint]:
            if endpoint not in self._clients or self._clients[endpoint].closed.done():
                self._clients[endpoint] = await connect(endpoint, self._tls, self.source, _RECEIVE_BYTES)
            return self._clients[endpoint]

    def _replicas(self) -> Iterator[str]:
        """Yield the replicas to try. Each one is a random other than the last."""
        last = ""
        while True:
            yield (last := random.choice([one for one in self._endpoints if one != last] or self._endpoints))  # noqa: S311

    def _pause_s(self) -> float:
        return random.random() * MOVE_JITTER_S + random.random() * self.slack_s / 2  # noqa: S311

    async def _keep_session(self) -> None:
        for endpoint in self._replicas():
            try:
                await hold_session(self, endpoint, self._tls)
            except OSError as error:
                log.warning("%s cannot reach %s: %s", self.name, endpoint, error)
                await asyncio.sleep(MOVE_JITTER_S / 4)
            else:
                await asyncio.sleep(self._pause_s())

    # -- the view ------------------------------------------------------------------------------------------------------

    async def _keep_view(self) -> None:
        for endpoint in self._replicas():
            try:
                client = await self._client_of(endpoint)
            except OSError:
                await asyncio.sleep(MOVE_JITTER_S / 4)
                continue
            with closing(client):
                self._current = endpoint
                self._connected.set()
                why = await client.stream(_FOLLOW, self._view_request().SerializeToString(), self._updated)
                if why.startswith(_UNIMPLEMENTED):
                    why = await self._watch_as_before(client)
                self._connected.clear()
            log.warning("the view of %s from %s ended: %s", self.name, endpoint, why)
            await asyncio.sleep(self._pause_s())

    def _view_request(self) -> ViewRequest:
        held = {name: HeldTopic(checksum=one[0], version=one[1]) for name, one in self._held.items()}
        return ViewRequest(node_name=self.name, resources=[*KINDS, POLICIES], held=held, revisions=self._revisions)

    def _updated(self, data: bytes) -> None:
        self._heard_s = time.monotonic()
        update = ViewUpdate.FromString(data)
        for topic in update.topics:
            if topic.is_dropped:
                del self._held[topic.name]
            else:
                self._held[topic.name] = topic.checksum, self._revisions.get(topic.name, 0)
        if update.is_complete:
            self._revisions.update(update.revisions)
            self.has_view.set()

    async def _ping(self) -> None:
        while True:
            interval_s = ping_interval_s(self.heartbeat_s + self.slack_s)
            if time.monotonic() >= self._heard_s + interval_s:
                self._heard_s = time.monotonic()
                for client in self._clients.values():
                    client.ping()
            await asyncio.sleep(self._heard_s + interval_s - time.monotonic())

    async def _watch_as_before(self, client: H2Client) -> str:
        """Keep the watches of 0.8.0 open, and return why the first one has ended."""

        async def watch(names: dict[str, Any]) -> str:
            def received(data: bytes) -> None:
                self._heard_s, self._positions[str(names)] = time.monotonic(), data
                if names["resource"] == POLICIES and api_pb2.WatchEvent.FromString(data).HasField("object"):
                    self._has_policy.set()

            if names in _OLD_PEER_WATCHES:
                await self._has_policy.wait()
            page = api_pb2.ListResponse()
            while str(names) not in self._positions:
                request = api_pb2.ListRequest(**names, limit=LIST_PAGE_MAX, continue_token=page.continue_token)
                page.ParseFromString(await self._call("List", request))
                if page.items and names["resource"] == POLICIES:
                    self._has_policy.set()
                if not page.continue_token:
                    received(api_pb2.WatchEvent(resource_version=page.resource_version).SerializeToString())
            del page
            if len(self._positions) >= len(_OLD_WATCHES):
                self.has_view.set()
            version = api_pb2.WatchEvent.FromString(self._positions[str(names)]).resource_version
            asked = api_pb2.WatchRequest(**names, resource_version=version, bookmarks=True)
            return await client.stream(f"{_API}Watch", asked.SerializeToString(), received)

        watches = [asyncio.create_task(watch(names)) for names in (*_OLD_WATCHES, *_OLD_PEER_WATCHES)]
        try:
            waited: list[asyncio.Future[Any]] = [*watches, client.closed]
            ended, _ = await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
            return str(ended.pop().result())
        finally:
            for one in watches:
                one.cancel()

    # -- the requests of pods ------------------------------------------------------------------------------------------

    def start(self, pod: Pod) -> None:
        self.report(pod, "Pending")
        self._spawn(self._start(pod))

    def stop(self, pod: Pod) -> None:
        if self._sources.pop(pod.metadata.uid, None) is not None:
            self._spawn(self._record(pod, "Killing"))
        super().stop(pod)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.create_task(work)

    async def _start(self, pod: Pod) -> None:
        meta, sources = pod.metadata, []
        for source in (one for volume in pod.spec.volumes for one in volume.volumeSource.projected.sources):
            if source.HasField("serviceAccountToken"):
                token = api_pb2.CreateTokenRequest(namespace=meta.namespace, for_pod=meta.name, pod_uid=meta.uid)
                token.service_account = pod.spec.serviceAccountName
                token.expiration_seconds = source.serviceAccountToken.expirationSeconds
                await self._call("CreateToken", token)
            elif name := source.configMap.localObjectReference.name:
                sources.append(api_pb2.GetRequest(resource="configmaps", namespace=meta.namespace, name=name))
                sources[-1].for_pod, sources[-1].serializable = meta.name, True
                await self._call("Get", sources[-1])
        if self._is_due("", _API_SERVICE_S):
            api = api_pb2.GetRequest(resource="services", namespace="default", name="kubernetes", serializable=True)
            await self._call("Get", api)
        if self._is_due(meta.namespace, _SERVICES_S):
            await self._call(
                "List", api_pb2.ListRequest(resource="services", namespace=meta.namespace, serializable=True)
            )
        if self.runs(meta.uid):
            self._sources[meta.uid] = sources
            self.report(pod, "Running")
            await self._record(pod, "Started")

    def _is_due(self, key: str, fresh_s: float) -> bool:
        if is_due := time.monotonic() >= self._read_s.get(key, -fresh_s) + fresh_s:
            self._read_s[key] = time.monotonic()
        return is_due

    async def _record(self, pod: Pod, reason: str) -> None:
        request, meta = api_pb2.CreateRequest(), pod.metadata
        request.options.request_id, request.options.field_manager = random.randbytes(16), "kubelet"  # noqa: S311
        event = request.object.event
        event.metadata.namespace, event.metadata.name = meta.namespace, f"{meta.name}.{reason.lower()}"
        about = event.involvedObject
        about.apiVersion, about.kind, about.namespace, about.name, about.uid = (
            "v1",
            "Pod",
            meta.namespace,
            meta.name,
            meta.uid,
        )
        event.type, event.reason, event.message, event.count = "Normal", reason, f"{reason} container main", 1
        event.source.component, event.source.host = "kubelet", self.name
        event.firstTimestamp.seconds = event.lastTimestamp.seconds = int(time.time())
        await self._call("Create", request)

    async def _refresh_volumes(self) -> None:
        while True:
            await asyncio.sleep(refresh_interval_s(self.slack_s))
            self._sources = {uid: sources for uid, sources in self._sources.items() if self.runs(uid)}
            for request in {(one.namespace, one.name): one for some in self._sources.values() for one in some}.values():
                await self._call("Get", request)

    async def _call(self, method: str, request: Any) -> bytes:
        """Send a request until a replica answers. Return nothing after a final error, as for a pod that is gone."""
        backoff, attempts = Backoff(_RAND, base_s=0.01, cap_s=0.25), count()
        while True:
            await self._connected.wait()
            endpoint, began_s, asked_s = self._current, time.monotonic(), 0.0
            timeout_s = min(_CALL_S, round(self._attempt_timeout.seconds(next(attempts) // len(self._endpoints))))
            try:
                client = await self._client_of(endpoint)
                answer = await client.unary(_API + method, request.SerializeToString(), timeout_s)
            except CallFailedError as error:
                if str(error)[0].isdigit() and not str(error).startswith(_RETRIED):
                    log.warning("%s of %s was refused: %s", method, self.name, error)
                    return b""
                asked_s = error.retry_after_s
            except OSError as error:
                log.warning("%s cannot reach %s: %s", self.name, endpoint, error)
            else:
                self._attempt_timeout.answered(time.monotonic() - began_s)
                return answer
            if endpoint == self._current:
                self._current = self._endpoints[(self._endpoints.index(endpoint) + 1) % len(self._endpoints)]
            await asyncio.sleep(backoff.next_s(asked_s))
