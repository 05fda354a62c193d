"""Follows the history of a cluster's store, from the operator's start on."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from controlplane.api.stored.storage import REGISTRY
from controlplane.base.clock import SystemClock
from controlplane.kube.encoding.envelope import ENVELOPE, unpacked
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.testing.operators.fields import IgnoreRules, allocated_addresses, flat_fields, masked, name_of
from controlplane.testing.operators.records import ComparedObject, ObjectName, StepState, StoredChange
from controlplane.testing.operators.scenario import Manifest
from controlplane.testing.replicas import InProcessReplicas

__all__ = ["StoreRecorder"]

_PREFIX: Final = REGISTRY.encode()
_NEVER_COMPARED: Final = (_PREFIX + b"events/", _PREFIX + b"leases/")
#: These kinds show what the operator has caused. Other objects are compared only if it or the user has written them.
_EFFECTS: Final = ("Pod", "PersistentVolumeClaim")


@dataclass
class _Version:
    manifest: Manifest
    name: ObjectName
    ignore: IgnoreRules

    @cached_property
    def fields(self) -> dict[str, str]:
        return self.ignore.filter(self.name, flat_fields(self.manifest))


class StoreRecorder:
    """The objects that have changed since the recorder was made, and how.

    Attributes:
        step: the number under which changes are recorded.
        written: the objects that the operator or the user has written. The caller adds to it.
        rewrites: how often each written object has changed. The caller may clear it.
    """

    def __init__(self, replicas: InProcessReplicas, ignore: IgnoreRules, is_lock: Callable[[ObjectName], bool]) -> None:
        self._replicas = replicas
        self._ignore = ignore
        self._is_lock = is_lock
        self.first_revision = self.revision = replicas.one().app.kv.revision
        self.step = 0
        self.written: set[ObjectName] = set()
        self.rewrites = Counter[ObjectName]()
        self.changes: list[StoredChange] = []
        self._objects: dict[bytes, _Version] = {}
        self._clock = SystemClock()
        self._began_s = self._clock.wall_ms() / 1000
        self._created: list[tuple[ObjectName, int]] = []
        self._deleted: list[tuple[ObjectName, int]] = []
        self._addresses: set[str] = set()
        self._kinds_by_uid: dict[str, str] = {}
        self._dead: set[str] = set()
        #: Objects whose owners were gone from the start. An operator cannot avoid them, because its cache always lags,
        #: and the garbage collector removes them.
        self._stillborn: set[str] = set()

    async def catch_up(self) -> bool:
        """Read the changes since the last call, and return whether there were any."""
        store = self._replicas.one().app.kv
        if (newest := store.revision) <= self.revision:
            return False
        everything = etcd.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=self.revision + 1, prev_kv=True)
        count = len(self.changes)
        async with store.watch(everything) as answers:
            async for answer in answers:
                for event in answer.events:
                    self.revision = event.kv.mod_revision
                    if event.type == event.DELETE:
                        self._note(event.kv.key, event.prev_kv.value, "deleted")
                    else:
                        self._note(event.kv.key, event.kv.value, "created" if event.kv.version == 1 else "changed")
                if self.revision >= newest:
                    break
        return len(self.changes) > count

    async def reload(self) -> None:
        """Read all objects again, after a restore."""
        answer = await self._replicas.one().app.kv.range(etcd.RangeRequest(key=_PREFIX, range_end=_PREFIX + b"\xff"))
        self._dead |= {one.manifest["metadata"]["uid"] for one in self._objects.values()}
        self._objects.clear()
        self.revision = answer.header.revision
        for entry in answer.kvs:
            if entry.mod_revision > self.first_revision:
                self._note(entry.key, entry.value, "changed")

    def objects(self) -> list[Manifest]:
        """Return the objects that are compared."""
        return [one.manifest for one in self._objects.values() if self._counts(one.name)]

    def state(self) -> StepState:
        objects = []
        for one in self._objects.values():
            if self._counts(one.name):
                fields, originals = masked(one.fields, self._describe_uid, self._addresses)
                objects.append(ComparedObject(one.name, fields, one.name in self.written, originals))
        created, deleted = ([one for one in each if self._counts(one[0])] for each in (self._created, self._deleted))
        return StepState(
            objects,
            [name for name, _ in created],
            [name for name, _ in deleted],
            [step for _, step in created],
            [step for _, step in deleted],
            (self._began_s, self._clock.wall_ms() / 1000),
        )

    def _note(self, key: bytes, value: bytes, what: str) -> None:
        if not key.startswith(_PREFIX) or key.startswith(_NEVER_COMPARED) or not value.startswith((ENVELOPE, b"{")):
            return
        manifest = unpacked(value, drops_unknown=True) if value.startswith(ENVELOPE) else json.loads(value)
        if "uid" not in manifest.get("metadata", {}):  # not an object, but a record of allocated addresses
            return
        name, metadata = name_of(manifest), manifest["metadata"]
        if name.kind == "Pod" and (digest := metadata.get("labels", {}).get("pod-template-hash")):
            name = name._replace(name=name.name.replace(digest, "*"))  # it also covers fields that are not compared
        uid, before = metadata["uid"], self._objects.pop(key, None)
        self._kinds_by_uid[uid] = name.kind
        self._addresses.update(allocated_addresses(manifest))
        owners = {one["uid"] for one in metadata.get("ownerReferences", ())}
        if what == "created" and owners and owners <= self._dead | self._stillborn:
            self._stillborn.add(uid)
        if what != "changed" and uid not in self._stillborn:
            (self._created if what == "created" else self._deleted).append((name, self.step))
        after = _Version(manifest, name, self._ignore)
        if what == "deleted":
            self._dead.add(uid)
        else:
            self._dead.discard(uid)
            self._objects[key] = after
        if (
            name in self.written
            and self._counts(name)
            and (what != "changed" or not before or before.fields != after.fields)
        ):
            self.rewrites[name] += 1
        is_terminating = what == "changed" and "deletionTimestamp" in metadata
        self.changes.append(
            StoredChange(self.revision, self.step, name.kind, "terminating" if is_terminating else what)
        )

    def _counts(self, name: ObjectName) -> bool:
        matters = name.kind in _EFFECTS or name in self.written
        return matters and not self._is_lock(name) and not self._ignore.has_object(name)

    def _describe_uid(self, uid: str) -> str | None:
        if uid not in self._kinds_by_uid:
            return None
        return f"<uid of {'a deleted' if uid in self._dead else 'the'} {self._kinds_by_uid[uid]}>"
