"""Sends views to nodes, from the caches of a replica.

An idle publisher sends a change at once. Then it combines changes for a time that grows with the number of followers,
so that they get 500 updates a second together. If a round of updates takes long, the replica is busy. In a large
cluster, it then waits longer, up to the interval of heartbeats. Only the pods of a node and their policies never wait,
because the pods cannot start without them. ConfigMaps and Secrets have their own pace (``pod_objects``).

Invariant: a node that comes from another replica gets nothing until this one has caught up, so no view goes back in
time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop, share_loop, wake_in_turn
from controlplane.base.timing.default_timeouts import LEASE_RENEWAL_S, NODE_HEARTBEAT_S, heartbeat_interval_s
from controlplane.base.timing.patience import Patience
from controlplane.client.informer import Informer, version_of
from controlplane.kube.kinds import info_of
from controlplane.kube.network_policies import NETWORK_POLICIES
from controlplane.kube.objects import queue_key
from controlplane.node_views.contents import (
    INGRESS_SECRETS,
    KINDS,
    NODES,
    OWN_NODE,
    POD_OBJECTS,
    POLICIES,
    SHARED_PARTS,
    own_part_of_node,
)
from controlplane.node_views.policies import PolicyIndex
from controlplane.node_views.topics import Subscription, Topic
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewRequest, ViewUpdate

__all__ = ["ViewPublisher"]

#: Each follower adds this to the time for which changes are combined.
_DELAY_S_PER_FOLLOWER: Final = 0.002
_DELAY_S_MAX: Final = 5.0
#: With the margin of ``Patience``, rounds get a twentieth of the time of a busy replica.
_ROUNDS_OF_REST: Final = 5
#: The time that the replica needs to send an update to one follower, in microseconds.
_SEND_US: Final = 80
#: Larger pieces of an update are sent as they are, and not copied for each follower.
_JOINED_BYTES_MAX: Final = 64 * 1024
#: The pauses between the checks of a waiting follower grow, because thousands may wait for a replica that is slow.
_CATCH_UP_STEP_S: Final = 0.05
_CATCH_UP_STEP_S_MAX: Final = 1.0


class ViewPublisher:
    """The views of all nodes that follow this process. Keep :meth:`run` running.

    Args:
        cache_of: returns the running informer of a kind. It is called only for the kinds that a follower needs.
        nodes: returns the number of nodes that sets the interval of pings.
        lists_pods: whether nodes get their pods even while the cluster has no NetworkPolicy.
        serving_objects: ``PodObjectIndex.serving``. None: nodes do not get the objects of their pods.
        secret_versions: ``IngressSecretVersions.topic``. None: nodes do not get that topic.
    """

    def __init__(
        self,
        cache_of: Callable[[Any], Informer[Any]],
        clock: Clock,
        nodes: Callable[[], int] = lambda: 0,
        *,
        lists_pods: bool = True,
        serving_objects: Callable[[str, Subscription], AbstractContextManager[asyncio.Event]] | None = None,
        secret_versions: Callable[[], Topic] | None = None,
    ) -> None:
        self._serving_objects = serving_objects
        self._secret_versions = secret_versions
        self._cache_of = cache_of
        self._clock = clock
        self._nodes = nodes
        self._lists_pods = lists_pods
        #: Each resource in use has a cache, the revision of its last change, and a topic that all nodes share.
        self._caches: dict[str, Informer[Any]] = {}
        self._revisions: dict[str, int] = {}
        self._shared: dict[str, Topic] = {}
        #: The objects that have changed since the last round, by resource and key. None: the object is gone.
        self._changes: dict[tuple[str, str], Any] = {}
        self._own_nodes: dict[str, set[Topic]] = {}
        self._index: PolicyIndex | None = None
        self._has_index, self._is_due = asyncio.Event(), asyncio.Event()
        #: Set at the end of the next round that begins.
        self._next_round = asyncio.Event()
        self._ending = b""
        self._subscriptions: set[Subscription] = set()
        self._is_stale = False
        self._rounds = Patience(longest_s=LEASE_RENEWAL_S)

    async def run(self) -> None:
        """Publish changes until cancelled."""
        await run_until_first(self._publish_rounds(), self._follow_policies())

    async def prepare(self) -> None:
        """Fill the caches and keep all topics up to date, even while no node follows."""
        for resource in KINDS:
            self._topic_of(resource)
        self._policy_index()
        await self._synced()

    def set_stale(self, *, is_stale: bool) -> None:
        """Tell the followers whether the caches may lack acknowledged writes."""
        if is_stale != self._is_stale:
            self._is_stale = is_stale
            self._ending = b""
            for subscription in self._subscriptions:
                subscription.queue(b"")

    async def follow(self, request: ViewRequest) -> AsyncGenerator[bytes]:
        """Yield the encoded ViewUpdates of a node. Resources that this release does not know are left out.

        Raises:
            StatusError: UNAVAILABLE, because the follower is too slow.
        """
        topics = [self._topic_of(resource) for resource in KINDS if resource in request.resources]
        if self._secret_versions is not None and INGRESS_SECRETS in request.resources:
            topics.append(self._secret_versions())
        index = self._policy_index() if POLICIES in request.resources else None
        await self._catch_up(request.revisions)
        woken = asyncio.Event()
        subscription = Subscription(dict(request.held), partial(wake_in_turn, self, woken.set, _SEND_US))
        with ExitStack() as stack:
            stack.enter_context(self._counting(subscription))
            if index is not None:
                await stack.enter_context(index.serving(request.node_name, subscription)).wait()
            if self._serving_objects is not None and POD_OBJECTS in request.resources:
                await stack.enter_context(self._serving_objects(request.node_name, subscription)).wait()
            self._is_due.set()
            await self._next_round.wait()
            await share_loop()
            for topic in topics:
                subscription.add(topic)
            if NODES in request.resources:
                subscription.add(stack.enter_context(self._own_node(request.node_name)))
            woken.set()
            while not subscription.has_overflowed:
                await woken.wait()
                woken.clear()
                pieces = subscription.take()
                if sum(map(len, pieces)) > _JOINED_BYTES_MAX:
                    for piece in (*pieces, self._end_of_update()):
                        yield piece
                elif pieces:
                    yield b"".join((*pieces, self._end_of_update()))
        raise StatusError(Code.UNAVAILABLE, f"node {request.node_name} reads its view too slowly: follow it again")

    @property
    def _delay_s(self) -> float:
        usual_s = min(_DELAY_S_MAX, _DELAY_S_PER_FOLLOWER * len(self._subscriptions))
        slack_s = heartbeat_interval_s(self._nodes()) - NODE_HEARTBEAT_S
        return max(usual_s, min(slack_s, self._rounds.limit_s(usual_s, self._clock.monotonic())))

    def _note_round(self, began_s: float) -> None:
        now_s = self._clock.monotonic()
        self._rounds.answered(_ROUNDS_OF_REST * (now_s - began_s), now_s)

    def _end_of_update(self) -> bytes:
        if not self._ending:
            update = ViewUpdate(is_complete=True, revisions=self._revisions, delay_ms=round(1000 * self._delay_s))
            update.heartbeat_ms = round(1000 * heartbeat_interval_s(self._nodes()))
            update.is_stale = self._is_stale
            self._ending = update.SerializeToString()
        return self._ending

    @contextmanager
    def _counting(self, subscription: Subscription) -> Iterator[None]:
        self._subscriptions.add(subscription)
        try:
            yield
        finally:
            self._subscriptions.remove(subscription)
            subscription.close()

    @contextmanager
    def _own_node(self, name: str) -> Iterator[Topic]:
        topic = Topic(OWN_NODE)
        _put(topic, name, self._caches[NODES].get(name), own_part_of_node)
        topic.publish()
        self._own_nodes.setdefault(name, set()).add(topic)
        try:
            yield topic
        finally:
            self._own_nodes[name].remove(topic)
            if not self._own_nodes[name]:
                del self._own_nodes[name]

    # -- the caches ----------------------------------------------------------------------------------------------------

    def _cache(self, kind: Any) -> Informer[Any]:
        resource = info_of(kind).resource
        if resource not in self._caches:
            cache = self._caches[resource] = self._cache_of(kind)

            def note(old: Any, new: Any) -> None:
                self._revisions[resource] = max(self._revisions[resource], version_of(new or old))
                self._ending = b""

            def start_again() -> None:  # after a restore, the versions may be lower
                self._revisions[resource] = max(map(version_of, cache.list()), default=0)
                self._ending = b""

            self._revisions[resource] = 0
            cache.on_change(note)
            cache.on_relist(start_again)
        return self._caches[resource]

    def _topic_of(self, resource: str) -> Topic:
        def note(old: Any, new: Any) -> None:
            self._changes[resource, queue_key(new or old)] = new
            self._is_due.set()

        if resource not in self._shared:
            self._shared[resource] = Topic(resource)
            self._cache(KINDS[resource]).on_change(note)
        return self._shared[resource]

    def _policy_index(self) -> PolicyIndex:
        if self._index is None:
            policies, namespaces, pods = map(self._cache, (NETWORK_POLICIES, Namespace, Pod))
            self._index = PolicyIndex(policies, namespaces, pods, self._clock)
            self._cache(Node).on_change(self._index.node_changed)
            self._has_index.set()
        return self._index

    async def _synced(self) -> None:
        """Wait until all caches that are needed are filled."""
        for resource in list(self._shared):
            await self._caches[resource].wait_synced()
        if self._index is not None:
            await self._caches[POLICIES].wait_synced()
            if self._lists_pods or len(self._caches[POLICIES]):
                await self._cache(Namespace).wait_synced()
                await self._cache(Node).wait_synced()
                await self._cache(Pod).wait_synced()

    async def _catch_up(self, revisions: Mapping[str, int]) -> None:
        await self._synced()
        pause_s = _CATCH_UP_STEP_S
        for resource, cache in list(self._caches.items()):
            while max(self._revisions[resource], cache.resource_version) < revisions.get(resource, 0):
                await self._clock.sleep(pause_s)
                pause_s = min(2 * pause_s, _CATCH_UP_STEP_S_MAX)

    # -- publishing ----------------------------------------------------------------------------------------------------

    async def _publish_rounds(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            ended, self._next_round = self._next_round, asyncio.Event()
            changes, self._changes = self._changes, {}
            topics, turns = set(self._shared.values()), CooperativeLoop(self._clock)
            for (resource, key), obj in changes.items():
                await turns.give()
                _put(self._shared[resource], key, obj, SHARED_PARTS[resource])
                for topic in self._own_nodes.get(key, ()) if resource == NODES else ():
                    _put(topic, key, self._caches[NODES].get(key), own_part_of_node)
                    topics.add(topic)
            if self._index is not None:
                topics, self._index.unpublished = topics | self._index.unpublished, set()
            has_sent = any([topic.publish() for topic in topics])  # noqa: C419 - all topics must be published
            self._ending = b""
            ended.set()
            if has_sent:
                wake_in_turn(self, partial(self._note_round, self._clock.monotonic()), 0)  # after the last follower
                await self._clock.sleep(self._delay_s)

    async def _follow_policies(self) -> None:
        await self._has_index.wait()
        index = self._policy_index()
        while True:
            await index.changed.wait()
            await self._synced()
            await index.update()
            if index.unpublished:
                self._is_due.set()


def _put(topic: Topic, key: str, obj: Any, part_of: Callable[[Any], Any]) -> None:
    part = None if obj is None else part_of(obj)
    if part is None:
        topic.put(key, None)
    else:
        topic.put(key, part.SerializeToString(deterministic=True), version_of(obj))
