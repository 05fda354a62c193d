"""Sends each node the ConfigMaps and Secrets that its pods refer to. Each object is a topic.

A replica keeps only the objects that its followers need. It reads and encodes each change once for all of them.

Invariant: a node gets an object only while ``api.access.node_access`` lets the node read it for an unfinished pod.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from controlplane.api.access.node_access import names_in, why_not_for_pod
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.limits import MIB
from controlplane.client.informer import Informer, version_of
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import ApiError, NotFoundError, UnavailableError
from controlplane.kube.kinds import unwrap_any
from controlplane.kube.objects import pod_is_finished
from controlplane.node_views.contents import CARRIED, POD_OBJECTS, CarriedKey
from controlplane.node_views.object_changes import RETRY_S, follow_changes
from controlplane.node_views.topics import Subscription, Topic
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest

__all__ = ["PodObjectIndex"]

log = logging.getLogger("quarterdeck.views")

_BY_NODE: Final = "unfinished on node"
#: After a change of an object, the replica combines further ones for a time that grows with the work of sending it.
_PAUSE_S_MIN: Final = 0.25
_PAUSE_S_MAX: Final = 60.0
_PAUSE_S_PER_NODE: Final = 0.002
_BYTES_PER_S: Final = 20 * MIB


@dataclass(eq=False, slots=True)
class _Object:
    topic: Topic
    next_read_s: float = 0.0


@dataclass(eq=False, slots=True)
class _Follower:
    """A process that follows the view of a node. ``needs`` has the objects of each pod by uid."""

    node: str
    subscription: Subscription
    needs: dict[str, frozenset[CarriedKey]] = field(default_factory=dict)
    subscribed: set[CarriedKey] = field(default_factory=set)
    is_served: asyncio.Event = field(default_factory=asyncio.Event)


class PodObjectIndex:
    """Keeps the topics of ConfigMaps and Secrets up to date. Keep :meth:`run` running.

    Args:
        revision: returns the revision that the replica's store has reached.
    """

    def __init__(self, api: ResourceCalls, pods: Informer[Pod], revision: Callable[[], int], clock: Clock) -> None:
        self._api = api
        self._pods = pods
        self._revision = revision
        self._clock = clock
        self._marker = Topic(POD_OBJECTS)
        self._objects: dict[CarriedKey, _Object] = {}
        self._followers: dict[str, set[_Follower]] = {}
        #: The work of the next round.
        self._due: set[_Follower] = set()
        self._changed: set[CarriedKey] = set()
        self._released: set[CarriedKey] = set()
        self._has_work = asyncio.Event()
        pods.add_index(_BY_NODE, lambda pod: () if pod_is_finished(pod) else (pod.spec.nodeName,))
        pods.on_change(self._pod_changed)

    async def run(self) -> None:
        """Publish changes from the first follower on, until cancelled."""
        await self._has_work.wait()
        await self._pods.wait_synced()
        watches = (follow_changes(self._api, one, self._revision, self._note_change, self._clock) for one in CARRIED)
        await run_until_first(*watches, self._publish_rounds())

    @contextmanager
    def serving(self, node: str, subscription: Subscription) -> Iterator[asyncio.Event]:
        """Keep the objects of a node in a subscription. Yield an event that is set when it has them."""
        follower = _Follower(node, subscription)
        subscription.add(self._marker)
        self._followers.setdefault(node, set()).add(follower)
        self._due.add(follower)
        self._has_work.set()
        try:
            yield follower.is_served
        finally:
            self._followers[node].remove(follower)
            if not self._followers[node]:
                del self._followers[node]
            self._due.discard(follower)
            self._subscribe(follower, set())
            self._has_work.set()

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        for pod in filter(None, (old, new)):
            for follower in self._followers.get(pod.spec.nodeName, ()):
                if old and new and old.spec == new.spec and pod_is_finished(old) == pod_is_finished(new):
                    return
                follower.needs.pop(pod.metadata.uid, None)
                self._due.add(follower)
                self._has_work.set()

    def _note_change(self, name: CarriedKey | None) -> None:
        if changed := self._objects.keys() if name is None else self._objects.keys() & {name}:
            self._changed.update(changed)
            self._has_work.set()

    async def _publish_rounds(self) -> None:
        while True:
            self._has_work.clear()
            turns = CooperativeLoop(self._clock)
            for follower in list(self._due):
                await turns.give()
                await self._serve(follower, turns)
            self._forget_unused()
            for name in [one for one in self._changed if self._objects[one].next_read_s <= self._clock.monotonic()]:
                await turns.give()
                await self._read(name)
            if self._changed:
                next_read_s = min(self._objects[name].next_read_s for name in self._changed)
                await wait_event(self._has_work, self._clock, next_read_s - self._clock.monotonic())
            else:
                await self._has_work.wait()

    async def _serve(self, follower: _Follower, turns: CooperativeLoop) -> None:
        self._due.discard(follower)
        pods = {pod.metadata.uid: pod for pod in self._pods.by_index(_BY_NODE, follower.node)}
        follower.needs = {uid: follower.needs.get(uid) or _needs_of(follower.node, pod) for uid, pod in pods.items()}
        needed = set[CarriedKey]().union(*follower.needs.values())
        for name in [one for one in needed if one not in self._objects]:
            await turns.give()
            self._objects[name] = _Object(Topic(name.topic, sends_differences=False))
            self._objects[name].topic.put("", b"")  # the content is unknown until a read succeeds
            self._released.add(name)  # the follower may leave meanwhile
            await self._read(name)
        if follower in self._followers.get(follower.node, ()):
            self._subscribe(follower, needed)
            follower.is_served.set()

    def _subscribe(self, follower: _Follower, needed: set[CarriedKey]) -> None:
        for name in needed - follower.subscribed:
            follower.subscription.add(self._objects[name].topic)
        for name in follower.subscribed - needed:
            follower.subscription.drop(self._objects[name].topic)
            self._released.add(name)
        follower.subscribed = needed

    def _forget_unused(self) -> None:
        for name in self._released:
            if not self._objects[name].topic.subscriptions:
                del self._objects[name]
                self._changed.discard(name)
        self._released.clear()

    async def _read(self, name: CarriedKey) -> None:
        """Publish the current state of an object. If it cannot be read, its topic stays as it is."""
        self._changed.discard(name)
        known = self._objects[name]
        pause_s = _PAUSE_S_MIN
        try:
            found = await self._api.get(GetRequest(**name._asdict(), serializable=True))
        except NotFoundError:
            known.topic.put("", None)
        except ApiError as error:
            log.debug("event=view_object_not_read object=%r reason=%r", name.topic, str(error))
            if isinstance(error, UnavailableError):
                self._changed.add(name)
                pause_s = RETRY_S
        else:
            obj = unwrap_any(found)
            obj.metadata.CopyFrom(ObjectMeta(resourceVersion=obj.metadata.resourceVersion))
            data = found.SerializeToString(deterministic=True)
            known.topic.put("", data, version_of(obj))
            pause_s = max(pause_s, len(known.topic.subscriptions) * (_PAUSE_S_PER_NODE + len(data) / _BYTES_PER_S))
        known.topic.publish()
        known.next_read_s = self._clock.monotonic() + min(pause_s, _PAUSE_S_MAX)


def _needs_of(node: str, pod: Pod) -> frozenset[CarriedKey]:
    namespace = pod.metadata.namespace
    named = {CarriedKey(resource, namespace, one) for resource in CARRIED for one in names_in(pod, resource)}
    return _shared(frozenset(one for one in named if one.name and not why_not_for_pod(node, pod, one)))


@lru_cache(maxsize=1_000)
def _shared(needs: frozenset[CarriedKey]) -> frozenset[CarriedKey]:
    """Return one instance of equal sets, because the pods of a workload need the same objects."""
    return needs
