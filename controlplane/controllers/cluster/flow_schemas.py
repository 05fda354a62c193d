"""Keep the default FlowSchemas and priority levels, and mark FlowSchemas whose priority level does not exist.

A deleted default is created again. Its spec is restored while it has the annotation ``autoupdate-spec: "true"``, so a
user who changes the spec also sets the annotation to ``"false"``.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from controlplane.api.flow.defaults import AUTO_UPDATE, MANDATORY, default_levels, default_schemas
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.encoding.messages import as_unstructured, read_message
from controlplane.kube.encoding.presence import same
from controlplane.kube.errors import AlreadyExistsError, NotFoundError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.flowcontrol_v1_pb2 import FlowSchema, PriorityLevelConfiguration

__all__ = ["FlowSchemas"]

_API_VERSION: Final = "flowcontrol.apiserver.k8s.io/v1"
_ALL: Final = "all"
_DANGLING: Final = "Dangling"


class FlowSchemas(Controller):
    """Reconciles all FlowSchemas and priority levels under one key, because there are few of them."""

    name = "flowschemas"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._schemas = env.caches.of(info_of(FlowSchema).as_type)
        self._levels = env.caches.of(info_of(PriorityLevelConfiguration).as_type)
        for cache in (self._schemas, self._levels):
            cache.on_change(lambda _old, _new: self.enqueue(_ALL, 0.1))

    def keys(self) -> Iterable[str]:
        return (_ALL,)

    async def reconcile(self, key: str) -> float | None:
        for cache, defaults in ((self._levels, default_levels()), (self._schemas, default_schemas())):
            for wanted in defaults:
                await self._keep(wanted, cache.get(wanted.metadata.name, ""))
        for stored in self._schemas.list():
            await self._mark(read_message(stored, FlowSchema)[0])
        return None

    async def _keep(self, wanted: Any, stored: Any) -> None:
        made = type(wanted)()
        made.CopyFrom(wanted)
        if stored is None:
            with suppress(AlreadyExistsError):  # the cache has not seen it yet
                await self.env.client.create(as_unstructured(made, _API_VERSION))
            return
        is_kept = stored.metadata.annotations.get(AUTO_UPDATE) == "true" or stored.metadata.name in MANDATORY
        if is_kept and not same(read_message(stored, type(wanted))[0].spec, wanted.spec):
            made.metadata.CopyFrom(stored.metadata)
            await self.env.client.update(as_unstructured(made, _API_VERSION))

    async def _mark(self, schema: FlowSchema) -> None:
        level = schema.spec.priorityLevelConfiguration.name
        exists = self._levels.get(level, "") is not None or any(one.metadata.name == level for one in default_levels())
        found = next((one for one in schema.status.conditions if one.type == _DANGLING), None)
        status = "False" if exists else "True"
        message = f'the PriorityLevelConfiguration "{level}" {"exists" if exists else "does not exist"}'
        if found is not None and (found.status, found.message) == (status, message):
            return
        condition = found or schema.status.conditions.add(type=_DANGLING)
        condition.status, condition.reason, condition.message = status, "Found" if exists else "NotFound", message
        condition.lastTransitionTime.seconds = self.env.clock.wall_ms() // 1000
        with suppress(NotFoundError):
            await self.env.client.update_status(as_unstructured(schema, _API_VERSION))
