"""Restores the control plane of a local cluster from a snapshot file. It applies ``recovery.restore`` to every
replica's folder. ``etcd_restore`` does this for a cluster that stores its state in etcd.

Agents and pods are not touched. They keep running, and find the restored replicas under the old addresses.
``replaced`` keeps the old data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from controlplane.base.clock import SystemClock
from controlplane.diagnosis.timeline import FILE, load_copy, note_offline
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineEntry
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.replaced import keep_data
from controlplane.qd.local_cluster.spec import ClusterSpec
from controlplane.raft.config import cluster_id_of
from controlplane.recovery.object_store import check_cluster, check_room
from controlplane.replica.config import parse_initial_cluster

if TYPE_CHECKING:
    from controlplane.recovery.installation import Installation
    from controlplane.recovery.restore import ClusterSeed, Restored


def restore_replicas(
    cluster: LocalCluster, path: Path, *, force: bool = True, installation: Installation | None = None,
    notes: Sequence[str] = (),
) -> Restored:  # fmt: skip
    """Replace every replica's data, and start the replicas. Does not wait until they serve.

    The programs are started first, so that they load while the directories are written. Loading takes longer than
    writing.

    Args:
        force: also accept a snapshot of another cluster.
        installation: replaces the snapshot's own.
        notes: further entries for the timeline.

    Raises:
        ProcessError: a replica runs.
        CorruptStateError: the file is damaged.
        ConfigError: the snapshot belongs to another cluster.
        StorageError: there is not enough room. In all these cases nothing was changed.
    """
    names = [replica.name for replica in cluster.spec.replicas]
    former = cluster.spec
    cluster.renew_token()
    try:
        seed = _prepare(cluster, path, names, former, installation, force=force)
        earlier = [entry for name in names for entry in load_copy(cluster.replica_dir(name) / FILE).entries]
        text = f"{psutil.Process().username()} restored the local cluster"
        now_ms = SystemClock().wall_ms()
        earlier += [TimelineEntry(time_ms=now_ms, kind="maintenance", text=one) for one in notes]
        note = partial(note_offline, text=text, time_ms=now_ms, earlier=earlier)
        keep_data(cluster)
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(lambda name: _seed(cluster, seed, name, note), names))
    except BaseException:
        for name in names:
            cluster.kill(name)
        raise
    return seed.restored


def _prepare(
    cluster: LocalCluster, path: Path, names: list[str], former: ClusterSpec, installation: Installation | None,
    *, force: bool,
) -> ClusterSeed:  # fmt: skip
    """Start the programs and check the file. Does not touch the replicas' data. After a failure, the cluster has its
    old identity again."""
    members = parse_initial_cluster(cluster.spec.initial_cluster)
    try:
        for name in names:
            cluster.start_held(name)
        # These imports load the store and more. Do them here, while the replicas load the same modules.
        from controlplane.recovery.restore import prepare_new_cluster

        seed = prepare_new_cluster(path, members=members, cluster_token=cluster.spec.token, installation=installation)
        check_cluster(seed.source_cluster_id, cluster_id_of(former.token, names), force=force)
        check_room(cluster.root, len(names) * seed.file_bytes, what="the replicas' new data")
        return seed
    except BaseException:
        cluster.become(former)
        raise


def _seed(cluster: LocalCluster, seed: ClusterSeed, name: str, note: Callable[[Path], None]) -> None:
    seed.into(cluster.replica_dir(name), name)
    note(cluster.replica_dir(name))
    cluster.release(name)
