"""The keys that a restore keeps (``store.key_classes``): reads them from a state, and puts them into another one.

They are put into the snapshot's state before that state replaces anything. So the switch stays one step that replicas
of every release understand, and no controller sees the old settings. ``carry_over`` decides which keys are put there.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.store.auth import Auth, dump_auth
from controlplane.store.key_classes import STORED_FACTS, KeyClass, StoredFact, fact_of
from controlplane.store.keyspace import Keyspace, key_range, prefix_end
from controlplane.store.leases import Lease
from controlplane.store.restores import RESTORES_KEY, Restores, decode_restores, restores_in
from controlplane.store.snapshot import SnapshotState, load, version_of
from controlplane.store.wire import kv_bytes

__all__ = ["DROPPED", "KEPT", "Installation", "count_restore", "keys_in", "with_installation"]

KEPT = tuple(fact for fact in STORED_FACTS if fact.key_class is KeyClass.INSTALLATION)
DROPPED = tuple(fact for fact in STORED_FACTS if fact.is_dropped)


def keys_in(keyspace: Keyspace, facts: Iterable[StoredFact]) -> Iterator[bytes]:
    """Yield the present keys of these facts."""
    for fact in facts:
        for start in fact.keys:
            yield from (key for key in keyspace.keys(key_range(start, prefix_end(start))) if fact_of(key) is fact)


@dataclass(frozen=True, slots=True)
class Installation:
    """The installation of a cluster at one revision.

    Attributes:
        ttls: the seconds to live of the keys' leases, by id.
        auth: the users and roles of the etcd API.
    """

    cluster_id: int
    revision: int
    keys: Mapping[bytes, KeyValue] = field(repr=False)
    ttls: Mapping[int, int] = field(default_factory=dict)
    auth: Auth = field(default_factory=Auth)

    @classmethod
    def in_keyspace(cls, cluster_id: int, keyspace: Keyspace) -> Self:
        versions = filter(None, map(keyspace.get, keys_in(keyspace, KEPT)))
        found = (KeyValue.FromString(kv_bytes(one.frame)) for one in versions)
        return cls(cluster_id, keyspace.revision, {kv.key: kv for kv in found})

    @classmethod
    def of(cls, state: SnapshotState) -> Self:
        found = cls.in_keyspace(state.header.cluster_id, state.keyspace)
        ttls = {kv.lease: state.leases[kv.lease].ttl_s for kv in found.keys.values() if kv.lease}
        return replace(found, ttls=ttls, auth=state.auth)

    @classmethod
    def read(cls, snapshot: Path) -> Self:
        """Read a plain snapshot file. Blocks. Raises ConfigError and CorruptStateError."""
        return cls.of(load(read_snapshot_file(snapshot)[1]))

    @property
    def restores(self) -> Restores:
        return decode_restores(self.keys.get(RESTORES_KEY))

    def only(self, *facts: StoredFact) -> dict[bytes, KeyValue]:
        return {key: kv for key, kv in self.keys.items() if fact_of(key) in facts}

    def without(self, *facts: StoredFact) -> Self:
        return replace(self, keys={key: kv for key, kv in self.keys.items() if fact_of(key) not in facts})

    def steady_part(self) -> object:
        """Return a value that changes with every fact that is not busy."""
        steady = self.only(*(fact for fact in KEPT if not fact.is_busy))
        return {key: kv.value for key, kv in steady.items()}, dump_auth(self.auth)


def with_installation(state: SnapshotState, installation: Installation) -> SnapshotState:
    """Give a loaded state another installation, and delete its misleading derived keys. This changes the keyspace and
    the leases of ``state``. Keys that change get revisions above those of both sides, in their present order."""
    keyspace, wanted = state.keyspace, installation.keys
    found = Installation.in_keyspace(0, keyspace).keys
    same = {key for key, kv in found.items() if key in wanted and _content(kv) == _content(wanted[key])}
    for key in [*(found.keys() - same), *keys_in(keyspace, DROPPED)]:
        if lease := state.leases.get(keyspace.unload_key(key).lease):
            lease.detach(key)
    revision = max(keyspace.revision, installation.revision)
    for kv in sorted((wanted[key] for key in wanted.keys() - same), key=lambda one: (one.mod_revision, one.key)):
        revision += 1
        written = KeyValue(
            key=kv.key, value=kv.value, lease=kv.lease, version=kv.version,
            create_revision=kv.create_revision, mod_revision=revision,
        )  # fmt: skip
        keyspace.load_key(*version_of(written.SerializeToString(), 0))
        if kv.lease:
            state.leases.setdefault(kv.lease, Lease(kv.lease, installation.ttls[kv.lease])).attach(kv.key)
    keyspace.move_to(revision)
    state.header.revision = state.header.compact_revision = revision
    return state._replace(auth=installation.auth)


def count_restore(state: SnapshotState, *, is_recovery: bool = False) -> None:
    """Raise the count of restores in a loaded state, after it has got its installation."""
    keyspace = state.keyspace
    revision = keyspace.revision
    record = Restores(restores_in(keyspace).number + 1, revision + RESTORE_REVISIONS, is_recovery)
    if keyspace.get(RESTORES_KEY) is not None and (lease := state.leases.get(keyspace.unload_key(RESTORES_KEY).lease)):
        lease.detach(RESTORES_KEY)
    kv = KeyValue(key=RESTORES_KEY, value=record.encode(), version=1, create_revision=revision, mod_revision=revision)
    keyspace.load_key(*version_of(kv.SerializeToString(), 0))


def _content(kv: KeyValue) -> tuple[bytes, int]:
    return kv.value, kv.lease
