"""Reads plain snapshot files: verifies them, and returns their description, their keys and their sizes.

Every function here verifies the file's checksum and structure. All functions except :func:`describe_file` also build a
store from the file, which takes as much time and memory as the start of a replica.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.errors import StorageError
from controlplane.base.files.atomic_files import replacing
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.snapshots import SnapshotInfo, encode_snapshot_file, read_snapshot_file
from controlplane.store import snapshot
from controlplane.store.applied_log import Dedup
from controlplane.store.auth import Auth
from controlplane.store.leases import Leases
from controlplane.store.snapshot import read_header
from controlplane.store.store import Store

#: The log index for a state from another store. The log of a replica that joins already has its own entry 1.
FIRST_SNAPSHOT_INDEX = 2


def verify(path: Path) -> tuple[SnapshotInfo, VerifiedState]:
    """Verify the whole snapshot file: its checksum, its structure, and that a store can be built from it.

    Raises:
        CorruptStateError: says what is damaged, and where.
        ConfigError: the file cannot be read or is not a snapshot.
    """
    info, chunks = read_snapshot_file(path)
    first = next(chunks, b"")
    state_format = read_header(first).format_version
    store = Store()
    store.restore(itertools.chain([first], chunks))
    return info, VerifiedState(store.revision, store.key_count, store.state_hash(), state_format)


@dataclass(frozen=True, slots=True)
class VerifiedState:
    """The state of the store that was built from the file."""

    revision: int
    keys: int
    state_hash: str
    state_format: int


def describe_file(path: Path) -> tuple[SnapshotInfo, str]:
    """Return a file's description, and its state's hash (hex). Raises the same exceptions as :func:`verify`."""
    info, chunks = read_snapshot_file(path)
    return info, read_header(next(chunks, b"")).state_hash.hex()


def contents(path: Path) -> Sequence[KeyValue]:
    """Return every key of a snapshot, in key order. Raises the same exceptions as :func:`verify`."""
    _, chunks = read_snapshot_file(path)
    store = Store()
    store.restore(chunks)
    return store.range(RangeRequest(key=b"\0", range_end=b"\0")).kvs


def state_of_keys(
    keys: Iterable[KeyValue],
    ttls: Mapping[int, int],
    file: SnapshotHeader,
    auth: Auth | None = None,
    dedup: Dedup | None = None,
) -> Iterator[bytes]:
    """The stream of a store that has these keys and no history."""
    state = snapshot.load(Store(cluster_id=file.cluster_id).snapshot())
    state.header.applied_index, state.header.term = file.index, file.term
    state.header.revision = state.header.compact_revision = file.revision
    state.keyspace.move_to(file.revision)
    subs: Counter[int] = Counter()
    for kv in sorted(keys, key=lambda one: one.key):
        state.keyspace.load_key(*snapshot.version_of(kv.SerializeToString(), subs[kv.mod_revision]))
        subs[kv.mod_revision] += 1
    leases = Leases()
    for lease_id, ttl_s in ttls.items():
        leases.grant(lease_id, ttl_s)
    if dedup is None:
        dedup = state.dedup
    state.header.dedup_floor = dedup.floor
    return snapshot.cut(state.header, state.keyspace, auth or state.auth, leases, dedup)


def write_snapshot(path: Path, header: SnapshotHeader, store: Store) -> None:
    """Write a store's state to a file, completely or not at all. Raises StorageError."""
    try:
        with replacing(path) as file:
            file.writelines(encode_snapshot_file(header, store.snapshot()))
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror or error}", errno=error.errno or 0) from error


_REGISTRY = "/registry/"


@dataclass(frozen=True, slots=True)
class SnapshotSummary:
    """Statistics of a verified file. ``groups`` are sorted by size, the biggest first. ``resident_bytes`` is the memory
    that the state needs in a replica, including history."""

    info: SnapshotInfo
    revision: int
    compact_revision: int
    state_hash: str
    keys: int
    leases: int
    users: int
    auth_enabled: bool
    resident_bytes: int
    groups: tuple[KeyGroup, ...]


@dataclass(frozen=True, slots=True)
class KeyGroup:
    """Keys under one prefix: their number, and the bytes of their names and values."""

    prefix: str
    keys: int
    bytes: int


def summary_of(path: Path) -> SnapshotSummary:
    """Verify a plain snapshot file, and count its contents.

    Raises:
        CorruptStateError: says what is damaged, and where.
        ConfigError: the file cannot be read, or a newer version wrote it.
    """
    info, chunks = read_snapshot_file(path)
    store = Store()
    store.restore(chunks)
    sizes: dict[str, list[int]] = defaultdict(lambda: [0, 0])
    for kv in store.range(RangeRequest(key=b"\0", range_end=b"\0")).kvs:
        size = sizes[group_of(kv.key)]
        size[0] += 1
        size[1] += len(kv.key) + len(kv.value)
    groups = (KeyGroup(prefix, keys, total) for prefix, (keys, total) in sizes.items())
    return SnapshotSummary(
        info=info,
        revision=store.revision,
        compact_revision=store.compact_revision,
        state_hash=store.state_hash(),
        keys=store.key_count,
        leases=len(store.leases),
        users=len(store.auth.users),
        auth_enabled=store.auth.enabled,
        resident_bytes=store.size_bytes,
        groups=tuple(sorted(groups, key=lambda group: (-group.bytes, group.prefix))),
    )


def group_of(key: bytes) -> str:
    """Return ``/registry/<resource>/`` for objects. For other keys, return their first part, up to a slash."""
    text = key.decode(errors="backslashreplace")
    start = len(_REGISTRY) if text.startswith(_REGISTRY) else 1
    end = text.find("/", start)
    return text[: end + 1] if end >= 0 else "(others)"
