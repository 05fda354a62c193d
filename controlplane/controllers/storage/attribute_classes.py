"""Remove the finalizer of a deleted VolumeAttributesClass once no claim and no volume names the class."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.encoding.messages import read_message
from controlplane.kube.kinds import info_of
from controlplane.kube.volumes import ATTRIBUTES_FINALIZER, attribute_classes
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeClaim
from controlplane.pb.k8s.storage_v1_pb2 import VolumeAttributesClass
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["AttributesClassProtection"]

_CLASSES: Final[Any] = info_of(VolumeAttributesClass).as_type
#: Interval between checks of a deleted class that is still in use.
_RECHECK_S: Final = 10.0


class AttributesClassProtection(Controller):
    name = "volumeattributesclass-protection"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._classes = env.caches.of(_CLASSES)
        self.enqueue_changes(self._classes, _is_waiting)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._classes.list() if _is_waiting(one)]

    async def reconcile(self, key: str) -> float | None:
        found = self._classes.get(key)
        if found is None or not _is_waiting(found):
            return None
        claims, volumes = await self._all(PersistentVolumeClaim), await self._all(PersistentVolume)
        if any(key in attribute_classes(claim) for claim in claims) or any(
            volume.spec.volumeAttributesClassName == key for volume in volumes
        ):
            return _RECHECK_S
        meta = found.metadata
        others = [name for name in meta.finalizers if name != ATTRIBUTES_FINALIZER]
        with suppress(NotFoundError):  # somebody else has removed the finalizer
            patch = {"metadata": {"resourceVersion": meta.resourceVersion, "finalizers": others}}
            await self.env.client.patch(_CLASSES, key, patch)
        return None

    async def _all(self, message: type[Any]) -> list[Any]:
        """Read the objects of a kind from the API, because a cache may lack a new one."""
        kind: Any = info_of(message).as_type
        return [read_message(one, message)[0] for one in (await self.env.client.list(kind)).items]


def _is_waiting(attributes: Unstructured) -> bool:
    return attributes.metadata.HasField("deletionTimestamp") and ATTRIBUTES_FINALIZER in attributes.metadata.finalizers
