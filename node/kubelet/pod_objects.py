"""Keeps the volumes of pods up to date from the node's view, which has their ConfigMaps, Secrets and trust bundles.

A container that starts still reads its objects from the API, because the view may lag. Updates need no request.

Invariant: the view never replaces a ConfigMap or Secret of a pod with an older version, or with its absence, unless the
API confirms that. The object may have been deleted, or the store restored.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.timing.default_timeouts import refresh_interval_s
from controlplane.client.informer import version_of
from controlplane.kube.kinds import unwrap_any
from controlplane.node_views.contents import CARRIED, POD_OBJECTS, TRUST_BUNDLES, CarriedKey
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod, Secret
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import TopicUpdate
from controlplane.pb.quarterdeck.v1.api_pb2 import Object, Unstructured
from node.storage.pod_sources import (
    ApiSources,
    GetCertificate,
    NotNowError,
    PodSources,
    SharedSources,
    SourceClient,
    TrustBundle,
    secret_in,
    trust_bundle_in,
)

__all__ = ["PodObjects"]

#: The pause between two pods in an update of all volumes, if their objects must be read from the API.
_NEXT_POD_S: Final = 0.05
#: A starting pod may write what it has read after an update has passed it. So the update is repeated after this time.
_AFTER_START_S: Final = 1.0


@dataclass(slots=True)
class _Reader:
    """A pod, with the version that it has last read of each topic. 0: the object did not exist."""

    versions: dict[str, int] = field(default_factory=dict)
    next_change: asyncio.Event | None = None
    #: Whether the pod has read from the API since its last repeated update.
    is_starting: bool = False


class PodObjects(ApiSources):
    """The sources of a node's pods. Create them before the view runs, and keep :meth:`run` running."""

    def __init__(
        self, view: NodeView, client: SourceClient, clock: Clock, certificates: GetCertificate | None = None
    ) -> None:
        super().__init__(client, clock, certificates)
        self._view = view
        self._readers: defaultdict[str, _Reader] = defaultdict(_Reader)
        self._outdated: set[str] = set()
        self._has_outdated = asyncio.Event()
        view.resources = sorted({*view.resources, POD_OBJECTS, TRUST_BUNDLES})
        view.listeners.append(self._view_changed)

    async def run(
        self,
        uids: Callable[[], Collection[str]],
        refresh: Callable[[str, PodSources], Awaitable[None]],
        slack_s: Callable[[], float],
    ) -> None:
        """Refresh a pod as soon as one of its objects changes, until cancelled. All pods are also refreshed at
        intervals, because tokens expire.

        Args:
            uids: returns the pods of the node.
            refresh: updates the volumes of a pod from these sources. The pod may have ended meanwhile.
            slack_s: returns the slack of the agent's heartbeats.
        """
        while True:
            round_s = self._clock.monotonic() + refresh_interval_s(slack_s())
            while (left_s := round_s - self._clock.monotonic()) > 0:
                await wait_event(self._has_outdated, self._clock, _AFTER_START_S if self._outdated else left_s)
                await self._refresh_outdated(refresh)
            for uid in self._readers.keys() - set(uids()):
                del self._readers[uid]
            sources = _ViewSources(self)
            for uid in list(uids()):
                await refresh(uid, sources)
                await asyncio.sleep(0)
                if POD_OBJECTS not in self._view.topics:
                    await wait_event(self._has_outdated, self._clock, _NEXT_POD_S)

    async def _refresh_outdated(self, refresh: Callable[[str, PodSources], Awaitable[None]]) -> None:
        is_repetition = not self._has_outdated.is_set()
        self._has_outdated.clear()
        outdated = list(self._outdated)
        self._outdated.clear()
        sources = _ViewSources(self)
        for uid in outdated:
            reader = self._readers[uid]
            if reader.is_starting and not is_repetition:
                self._outdated.add(uid)
            await refresh(uid, sources)
            reader.is_starting = uid in self._outdated
            await asyncio.sleep(0)

    def next_change(self, pod: Pod) -> asyncio.Event | None:
        """Return an event that is set when an object changes that the pod has read. None: the view does not tell."""
        if POD_OBJECTS not in self._view.topics:
            return None
        reader = self._readers[pod.metadata.uid]
        reader.next_change = reader.next_change or asyncio.Event()
        return reader.next_change

    async def read(self, resource: str, pod: Pod, name: str, *, local: bool = True) -> Object | None:
        """Read an object from the API. If the view has a newer version, read it with a quorum."""
        if resource not in CARRIED:
            return await super().read(resource, pod, name, local=local)
        topic = CarriedKey(resource, pod.metadata.namespace, name).topic
        versions = self._readers[pod.metadata.uid].versions
        versions.setdefault(topic, 0)  # the view may change during the read
        self._readers[pod.metadata.uid].is_starting = True
        found = await super().read(resource, pod, name, local=local)
        held = self._view.topics.get(topic)
        if found is not None and held is not None and _version_in(found) < held.held().version:
            found = await super().read(resource, pod, name, local=False)
        versions[topic] = _version_in(found)
        return found

    def _view_changed(self, updates: Sequence[TopicUpdate]) -> None:
        names = {one.name for one in updates if one.entries or one.removed or one.is_whole or one.is_dropped}
        for uid, reader in self._readers.items():
            if POD_OBJECTS in names or not names.isdisjoint(reader.versions):
                self._outdated.add(uid)
                self._has_outdated.set()
                if reader.next_change is not None:
                    reader.next_change.set()
                reader.next_change = None


