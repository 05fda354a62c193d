"""Delete all objects of a custom resource when its definition is deleted, then remove the finalizer of the
definition."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from typing import Final

from controlplane.api.rules.apiextensions import FINALIZER
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.kinds import DEFINITIONS, KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["CustomResourceCleanup"]

log = logging.getLogger("quarterdeck.custom-resources")

#: Delay before looking again for objects that their own finalizers still keep.
_RECHECK_S: Final = 0.5
_PAGE: Final = 500


class CustomResourceCleanup(Controller):
    name = "customresourcecleanup"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._definitions = env.caches.of(DEFINITIONS.as_type)
        self.enqueue_changes(self._definitions, _ending)

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._definitions.list() if _ending(one)]

    async def reconcile(self, key: str) -> float | None:
        definition = await self.env.client.find(DEFINITIONS.as_type, key)
        if definition is None or not _ending(definition):
            return None
        plural, _, group = key.partition(".")
        for row in self.env.kinds.all():
            if (
                row.resource.startswith(f"{plural}.")
                and row.api_version.startswith(f"{group}/")
                and await self._empty(row)
            ):
                return _RECHECK_S
        definition.metadata.finalizers.remove(FINALIZER)
        await self.env.client.update(definition)
        log.info("event=definition_emptied name=%s", key)
        return None

    async def _empty(self, row: KindInfo) -> bool:
        """Delete one page of the objects. Returns whether there were any."""
        page = await self.env.client.list(row.as_type, limit=_PAGE)
        staying = [obj.metadata for obj in page.items if not obj.metadata.HasField("deletionTimestamp")]
        await self.env.bulk.each(partial(self.env.client.discard, row.as_type), staying)
        return bool(page.items)


def _ending(definition: Unstructured) -> bool:
    return definition.metadata.HasField("deletionTimestamp") and FINALIZER in definition.metadata.finalizers
