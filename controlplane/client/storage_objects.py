"""All claims, volumes and storage classes as typed messages, for the controllers and the scheduler."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.client.caches import Caches
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.volumes import default_claim, default_storage_class
from controlplane.pb.k8s.core_v1_pb2 import (
    PersistentVolume,
    PersistentVolumeClaim,
)
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["StorageObjects", "read"]


log = logging.getLogger("quarterdeck.volumes")


_COMPLETE: Final[dict[type[Message], Callable[[Any], None]]] = {
    PersistentVolumeClaim: default_claim,
    PersistentVolume: lambda _volume: None,
    StorageClass: default_storage_class,
}


class StorageObjects(StorageTables):
    """All claims, volumes and storage classes as typed messages. Each version of an object is parsed once. Invalid
    objects are omitted and logged."""

    def __init__(self, caches: Caches) -> None:
        super().__init__()
        self._caches = caches

    def follow(self, changed: Callable[[Any, Any], None]) -> None:
        """Update the objects from the caches from now on. Call this only once. ``changed`` is called with the old and
        the new state of each object, where None means that it does not exist."""
        tables: tuple[tuple[type[Message], dict[str, Any]], ...] = (
            (StorageClass, self.classes),
            (PersistentVolume, self.volumes),
            (PersistentVolumeClaim, self.claims),
        )
        for message, table in tables:
            self._caches.of(info_of(message).as_type).on_change(_keep(message, table, changed))


def _keep(
    message: type[Message], table: dict[str, Any], changed: Callable[[Any, Any], None]
) -> Callable[[Unstructured | None, Unstructured | None], None]:
    def keep(old: Unstructured | None, new: Unstructured | None) -> None:
        found = new if new is not None else old
        if found is None:
            return
        key = queue_key(found)
        before = table.pop(key, None)
        now = read(new, message) if new is not None else None
        if now is not None:
            table[key] = now
        if before is not None or now is not None:
            changed(before, now)

    return keep


def read(obj: Unstructured, message: type[Any]) -> Any:
    """Convert an object to its typed message with defaults. If it is invalid, log an error and return None."""
    try:
        made = as_message(obj, message)
    except ValueError as error:
        log.error("event=unusable_object kind=%s key=%s reason=%s", obj.kind, queue_key(obj), error)
        return None
    _COMPLETE[message](made)
    return made
