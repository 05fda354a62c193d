"""Keeps the installation (``store.key_classes``) through a restore of an external etcd, which rewinds every key.

Each replica has a copy: in its mirror, and in a file of its data directory. The first replica that notices the restore
writes its copy back. No replica uses etcd before that has ended; see ``external_etcd.continuity``.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.api.stored.objects import delete_op, put_op
from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.files.atomic_files import replacing
from controlplane.diagnosis.timeline import STORE_PREFIX, key_of
from controlplane.external_etcd.config import INSTALLATION_FILE
from controlplane.external_etcd.connection import RawCall
from controlplane.external_etcd.mirror import Mirror
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineEntry
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.recovery.carry_over import carry_over, is_foreign
from controlplane.recovery.installation import DROPPED, KEPT, Installation, keys_in
from controlplane.recovery.installation_report import describe_differences
from controlplane.recovery.readability import read_encryption
from controlplane.recovery.snapshot_file import FIRST_SNAPSHOT_INDEX, state_of_keys
from controlplane.replica.config import ReplicaConfig
from controlplane.store.key_classes import RESTORES, SYSTEM_NAMESPACE, StoredFact, fact_of
from controlplane.store.keyspace import prefix_end
from controlplane.store.restores import RESTORES_KEY, Restores, decode_restores

__all__ = ["InstallationCopy"]

log = logging.getLogger("quarterdeck.store")

_SETTINGS: Final = (*(fact for fact in KEPT if not fact.is_busy), SYSTEM_NAMESPACE, RESTORES)
_LOOK_S: Final = 1.0
#: Changes of the other facts are saved after this time, and when the replica stops.
_BUSY_S: Final = 60.0
_PAGE_KEYS: Final = 100


class InstallationCopy:
    """The copy of one replica. Keep :meth:`run` running after the mirror has been loaded."""

    def __init__(self, config: ReplicaConfig, mirror: Mirror, cluster_id: Callable[[], int], clock: Clock) -> None:
        self._path = None if config.own_dir is None else config.own_dir / INSTALLATION_FILE
        self._encryption = read_encryption(config.encryption_provider_config)
        self._mirror = mirror
        self._cluster_id = cluster_id
        self._clock = clock
        #: The revision of the mirror at the last look, and the marks of the facts in the file.
        self._looked_at = 0
        self._saved: tuple[object, object] = None, None
        self._saved_s = clock.monotonic()

    async def run(self) -> None:
        while True:
            await self.save(at_once=self._clock.monotonic() - self._saved_s >= _BUSY_S)
            await next_tick(self._clock, _LOOK_S)

    async def save(self, *, at_once: bool) -> None:
        """Update the file. The replica works without its disk, so a failure is only logged."""
        if (
            self._path is None
            or not self._mirror.revision
            or self._mirror.keyspace.changed  # a large revision is half applied
            or (self._mirror.revision == self._looked_at and not at_once)
        ):
            return
        self._looked_at = self._mirror.revision
        if not at_once and self._marks(_SETTINGS) == self._saved[0]:
            return
        self._saved_s, marks = self._clock.monotonic(), (self._marks(_SETTINGS), self._marks(KEPT))
        try:
            if marks != self._saved:
                await asyncio.to_thread(_write, self._path, self._in_mirror())
        except OSError as error:
            log.warning("event=installation_not_saved path=%s reason=%r", self._path, str(error))
        else:
            self._saved = marks

    def _marks(self, facts: tuple[StoredFact, ...]) -> tuple[int, int]:
        """Return the number of keys and their last change. Every put and deletion changes one of them."""
        keyspace = self._mirror.keyspace
        revisions = [one.mod_revision for one in map(keyspace.get, keys_in(keyspace, facts)) if one is not None]
        return len(revisions), max(revisions, default=0)

    def _in_mirror(self) -> Installation:
        found = Installation.in_keyspace(self._cluster_id(), self._mirror.keyspace)
        ttls = {kv.lease: fact.lease_s for kv in found.keys.values() if kv.lease and (fact := fact_of(kv.key))}
        return replace(found, ttls=ttls)

    async def _present(self) -> Installation | None:
        if self._mirror.revision:
            return self._in_mirror()
        try:
            return await asyncio.to_thread(Installation.read, self._path) if self._path else None
        except (ConfigError, CorruptStateError) as error:
            log.warning("event=installation_not_read reason=%r", str(error))
            return None

    async def repairs(self, call: RawCall, old_offset: int, new_offset: int) -> list[e.RequestOp]:
        """Return the writes that give a restored etcd the present installation, and count the restore. Raises
        StatusError."""
        present = await self._present()
        saved = decode_restores((await _read(call, (RESTORES,))).get(RESTORES_KEY))
        record = Restores(max(saved.number, present.restores.number if present else 0) + 1, new_offset)
        return [*await self._write_back(call, present, old_offset), put_op(RESTORES_KEY, record.encode())]

    async def _write_back(self, call: RawCall, present: Installation | None, offset: int) -> list[e.RequestOp]:
        if present is None:
            return self._notes(["rewinds the settings too, because the first replica to see it had no copy of them"])
        saved = Installation(present.cluster_id, 0, await _read(call, KEPT))
        differing = (kv for key, kv in saved.keys.items() if kv.value != present.keys.get(key, KeyValue()).value)
        is_outdated = any(kv.mod_revision + offset > present.revision for kv in differing)
        if is_outdated and not is_foreign(present, saved, self._encryption):
            return self._notes(["has newer settings than the first replica to see it, so those settings count"])
        kept = carry_over(present, saved, self._encryption)
        gone = [*(saved.keys.keys() - kept.keys.keys()), *await _read(call, DROPPED)]
        writes = {key: delete_op(key) for key in gone}
        for key, kv in kept.keys.items():
            if key != STORE_PREFIX and (key not in saved.keys or saved.keys[key].value != kv.value):
                writes[key] = put_op(key, kv.value)
                if kv.lease and (fact := fact_of(key)):  # the restored etcd may lack the lease
                    writes[key].request_put.lease = (await call("LeaseGrant", e.LeaseGrantRequest(TTL=fact.lease_s))).ID
        writes.pop(RESTORES_KEY, None)  # etcd refuses two writes of one key in a transaction
        notes = self._notes(describe_differences(present, saved, kept, self._encryption))
        return [writes[key] for key in sorted(writes, key=lambda key: (fact_of(key) not in _SETTINGS, key))] + notes

    def _notes(self, lines: list[str]) -> list[e.RequestOp]:
        """Log what the restore has done with the installation, and return the writes that tell the timeline."""
        writes = []
        for text in ("etcd was restored from a snapshot", *(f"the restore of etcd {line}" for line in lines)):
            log.warning("event=installation_after_restore text=%r", text)
            entry = TimelineEntry(time_ms=self._clock.wall_ms(), kind="maintenance", text=text)
            writes.append(put_op(STORE_PREFIX + key_of(entry), entry.SerializeToString()))
        return [*writes, put_op(STORE_PREFIX, b"")]


def _write(path: Path, installation: Installation) -> None:
    header = SnapshotHeader(
        cluster_id=installation.cluster_id, index=FIRST_SNAPSHOT_INDEX, term=1, revision=installation.revision
    )
    with replacing(path) as file:
        file.writelines(
            encode_snapshot_file(header, state_of_keys(installation.keys.values(), installation.ttls, header))
        )


async def _read(call: RawCall, facts: tuple[StoredFact, ...]) -> dict[bytes, KeyValue]:
    found: dict[bytes, KeyValue] = {}
    for fact, request in _ranges(facts):
        while True:
            page: e.RangeResponse = await call("Range", request)
            found |= {kv.key: kv for kv in page.kvs if fact_of(kv.key) is fact}
            if not page.more:
                break
            request.key = page.kvs[-1].key + b"\0"
    return found


def _ranges(facts: tuple[StoredFact, ...]) -> Iterator[tuple[StoredFact, e.RangeRequest]]:
    for fact in facts:
        for start in fact.keys:
            yield fact, e.RangeRequest(key=start, range_end=prefix_end(start), limit=_PAGE_KEYS)
