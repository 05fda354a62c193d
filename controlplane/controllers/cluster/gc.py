"""The garbage collector. It deletes objects whose owners are gone; ``gc_decide`` makes the decisions.

It handles every kind. Its keys have the form ``resource|namespace/name``. A stale cache causes only an extra check:
before the collector deletes an object because its owner is missing, it asks the API for that owner.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Any

from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.client.caches import Cache
from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster.gc_decide import (
    FOREGROUND,
    ORPHAN,
    Delete,
    DropFinalizer,
    DropOwners,
    Keep,
    OwnerState,
    UnblockOwners,
    decide_dependent,
    decide_owner,
    is_waiting,
    waits_for_itself,
)
from controlplane.controllers.indexes import BY_OWNER, owners
from controlplane.kube.kinds import KindInfo
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta, OwnerReference

__all__ = ["GarbageCollector"]

log = logging.getLogger("quarterdeck.gc")


def _key(row: KindInfo, obj: Any) -> str:
    return f"{row.resource}|{queue_key(obj)}"


class GarbageCollector(Controller):
    name = "garbagecollector"
    workers = 16
    reads_all_kinds = True

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._rows: dict[str, KindInfo] = {}
        self._by_kind: dict[tuple[str, str], KindInfo] = {}
        self._caches: dict[str, Cache[Any]] = {}
        self._know_kinds()
        env.kinds.follow(self._know_kinds)

    def _know_kinds(self) -> None:
        rows = {row.resource: row for row in self.env.kinds.all()}
        for resource, known in self._rows.items():
            if rows.get(resource) != known:  # the kind is gone, or was replaced and has a new cache
                del self._caches[resource]
        for resource, row in rows.items():
            if resource in self._caches:
                continue
            cache = self._caches[resource] = self.env.caches.of(row.as_type)
            if row.as_type is row:  # caches of typed kinds already have this index
                cache.add_index(BY_OWNER, owners)
            cache.on_change(self._handler(row))
        self._rows = rows
        # An owner reference may use any version in which the kind is served.
        self._by_kind = {(_group(row.api_version), row.kind): row for row in rows.values()}

    def keys(self) -> Iterable[str]:
        return filter(None, self.search_keys())

    def search_keys(self) -> Iterable[str | None]:
        for row in self._rows.values():
            cache = self._caches.get(row.resource)  # the caller iterates slowly, and the kind may disappear meanwhile
            for obj in cache.list() if cache is not None else ():
                yield _key(row, obj) if self._needs_work(obj.metadata) else None

    # -- event handlers ----------------------------------------------------------------------------------------------

    def _handler(self, row: KindInfo) -> Callable[[Any, Any], None]:
        def changed(old: Any, new: Any) -> None:
            if new is not None:
                meta = new.metadata
                keeps_owners = old is not None and old.metadata.ownerReferences == meta.ownerReferences
                # If only other fields have changed, the owners' own events enqueue the object when that is needed.
                if (not keeps_owners or meta.HasField("deletionTimestamp")) and self._needs_work(meta):
                    self.enqueue(_key(row, new))
                if not keeps_owners:
                    self._wake_waiting_owners(meta if old is None else old.metadata)
            elif old is not None:
                for dependent_row, dependent in self._dependents(old.metadata.uid):
                    self.enqueue(_key(dependent_row, dependent))
                self._wake_waiting_owners(old.metadata)

        return changed

    def _needs_work(self, meta: ObjectMeta) -> bool:
        """Whether the object is being deleted with a finalizer of the garbage collector, or has an owner that is
        missing or terminating."""
        if meta.HasField("deletionTimestamp"):
            return FOREGROUND in meta.finalizers or ORPHAN in meta.finalizers
        return any(self._cached_state(meta, ref) is not OwnerState.PRESENT for ref in meta.ownerReferences)

    def _wake_waiting_owners(self, meta: ObjectMeta) -> None:
        for ref in meta.ownerReferences:
            row, owner = self._owner(meta, ref)
            if row is not None and owner is not None and owner.metadata.HasField("deletionTimestamp"):
                self.enqueue(_key(row, owner))

    def _dependents(self, uid: str) -> Iterable[tuple[KindInfo, Any]]:
        for row in self._rows.values():
            for obj in self._caches[row.resource].by_index(BY_OWNER, uid):
                yield row, obj

    def _kind_of(self, meta: ObjectMeta, ref: OwnerReference) -> KindInfo | None:
        """The kind of the owner. None if the kind is unknown, or if it is namespaced and the object is not."""
        row = self._by_kind.get((_group(ref.apiVersion), ref.kind))
        return None if row is None or (row.namespaced and not meta.namespace) else row

    def _owner(self, meta: ObjectMeta, ref: OwnerReference) -> tuple[KindInfo | None, Any]:
        """The kind of the owner (see :meth:`_kind_of`), and the cached owner if it has the uid of the reference."""
        row = self._kind_of(meta, ref)
        if row is None:
            return None, None
        owner = self._caches[row.resource].get(ref.name, meta.namespace if row.namespaced else "")
        return row, owner if owner is not None and owner.metadata.uid == ref.uid else None

    def _cached_owner(self, meta: ObjectMeta, ref: OwnerReference) -> ObjectMeta | None:
        _, owner = self._owner(meta, ref)
        return None if owner is None else owner.metadata

    def _cached_state(self, meta: ObjectMeta, ref: OwnerReference) -> OwnerState:
        row, owner = self._owner(meta, ref)
        if row is None:
            return OwnerState.PRESENT
        return OwnerState.GONE if owner is None else _state(owner)

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        resource, _, object_key = key.partition("|")
        row = self._rows.get(resource)
        if row is None:
            return None
        namespace, name = split_key(object_key)
        obj = self._caches[resource].get(name, namespace)
        if obj is None:
            return None
        meta: ObjectMeta = obj.metadata
        if meta.HasField("deletionTimestamp"):
            await self._settle_owner(row, obj)
            return None
        owners = [(ref, await self._state_of(meta, ref)) for ref in meta.ownerReferences]
        verdict = decide_dependent(meta, owners, has_dependents=any(True for _ in self._dependents(meta.uid)))
        if isinstance(verdict, Delete):
            log.info("garbage collector deletes kind=%s namespace=%s name=%s", row.kind, meta.namespace, meta.name)
            await self.env.client.discard(
                row.as_type, meta, unchanged=True, propagation_policy=verdict.propagation_policy
            )
        elif isinstance(verdict, DropOwners):
            await self._drop_owners(row, obj, verdict.uids)
        return None

    async def _state_of(self, meta: ObjectMeta, ref: OwnerReference) -> OwnerState:
        """The state of the owner in the cache. If the cache does not have the owner, ask the API before reporting it as
        gone."""
        state = self._cached_state(meta, ref)
        row = self._kind_of(meta, ref)
        if state is not OwnerState.GONE or row is None:
            return state
        owner = await self.env.client.find(row.as_type, ref.name, namespace=meta.namespace if row.namespaced else "")
        return _state(owner) if owner is not None and owner.metadata.uid == ref.uid else OwnerState.GONE

    async def _settle_owner(self, row: KindInfo, owner: Any) -> None:
        meta = owner.metadata
        dependents = list(self._dependents(meta.uid))
        if ORPHAN in meta.finalizers:
            for dependent_row, dependent in dependents:
                await self._drop_owners(dependent_row, dependent, frozenset({meta.uid}))
            dependents = []
        elif FOREGROUND in meta.finalizers:
            for dependent_row, dependent in dependents:
                # Do not enqueue objects that are being deleted, because their own events do that. In a cycle, they
                # would otherwise enqueue each other forever.
                if not dependent.metadata.HasField("deletionTimestamp"):
                    self.enqueue(_key(dependent_row, dependent))
        in_circle = await run_cooperatively(waits_for_itself(meta, self._cached_owner), self.env.clock)
        verdict = decide_owner(meta, [d.metadata for _, d in dependents], in_circle=in_circle)
        if isinstance(verdict, Keep):
            return
        if verdict == DropFinalizer(FOREGROUND) and len(meta.finalizers) > 1:
            # Another finalizer keeps the owner, so nothing would collect the dependents that do not block it later.
            for dependent_row, dependent in dependents:
                if not dependent.metadata.HasField("deletionTimestamp"):
                    await self.reconcile(_key(dependent_row, dependent))
        changed = row.message()
        changed.CopyFrom(owner)
        if isinstance(verdict, DropFinalizer):
            changed.metadata.finalizers.remove(verdict.finalizer)
        elif isinstance(verdict, UnblockOwners):
            for ref in changed.metadata.ownerReferences:
                ref.blockOwnerDeletion = False
        await self._update(row, changed)

    async def _drop_owners(self, row: KindInfo, obj: Any, uids: frozenset[str]) -> None:
        changed = row.message()
        changed.CopyFrom(obj)
        kept = [ref for ref in obj.metadata.ownerReferences if ref.uid not in uids]
        del changed.metadata.ownerReferences[:]
        changed.metadata.ownerReferences.extend(kept)
        await self._update(row, changed)

    async def _update(self, row: KindInfo, obj: Any) -> None:
        try:
            await self.env.client.update(obj)
        except NotFoundError:
            log.debug("object is already deleted kind=%s name=%s", row.kind, obj.metadata.name)


def _group(api_version: str) -> str:
    return api_version.rpartition("/")[0]


def _state(owner: Any) -> OwnerState:
    return OwnerState.WAITING if is_waiting(owner.metadata) else OwnerState.PRESENT
