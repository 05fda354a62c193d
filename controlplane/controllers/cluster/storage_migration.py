"""Carry out StorageVersionMigrations: write all objects of a resource again, in the current storage version and with
the current encryption key.

A migration has these steps, and its status records each of them:

1. It gets the condition Running. The definition of a custom resource gets the condition StorageMigrating.
2. It gets a resource version, when all replicas have had time to learn the storage version.
3. All objects get an empty patch, page by page. The API server writes only those that are stored in an old form. Newer
   objects are included, because a write of the garbage collector can keep the old version of an object.
4. It gets the condition Succeeded or Failed. After a success, ``storedVersions`` of the definition contains only the
   storage version, unless the definition changed in the meantime.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api import registry
from controlplane.api.stored.listing import token_at_newest
from controlplane.base.errors import Code
from controlplane.base.formats.times import time_s
from controlplane.client.interface import ApiError, NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.conditions import conditions_of, true_conditions
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import DEFINITIONS, KindInfo, info_of
from controlplane.pb.k8s.storagemigration_v1_pb2 import StorageVersionMigration
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["MIGRATIONS", "StorageMigrator"]

log = logging.getLogger("quarterdeck.storage-migration")

MIGRATIONS: Final = info_of(StorageVersionMigration)
_MIGRATING: Final = "StorageMigrating"
_PAGE: Final = 100
#: Pause between two pages, so that a migration does not delay other writes.
_PAUSE_S: Final = 0.05
#: Time for all replicas to learn the storage version of a definition that has just changed.
_SETTLE_S: Final = 5
#: A migration waits this long for its resource to appear, because its definition may be applied after it.
_MISSING_S: Final = 60
#: A patch that is refused with one of these codes would be refused again.
_REFUSALS: Final = (Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED)


@dataclass(slots=True)
class _Progress:
    """The position of a migration in its list. A new term starts at the first page again."""

    uid: str
    token: str = ""
    checked: int = 0


class StorageMigrator(Controller):
    """Advances each migration by one step or one page in each reconcile."""

    name = "storageversionmigrator"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._migrations = env.caches.of(MIGRATIONS.as_type)
        self._migrations.on_change(self._changed)
        self._definitions = env.caches.of(DEFINITIONS.as_type)
        self._progress: dict[str, _Progress] = {}

    def keys(self) -> Iterable[str]:
        return [one.metadata.name for one in self._migrations.list()]

    def on_lead(self) -> None:
        self._progress.clear()

    def _changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        """Reconcile migrations that appear or disappear. Each step schedules the next one itself."""
        one = new or old
        if one is not None and (old is None or new is None or old.metadata.uid != new.metadata.uid):
            self.enqueue(one.metadata.name)

    async def reconcile(self, key: str) -> float | None:
        migration = await self.env.client.find(MIGRATIONS.as_type, key)
        if migration is None:
            self._progress.pop(key, None)
            for marked in [one for one in self._definitions.list() if _mark(one, key)]:
                await self._release(marked.metadata.name, key, succeeded=False)
            return None
        values = fields_of(migration)
        if {"Succeeded", "Failed"} & set(true_conditions(values)):
            return None
        group, resource = (at(values, "spec", "resource", name) or "" for name in ("group", "resource"))
        definition = await self.env.client.find(DEFINITIONS.as_type, f"{resource}.{group}") if group else None
        kind = _built_in(group, resource) or (_custom(definition) if definition is not None else None)
        if kind is None:
            if self._now_s() < migration.metadata.creationTimestamp.seconds + _MISSING_S:
                return _SETTLE_S
            await self._finish(migration, definition, f'the resource "{resource}" of group "{group}" is not served')
            return None
        running = next((one for one in conditions_of(values) if one["type"] == "Running"), None)
        if running is None or running["status"] != "True":
            await self._start(migration, definition)
        elif not at(values, "status", "resourceVersion"):
            started_s = time_s(running["lastTransitionTime"])
            if definition is not None and self._now_s() < started_s + _SETTLE_S:
                return 1.0
            values["status"]["resourceVersion"] = (await self.env.client.list(kind.as_type, limit=1)).resource_version
            await self._write_status(migration, values)
        else:
            await self._migrate_page(migration, kind, definition)
        return _PAUSE_S

    async def _start(self, migration: Unstructured, definition: Unstructured | None) -> None:
        if definition is not None:
            values = fields_of(definition)
            mark = self._set(values, _MIGRATING, True, "MigrationRunning", _mark_text(migration.metadata.name))
            mark["observedGeneration"] = definition.metadata.generation
            await self._write_status(definition, values)
        await self._report(migration, "The migration is running")

    async def _migrate_page(self, migration: Unstructured, kind: KindInfo, definition: Unstructured | None) -> None:
        name = migration.metadata.name
        progress = self._progress.get(name)
        if progress is None or progress.uid != migration.metadata.uid:
            progress = self._progress[name] = _Progress(migration.metadata.uid)
        page = await self.env.client.list(kind.as_type, limit=_PAGE, token=progress.token)
        for meta in (one.metadata for one in page.items):
            try:
                await self.env.client.patch(kind.as_type, meta.name, {}, namespace=meta.namespace)
            except NotFoundError:
                log.debug("event=deleted_meanwhile kind=%s key=%s/%s", kind.kind, meta.namespace, meta.name)
            except ApiError as error:
                if error.code not in _REFUSALS:
                    raise
                key = f"{meta.namespace}/{meta.name}".lstrip("/")
                await self._finish(migration, definition, f"{kind.kind} {key} cannot be written: {error.message}")
                return
        if page.continue_token:
            progress.token = token_at_newest(page.continue_token)  # a long migration outlasts a compaction
            progress.checked += len(page.items)
            await self._report(migration, f"The migration is running, {progress.checked} objects verified migrated")
        else:
            await self._finish(migration, definition)

    async def _report(self, migration: Unstructured, message: str) -> None:
        values = fields_of(migration)
        self._set(values, "Running", True, "MigrationRunning", message)
        await self._write_status(migration, values)

    async def _finish(self, migration: Unstructured, definition: Unstructured | None, failure: str = "") -> None:
        """End a migration. The definition is updated first, because clients act on it as soon as they see the end."""
        name, result = migration.metadata.name, "Failed" if failure else "Succeeded"
        if definition is not None:
            await self._release(definition.metadata.name, name, succeeded=not failure)
        values = fields_of(migration)
        self._set(values, "Running", False, "MigrationCompleted", "Migration completed")
        self._set(values, result, True, f"StorageVersionMigration{result}", failure[:4096] or "Migration completed")
        await self._write_status(migration, values)
        self._progress.pop(name, None)
        log.info("event=migration_ended name=%s result=%s reason=%r", name, result, failure)

    async def _release(self, definition_name: str, migration_name: str, *, succeeded: bool) -> None:
        """Record the end of a migration in a definition, unless another migration has started since."""
        definition = await self.env.client.find(DEFINITIONS.as_type, definition_name)
        if definition is None or (mark := _mark(definition, migration_name)) is None:
            return
        values = fields_of(definition)
        if succeeded and mark.get("observedGeneration") == definition.metadata.generation:
            values["status"]["storedVersions"] = [
                one["name"] for one in values["spec"]["versions"] if one.get("storage")
            ]
            reason, message = "MigrationSucceeded", "All objects are stored in the storage version"
        elif succeeded:
            reason, message = "MigrationFailed", "The definition changed during the migration: start another one"
        else:
            reason, message = "MigrationFailed", f"Migration {migration_name} failed or was deleted"
        self._set(values, _MIGRATING, False, reason, message)["observedGeneration"] = definition.metadata.generation
        await self._write_status(definition, values)

    def _set(self, values: dict[str, Any], type: str, is_true: bool, reason: str, message: str) -> dict[str, Any]:
        """Set a condition in the fields of an object, and return it."""
        conditions = conditions_of(values)
        found = next((one for one in conditions if one.get("type") == type), None)
        if found is None:
            conditions.append(found := {"type": type})
        if found.get("status") != str(is_true):
            found.update(status=str(is_true), lastTransitionTime=time_text(self._now_s()))
        found.update(reason=reason, message=message)
        values.setdefault("status", {})["conditions"] = conditions
        return found

    async def _write_status(self, obj: Unstructured, values: dict[str, Any]) -> None:
        set_fields(obj, values)
        await self.env.client.update_status(obj)

    def _now_s(self) -> int:
        return self.env.clock.wall_ms() // 1000


def _built_in(group: str, resource: str) -> KindInfo | None:
    kinds = (kind for kind in registry.BUILT_IN if (kind.group, kind.resource) == (group, resource))
    return next(map(KindInfo.of, kinds), None)


def _custom(definition: Unstructured) -> KindInfo | None:
    """The kind of a definition in its storage version if that is served, otherwise in another served version."""
    spec = fields_of(definition)["spec"]
    served = [one for one in spec["versions"] if one.get("served")]
    if not served:
        return None
    version, group, names = max(served, key=lambda one: bool(one.get("storage")))["name"], spec["group"], spec["names"]
    kind = registry.Kind(
        f"{group}/{version}",
        names["kind"],
        names["plural"],
        (),
        spec["scope"] == "Namespaced",
        stored_version=f"{group}/{version}",
    )
    return KindInfo.of(kind)


def _mark_text(migration_name: str) -> str:
    return f"Migration {migration_name} is running"


def _mark(definition: Unstructured, migration_name: str) -> dict[str, Any] | None:
    """The condition of a definition that says that this migration is running."""
    if _MIGRATING.encode() not in definition.status.text:  # avoids parsing every definition
        return None
    wanted = {"type": _MIGRATING, "status": "True", "message": _mark_text(migration_name)}
    return next((one for one in conditions_of(fields_of(definition)) if wanted.items() <= one.items()), None)
