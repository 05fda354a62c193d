"""The view of the cluster on one node. All informers of the node read it, so they cause no further watch.

The view stays as it is while no replica answers. Its objects have versions of their own, which always increase. The
node leaves a stale replica only when another one is ready, so the lack of a leader ends no stream.

A replica without a quorum serves only lists. A node that starts then runs a publisher itself, on ordinary watches,
until a replica serves its view.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterable, AsyncIterator, Callable, Collection
from contextlib import aclosing, asynccontextmanager
from itertools import count
from typing import Any, Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import Rand
from controlplane.base.timing.backoff import Backoff
from controlplane.base.timing.default_timeouts import NODE_HEARTBEAT_S, ping_interval_s
from controlplane.client.endpoints import EndpointPool
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiClient, ExpiredError, ListResult, ObjT, WatchEvent, WatchType
from controlplane.kube.kinds import info_of
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.kube.objects import UNFINISHED
from controlplane.kube.selector_text import parse_label_selector
from controlplane.node_views.contents import KINDS, NODES, OWN_NODE
from controlplane.node_views.policies import OWN_PODS
from controlplane.node_views.publisher import ViewPublisher
from controlplane.node_views.topics import Topic, TopicMismatchError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import TopicUpdate, ViewRequest, ViewUpdate
from controlplane.pb.quarterdeck.internal.v1.views_pb2_grpc import ViewsStub

__all__ = ["NodeView"]

log = logging.getLogger("quarterdeck.views")

#: A request names at most this many topics. A replica sends the others again.
_HELD_MAX: Final = 1_000
#: The node's session reports these failures too.
_EXPECTED: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION)
#: The health service shows the readiness of a replica under this name.
_READINESS: Final = "quarterdeck.v1.Resources"

_Matches = Callable[[Any], bool]


class NodeView:
    """The view of the node ``name``. Keep :meth:`run` running. It is an ``ObjectSource`` for ``kinds``, except for
    NetworkPolicies, which are in ``topics``. Other kinds are read from ``client``.

    Attributes:
        topics: the topics by name. Do not change them.
        listeners: are called with the changed topics after each update.
        revisions: those of the last update, which another replica must have reached.
        lineage: returns the lineage that a cluster must have to change this view. Empty: any.
        delay_s: the time for which replicas combine changes. Other nodes may get a change so much later.
        new_topic: creates the topic with a name.
    """

    def __init__(self, client: ApiClient, name: str, kinds: Collection[Any], *, clock: Clock, rand: Rand) -> None:
        self._client = client
        self._name = name
        self._clock = clock
        self._rand = rand
        self.resources = sorted({info_of(kind).resource for kind in kinds})
        self.topics: dict[str, Topic] = {}
        self.listeners: list[Callable[[list[TopicUpdate]], None]] = []
        self.lineage: Callable[[], str] = str
        self.delay_s = 0.0
        self.new_topic: Callable[[str], Topic] = Topic
        self.synced = asyncio.Event()
        self._heartbeat_s = NODE_HEARTBEAT_S
        self.revisions: dict[str, int] = {}
        self._trusts_versions = True
        #: Each resource has its objects by key, the version of its last change, and the queues of its watches.
        self._objects: dict[str, dict[str, Any]] = {one: {} for one in self.resources if one in KINDS}
        self._versions = dict.fromkeys(self._objects, 1)
        self._watches: dict[str, dict[asyncio.Queue[WatchEvent[Any]], _Matches]] = {one: {} for one in self._objects}
        #: Whether the replica has answered the latest request.
        self._has_answer = False
        #: Set while that replica says that it may lack acknowledged writes.
        self._is_stale = asyncio.Event()
        #: Starts the node's own publisher.
        self._needs_publisher = asyncio.Event()
        #: Stops it, because a replica serves the view.
        self._is_served = asyncio.Event()
        self._own_policies: Informer[Any] | None = None

    def has_policies_of(self, uid: str) -> bool:
        """Return whether ``topics`` has all NetworkPolicies that select this pod of the node."""
        if self._own_policies is not None and self._own_policies.synced.is_set() and not len(self._own_policies):
            return True
        return OWN_PODS in self.topics and uid in self.topics[OWN_PODS].entries

    def accept_stale_objects(self) -> None:
        """Fill an empty view from the client's lists, which may come from a replica without a quorum."""
        if not self.synced.is_set():
            self._needs_publisher.set()

    async def run(self, relayed: AsyncIterable[ViewUpdate] | None = None) -> None:
        """Follow the cluster until cancelled. ``relayed`` are the updates of another view on this machine. They are
        used until they end."""
        if relayed is not None:
            await self._receive(relayed)
        if not self.resources:
            await asyncio.Event().wait()
        if isinstance(self._client, GrpcClient):
            await run_until_first(self._follow_replicas(self._client.pool), self._publish_when_needed())
        else:
            await self._publish_here()

    # -- lists and watches ---------------------------------------------------------------------------------------------

    async def list(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        limit: int = 0,
        continue_token: str = "",
    ) -> ListResult[ObjT]:
        """Return all matching objects in one page, as soon as the view is filled."""
        if (resource := info_of(kind).resource) not in self._objects:
            return await self._client.list(
                kind, namespace=namespace, label_selector=label_selector, field_selector=field_selector, limit=limit,
                continue_token=continue_token,
            )  # fmt: skip
        await self.synced.wait()
        matches = _matcher(namespace, label_selector, field_selector)
        return ListResult(
            [one for one in self._objects[resource].values() if matches(one)], str(self._versions[resource])
        )

    @asynccontextmanager
    async def watch(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        resource_version: str = "",
    ) -> AsyncIterator[AsyncIterator[WatchEvent[ObjT]]]:
        """Watch one of the view's kinds. Raises ExpiredError unless ``resource_version`` is that of the newest list."""
        resource = info_of(kind).resource
        if resource_version != str(self._versions[resource]):
            raise ExpiredError(Code.OUT_OF_RANGE, "the view has changed since the list", reason="Expired")
        events: asyncio.Queue[WatchEvent[Any]] = asyncio.Queue()
        self._watches[resource][events] = _matcher(namespace, label_selector, field_selector)
        try:
            yield (await events.get() for _ in count())
        finally:
            del self._watches[resource][events]

    # -- updates -------------------------------------------------------------------------------------------------------

    async def _receive(self, messages: AsyncIterable[ViewUpdate], pool: EndpointPool | None = None) -> None:
        """Apply the updates of one stream. ``pool`` is given for the stream of a replica. Then this returns early
        if the node must send a new request. Raises TopicMismatchError."""
        parts: list[TopicUpdate] = []
        is_first = True
        async for message in messages:
            if pool is not None:
                self._has_answer = True
                if self._needs_publisher.is_set():  # the view has changed since the request
                    self._needs_publisher.clear()
                    self._is_served.set()
                    return
            parts += message.topics
            if not message.is_complete:
                continue
            if is_first:
                unnamed = self.topics.keys() - {part.name for part in parts}
                parts += (TopicUpdate(name=name, is_dropped=True) for name in unnamed)
            self.revisions = dict(message.revisions)  # listeners pass them on
            self._apply(parts)
            if message.is_stale:
                self._is_stale.set()
            else:
                self._is_stale.clear()
            parts, is_first, self._trusts_versions = [], False, True
            self.delay_s, self._heartbeat_s = message.delay_ms / 1000, message.heartbeat_ms / 1000
            if pool is not None:
                pool.ping_s = ping_interval_s(self._heartbeat_s)

    def _apply(self, parts: Collection[TopicUpdate]) -> None:
        applied = []
        try:
            for part in parts:
                if part.is_dropped:
                    self.topics.pop(part.name, None)
                else:
                    topic = self.topics.setdefault(part.name, self.new_topic(part.name))
                    self._store(topic, topic.apply(part))
                applied.append(part)
            self.synced.set()
        finally:
            for listener in self.listeners:
                listener(applied)

    def _store(self, topic: Topic, keys: Collection[str]) -> None:
        resource = NODES if topic.name == OWN_NODE else topic.name
        for key in keys if resource in self._objects else ():
            message = info_of(KINDS[resource]).message
            if topic.name == NODES and key == self._name:
                continue
            self._versions[resource] += 1
            version, old, new = str(self._versions[resource]), self._objects[resource].pop(key, None), None
            if key in topic.entries:
                new = self._objects[resource][key] = message.FromString(topic.entries[key].data)
                new.metadata.resourceVersion = version
            for events, matches in self._watches[resource].items():
                if new is not None and matches(new):
                    events.put_nowait(WatchEvent(WatchType.MODIFIED, new, version))
                elif old is not None and matches(old):
                    events.put_nowait(WatchEvent(WatchType.DELETED, old, version))

    # -- replicas ------------------------------------------------------------------------------------------------------

    async def _follow_replicas(self, pool: EndpointPool) -> None:
        backoff = Backoff(self._rand, base_s=0.05, cap_s=1.0)
        while True:
            endpoint, pause_s, self._has_answer = pool.current, 0.0, False
            call = ViewsStub(pool.channel(endpoint)).Follow(self._request())
            try:
                with pool.watching(endpoint, call):
                    await run_until_first(self._receive(call, pool), self._leave_if_stale(pool, endpoint))
            except TopicMismatchError as error:
                log.info("event=view_read_again reason=%r", str(error))
                self._trusts_versions = False
            except grpc.aio.AioRpcError as error:
                pool.failed(endpoint)
                if self._has_answer:  # in a large cluster, the followers of a replica must not all move at once
                    pause_s = self._rand.random() * (self._heartbeat_s - NODE_HEARTBEAT_S) / 2
                level = logging.DEBUG if error.code() in _EXPECTED else logging.WARNING
                log.log(level, "event=view_interrupted endpoint=%s reason=%r", endpoint, error.details())
            finally:
                call.cancel()
                self._is_stale.clear()
            if self._has_answer:
                backoff.reset()
            size_factor = max(1.0, self._heartbeat_s / 2)
            await self._clock.sleep(max(pause_s, size_factor * backoff.next_s()))

    async def _leave_if_stale(self, pool: EndpointPool, endpoint: str) -> None:
        """Return when the replica at ``endpoint`` is stale and another one is ready."""
        while True:
            await self._is_stale.wait()
            others = [one for one in pool.endpoints if one != endpoint]
            if not others:
                await self._clock.sleep(self._probe_pause_s())
                continue
            await run_until_first(*(self._ask_while_stale(pool, one) for one in others))
            if self._is_stale.is_set():
                log.info("event=view_leaves_stale_replica endpoint=%s", endpoint)
                pool.failed(endpoint)
                return

    async def _ask_while_stale(self, pool: EndpointPool, other: str) -> None:
        """Return when ``other`` is ready, or the view is no longer stale. A slow answer is awaited and not repeated."""
        while True:
            await self._clock.sleep(self._probe_pause_s())
            if not self._is_stale.is_set():
                return
            health: Any = health_pb2_grpc.HealthStub(pool.channel(other))
            try:
                answer = await health.Check(health_pb2.HealthCheckRequest(service=_READINESS))
            except grpc.aio.AioRpcError as error:
                log.debug("event=readiness_unknown endpoint=%s reason=%r", other, error.details())
                continue
            if answer.status == health_pb2.HealthCheckResponse.SERVING:
                return

    def _probe_pause_s(self) -> float:
        return ping_interval_s(self._heartbeat_s) * (0.5 + self._rand.random() / 2)

    def _request(self) -> ViewRequest:
        largest = sorted(self.topics.values(), key=lambda one: -len(one.entries))[:_HELD_MAX]
        held = {topic.name: topic.held() for topic in largest}
        for one in () if self._trusts_versions else held.values():
            one.version = 0
        return ViewRequest(
            node_name=self._name, resources=self.resources, held=held, revisions=self.revisions, lineage=self.lineage(),
            outlasts_staleness=True,
        )  # fmt: skip

    # -- the node's own publisher --------------------------------------------------------------------------------------

    async def _publish_when_needed(self) -> None:
        while True:
            await self._needs_publisher.wait()
            log.info("event=view_from_watches")
            await run_until_first(self._publish_here(), self._is_served.wait())
            self._is_served.clear()

    async def _publish_here(self) -> None:
        def cache_of(kind: Any) -> Informer[Any]:
            selector = UNFINISHED if kind is Pod else ""
            cache = Informer(self._client, kind, field_selector=selector, clock=self._clock, rand=self._rand)
            cache.defer()
            if kind is NETWORK_POLICIES:
                self._own_policies = cache
            tasks.create_task(cache.run())
            return cache

        publisher = ViewPublisher(cache_of, self._clock, lists_pods=False)
        request = ViewRequest(node_name=self._name, resources=self.resources)
        try:
            async with TaskGroup() as tasks, aclosing(publisher.follow(request)) as encoded:
                tasks.create_task(publisher.run())
                await self._receive(ViewUpdate.FromString(one) async for one in encoded)
        finally:
            self._own_policies = None


def _matcher(namespace: str, label_selector: str, field_selector: str) -> _Matches:
    """Raises ValueError for a field selector that requires anything but a name."""
    labels_match, name = parse_label_selector(label_selector), field_selector.removeprefix("metadata.name=")
    if "=" in name:
        raise ValueError(f"a view cannot select {field_selector}")

    def matches(obj: Any) -> bool:
        meta = obj.metadata
        return namespace in ("", meta.namespace) and name in ("", meta.name) and labels_match(meta.labels)

    return matches
