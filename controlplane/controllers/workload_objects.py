"""Typed access to objects whose kind clients handle as ``Unstructured``, for the controller of that kind."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from google.protobuf.message import Message

from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Environment
from controlplane.controllers.ownership import controller_of
from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["WorkloadObjects", "may_find_adopter"]

log = logging.getLogger("quarterdeck.workloads")


def may_find_adopter(old: Pod | None, new: Pod | None) -> bool:
    """Whether a pod without a controller is new, was released, or has new labels, so that another object may adopt
    it."""
    if new is None or controller_of(new.metadata) is not None:
        return False
    return old is None or controller_of(old.metadata) is not None or old.metadata.labels != new.metadata.labels


class WorkloadObjects[MessageT: Message]:
    """Typed access to the objects of one kind. It uses the cache that the garbage collector needs anyway, so it needs
    no additional watch.

    Args:
        message: the message type of the kind.
        complete: sets defaults that an older version did not set when it stored an object.
    """

    def __init__(self, env: Environment, message: type[MessageT], complete: Callable[[MessageT], None]) -> None:
        self._env = env
        self._message = message
        self._complete = complete
        self._info = info_of(message)
        self.cache = env.caches.of(self._info.as_type)
        self._unreadable: set[str] = set()
        #: Key → the object that this controller wrote last, until the cache shows it. Without this, the pod
        #: cache could be ahead of this one.
        self._written: dict[str, Unstructured] = {}
        self.cache.on_change(self._changed)

    def _changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if new is None and old is not None:
            self._written.pop(queue_key(old), None)
            self._unreadable.discard(old.metadata.uid)

    def _remember(self, stored: Unstructured) -> None:
        if self.uid_of(key := queue_key(stored)):  # the cache may have shown its deletion already
            self._written[key] = stored

    def all_keys(self) -> Sequence[str]:
        """Keys of all cached objects."""
        return [queue_key(obj) for obj in self.cache.list()]

    def uid_of(self, key: str) -> str:
        """The uid of the cached object, or an empty string if there is none."""
        namespace, name = split_key(key)
        found = self.cache.get(name, namespace)
        return found.metadata.uid if found is not None else ""

    def wake_adopters(self, old: Pod | None, new: Pod | None, enqueue: Callable[[str], None]) -> None:
        """Enqueue all objects of a pod's namespace if one of them may adopt the pod now."""
        if not may_find_adopter(old, new) or new is None:
            return
        for obj in self.cache.list():
            if obj.metadata.namespace == new.metadata.namespace:
                enqueue(queue_key(obj))

    def get(self, key: str) -> MessageT | None:
        """A copy of the object with defaults. None if it does not exist, or if its content does not match the kind. The
        latter is logged once."""
        namespace, name = split_key(key)
        found, written = self.cache.get(name, namespace), self._written.get(key)
        if written is not None:
            if found is not None and int(found.metadata.resourceVersion) < int(written.metadata.resourceVersion):
                found = written
            else:
                del self._written[key]
        return None if found is None else self.read(found)

    def read(self, obj: Unstructured) -> MessageT | None:
        """Convert an object in the same way as :meth:`get`."""
        try:
            made = as_message(obj, self._message)
        except ValueError as error:
            if obj.metadata.uid not in self._unreadable:
                self._unreadable.add(obj.metadata.uid)
                log.error("event=unusable_object kind=%s key=%s reason=%s", self._info.kind, queue_key(obj), error)
            return None
        self._complete(made)
        return made

    async def annotate(self, obj: Any, name: str, value: str) -> None:
        """Set an annotation of a message from :meth:`get`, in the store and in the message.

        Raises:
            ApiError: the object has changed or is gone.
        """
        meta = obj.metadata
        condition = {"uid": meta.uid, "resourceVersion": meta.resourceVersion}
        patch = {"metadata": {**condition, "annotations": {name: value}}}
        kind: Any = self._info.as_type
        stored: Unstructured = await self._env.client.patch(kind, meta.name, patch, namespace=meta.namespace)
        meta.annotations[name] = value
        meta.resourceVersion = stored.metadata.resourceVersion
        self._remember(stored)

    async def write_status(self, obj: Any) -> bool:
        """Store the status of a message from :meth:`get`, unless the object has changed since. Returns False if the
        object is gone.

        Raises:
            ConflictError: the object has changed.
        """
        try:
            stored = await self._env.client.update_status(as_unstructured(obj, self._info.api_version))
        except NotFoundError:
            return False
        obj.metadata.resourceVersion = stored.metadata.resourceVersion
        self._remember(stored)
        return True