class _ViewSources(SharedSources):
    """The sources for one update of volumes. They read from the API only what the view cannot answer."""

    def __init__(self, objects: PodObjects) -> None:
        super().__init__(objects)
        self._objects = objects
        self._view = objects._view

    async def config_map(self, pod: Pod, name: str) -> ConfigMap | None:
        found = await self._object("configmaps", pod, name)
        return None if found is None else found.config_map

    async def secret(self, pod: Pod, name: str) -> Secret | None:
        return secret_in(await self._object("secrets", pod, name))

    async def trust_bundles(self, pod: Pod, *, name: str = "", signer: str = "") -> list[TrustBundle]:
        self._objects._readers[pod.metadata.uid].versions[TRUST_BUNDLES] = 0
        if (topic := self._view.topics.get(TRUST_BUNDLES)) is None:
            return await super().trust_bundles(pod, name=name, signer=signer)
        entries = (one for key, one in topic.entries.items() if name in ("", key))
        bundles = (trust_bundle_in(Unstructured.FromString(one.data)) for one in entries)
        return [one for one in bundles if name or one.signer == signer]

    async def _object(self, resource: str, pod: Pod, name: str) -> Object | None:
        key = CarriedKey(resource, pod.metadata.namespace, name)
        versions = self._objects._readers[pod.metadata.uid].versions
        newest = versions.setdefault(key.topic, 0)
        topic = self._view.topics.get(key.topic)
        entry = None if topic is None else topic.entries.get("")
        # A view from a replica of 0.9.0 has no objects, so they are read at intervals. This case can go when no upgrade
        # from that release is supported. A node that starts without a quorum then keeps its files as they are.
        must_poll = self._view.synced.is_set() and POD_OBJECTS not in self._view.topics
        if not must_poll and (topic is None or (entry is not None and not entry.data)):
            raise NotNowError(f'the node\'s view does not have {resource} "{name}" yet')
        if must_poll or (0 if entry is None else entry.version) < newest:
            found = await self._once(key, self._objects.read(resource, pod, name))
        else:
            found = None if entry is None else Object.FromString(entry.data)
        versions[key.topic] = _version_in(found)
        return found


def _version_in(found: Object | None) -> int:
    return 0 if found is None else version_of(unwrap_any(found))
