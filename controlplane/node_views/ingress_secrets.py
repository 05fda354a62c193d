"""Tells nodes the versions of the Secrets with the certificates of Ingresses, so that they read only changed ones.

The topic has no content of a Secret, because ``api.access.ingress_secrets`` decides which nodes may read that.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.client.informer import Informer
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import ApiError, NotFoundError
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES, built_in_classes, class_of, tls_secrets_of
from controlplane.node_views.contents import INGRESS_SECRETS, CarriedKey
from controlplane.node_views.object_changes import RETRY_S, follow_changes
from controlplane.node_views.topics import Topic
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest

__all__ = ["IngressSecretVersions"]

log = logging.getLogger("quarterdeck.views")


class IngressSecretVersions:
    """Keeps the topic up to date once a node needs it. Keep :meth:`run` running."""

    def __init__(
        self, api: ResourceCalls, cache_of: Callable[[Any], Informer[Any]], revision: Callable[[], int], clock: Clock
    ) -> None:
        self._api = api
        self._cache_of = cache_of
        self._revision = revision
        self._clock = clock
        self._topic = Topic(INGRESS_SECRETS)
        #: The Secrets that have not changed since they were read.
        self._current: set[CarriedKey] = set()
        self._is_needed = asyncio.Event()
        self._is_due = asyncio.Event()

    def topic(self) -> Topic:
        self._is_needed.set()
        return self._topic

    async def run(self) -> None:
        """Publish changes until cancelled."""
        await self._is_needed.wait()
        for kind in (INGRESSES, INGRESS_CLASSES):
            await self._cache_of(kind).wait_synced()
            self._cache_of(kind).on_change(lambda _old, _new: self._is_due.set())
        changes = follow_changes(self._api, "secrets", self._revision, self._note_change, self._clock)
        await run_until_first(changes, self._publish_rounds())

    def _note_change(self, name: CarriedKey | None) -> None:
        if changed := self._current if name is None else self._current & {name}:
            self._current = self._current - changed
            self._is_due.set()

    async def _publish_rounds(self) -> None:
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            classes = built_in_classes(self._cache_of(INGRESS_CLASSES).list())
            names: set[CarriedKey] = set()
            turns = CooperativeLoop(self._clock)
            for ingress in self._cache_of(INGRESSES).list():
                await turns.give()
                if class_of(ingress) in classes:
                    names.update(
                        CarriedKey("secrets", ingress.metadata.namespace, one) for one in tls_secrets_of(ingress) if one
                    )
            for key in self._topic.entries.keys() - {name.topic for name in names}:
                self._topic.put(key, None)
            self._current &= names
            for name in names - self._current:
                await turns.give()
                self._current.add(name)
                self._topic.put(name.topic, await self._version_of(name))
            self._topic.publish()
            await self._clock.sleep(RETRY_S)

    async def _version_of(self, name: CarriedKey) -> bytes | None:
        """Return None if the version is unknown. Nodes then read the Secret at intervals."""
        try:
            found = await self._api.get(GetRequest(**name._asdict(), serializable=True))
        except NotFoundError:
            return b""
        except ApiError as error:
            log.debug("event=view_object_not_read object=%r reason=%r", name.topic, str(error))
            self._current.discard(name)
            return None
        return found.unstructured.metadata.resourceVersion.encode()
