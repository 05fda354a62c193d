"""Writes the first data of a replica's built-in store, for a cluster that leaves etcd."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import closing

from controlplane.base.errors import ConfigError
from controlplane.base.limits import MIB, QUOTA_BYTES_DEFAULT, RESTORE_REVISIONS
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import StoreSeed
from controlplane.raft.config import member_id_of
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import LogOwner
from controlplane.raft.membership import Founding, Membership, to_wire, write_founding
from controlplane.raft.snapshots import SNAPSHOT_DIR, read_snapshot_file, seed_data_dir
from controlplane.raft.types import Member
from controlplane.recovery.backups import FOUNDING_KEY
from controlplane.recovery.mirror_log import portable_keys
from controlplane.recovery.snapshot_file import FIRST_SNAPSHOT_INDEX, state_of_keys
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.moving.saved import seed_folder
from controlplane.store.kv import KVStore
from controlplane.store.snapshot import FORMAT_VERSION
from controlplane.store.store import Store, refusing_retries


async def moved_keys(kv: KVStore, revision: int = 0) -> tuple[list[KeyValue], int]:
    """Return the keys to move, and their revision. The other store has another log, which needs a new backup folder."""
    keys, revision = await portable_keys(kv, revision)
    return [one for one in keys if one.key != FOUNDING_KEY], revision


def digest_of(keys: Iterable[KeyValue]) -> bytes:
    """Hash sorted keys and their values. Keys with a lease are left out, because they may expire during the move."""
    digest = hashlib.sha256()
    for one in keys:
        if not one.lease:
            digest.update(b"%d %d %b%b" % (len(one.key), len(one.value), one.key, one.value))
    return digest.digest()


def write_seed(config: ReplicaConfig, cluster_id: int, seed: StoreSeed, keys: Sequence[KeyValue]) -> bytes:
    """Write the data beside the present files, and return the digest of the keys that can be read back. This blocks.

    Raises:
        ConfigError, StorageError: the state exceeds the quota, or the disk refuses it.
    """
    ids = {one.name: member_id_of(cluster_id, f"{one.name} {seed.move_id}") for one in seed.members}
    members = tuple(
        Member(ids[one.name], one.name, one.peer_address, one.client_endpoint, one.metrics_endpoint, one.non_voting)
        for one in sorted(seed.members, key=lambda one: ids[one.name])
    )
    header = SnapshotHeader(
        cluster_id=cluster_id, members=to_wire(members), index=seed.index or FIRST_SNAPSHOT_INDEX, term=1,
        revision=seed.revision + RESTORE_REVISIONS, state_format_version=FORMAT_VERSION,
    )  # fmt: skip
    folder = seed_folder(config.data_dir, seed.move_id)
    dedup = refusing_retries(seed.requests, header.index)
    state = state_of_keys(keys, dict(sorted(seed.leases.items())), header, dedup=dedup)
    with closing(RealDisk(folder, create=True)) as disk:
        write_founding(disk, Founding(cluster_id, ids[config.name], Membership(members)))
        seed_data_dir(disk, LogOwner(cluster_id, ids[config.name]), header, state)
    store = Store()
    store.restore(read_snapshot_file(next((folder / SNAPSHOT_DIR).iterdir()))[1])
    if 0 < (config.quota_backend_bytes or QUOTA_BYTES_DEFAULT) <= store.size_bytes:
        raise ConfigError(f"the state needs {store.size_bytes / MIB:.0f} MiB, which exceeds --quota-backend-bytes")
    return digest_of(store.range(RangeRequest(key=b"\0", range_end=b"\0")).kvs)
