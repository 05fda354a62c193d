"""Notices that a local cluster has lost the data of its store, and says how to go on.

Invariant: while the folder shows that a cluster has served, no command starts members that could found an empty one.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.lineage import agent_trace, release_agent
from controlplane.base.errors import ConfigError
from controlplane.base.files.own_files import OwnNames, a_directory, find_own
from controlplane.base.files.presence import exists, glob
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.own_files import archive_files

__all__ = [
    "DAMAGE",
    "DataLoss",
    "begin_empty",
    "find_loss",
    "is_damaged",
    "is_refused",
    "note_complete",
    "only_copies",
    "refuse_founding",
]

#: The last message of a replica whose data is unusable.
DAMAGE: Final = re.compile(r"replica \S+ stopped: .*(damaged|is missing|/CORRUPT:)")
#: The last message of a replica that the other members refuse (``raft.member_directory``, ``raft.storage``).
_REFUSAL: Final = re.compile(r"was removed from the cluster at index|has lived before, as|is superseded:")
_COMPLETE_FILE: Final = "run/members-complete"
#: The data that a restore or :func:`begin_empty` has set aside.
_EARLIER_DATA: Final[OwnNames] = {"before-restore-[0-9]+": a_directory, "replicas|etcd": {".+-old-[0-9]+": a_directory}}


@dataclass(frozen=True, slots=True)
class DataLoss:
    """The members of the store that have no data, and what to do, without a final period.

    Attributes:
        is_majority: whether the other members cannot elect a leader, so that a start would not help.
    """

    members: tuple[str, ...]
    remedy: str
    is_majority: bool


def is_damaged(cluster: LocalCluster, name: str) -> bool:
    """Whether a replica has ended because of damaged data."""
    return _has_ended_with(cluster, name, DAMAGE)


def is_refused(cluster: LocalCluster, name: str) -> bool:
    """Whether a replica has ended because it can return only as a new member."""
    return _has_ended_with(cluster, name, _REFUSAL)


def _has_ended_with(cluster: LocalCluster, name: str, message: re.Pattern[str]) -> bool:
    return cluster.processes.pid(name) is None and bool(message.search(cluster.processes.log_tail(name, lines=1)))


def find_loss(cluster: LocalCluster, damaged: Collection[str] = ()) -> DataLoss | None:
    """Return None if every member has its data, and none is ``damaged``. A cluster that has never started has lost
    all."""
    folders = _data_folders(cluster)
    survivors = {name: folder for name, folder in folders.items() if _has_data(folder) and name not in damaged}
    if not (lost := tuple(name for name in folders if name not in survivors)):
        return None
    if len(survivors) > len(lost) or any(_is_alone_since_recovery(cluster, one) for one in survivors.values()):
        if cluster.spec.store:
            return DataLoss(lost, "Replace this member with `etcdctl member remove` and `add`", is_majority=False)
        return DataLoss(lost, f"Run `{hints.start()}`, which adds it as a new member", is_majority=False)
    if survivors and not cluster.spec.store:
        return DataLoss(lost, _recovery(cluster, survivors), is_majority=True)
    return DataLoss(lost, _restore(cluster), is_majority=True)


def refuse_founding(cluster: LocalCluster, names: list[str]) -> None:
    """Raise ConfigError if starting these processes could found an empty cluster over an earlier one."""
    loss = find_loss(cluster)
    if loss is None or not loss.is_majority or set(names).isdisjoint(loss.members):
        return
    if (trace := _trace(cluster)) is not None:
        raise ConfigError(
            f"the data of {', '.join(loss.members)} is missing, but {trace} shows that a cluster has served here, so "
            f"no empty cluster was founded. {loss.remedy}. Only if you want a new and empty cluster, which ends all "
            "pods: `qd local up --new-cluster`"
        )


def begin_empty(cluster: LocalCluster) -> None:
    """Stop what is left of a lost cluster, and prepare an empty one. Volumes, backups and the data of surviving members
    stay in the folder. Raises ConfigError if the cluster has not lost its data."""
    if (loss := find_loss(cluster)) is None or not loss.is_majority:
        raise ConfigError(
            f"--new-cluster: the cluster in {cluster.root} has its data. To delete it first: {hints.remove()}"
        )
    cluster.down()
    try:
        for member in cluster.spec.store:
            cluster.set_aside(cluster.store_dir(member.name))
        for replica in cluster.spec.replicas:
            cluster.set_aside(cluster.replica_dir(replica.name))
        for node in cluster.spec.nodes:
            release_agent(cluster.node_dir(node.name))
    except OSError as error:
        raise ConfigError(f"cannot set the old data aside: {error}; then run this command again") from error
    cluster.renew_token()


def only_copies(cluster: LocalCluster) -> list[Path]:
    """Return the folders that a removal of the cluster deletes, although they have more than its present objects."""
    archived = _archived_clusters(cluster)
    loss = find_loss(cluster)
    is_present_state = len(archived) == 1 and not (loss and loss.is_majority)
    return [*find_own(cluster.root, _EARLIER_DATA), *([] if is_present_state else archived)]


def _archived_clusters(cluster: LocalCluster) -> list[Path]:
    """Return the folder of each cluster whose replicas have written to the default archive."""
    return sorted({path.parents[1] for path in find_own(cluster.root, archive_files(cluster.spec))})


def note_complete(cluster: LocalCluster) -> None:
    """Record that all replicas are members now."""
    (cluster.root / _COMPLETE_FILE).touch()


def _is_alone_since_recovery(cluster: LocalCluster, folder: Path) -> bool:
    """Whether `qd recover` has made a replica the only member, and the others have not joined again."""
    mark = cluster.root / _COMPLETE_FILE
    complete_ns = mark.stat().st_mtime_ns if mark.exists() else 0
    return any(path.stat().st_mtime_ns > complete_ns for path in folder.glob("before-recovery-*"))


def _data_folders(cluster: LocalCluster) -> dict[str, Path]:
    if cluster.spec.store:
        return {one.name: cluster.store_dir(one.name) for one in cluster.spec.store}
    return {one.name: cluster.replica_dir(one.name) for one in cluster.spec.replicas}


def _has_data(folder: Path) -> bool:
    """Whether a folder has our log, that of etcd, or the address of the store to which the cluster has moved."""
    return any(exists(folder / name) for name in ("wal", "member", "store.json"))


def _trace(cluster: LocalCluster) -> Path | str | None:
    """Return something that exists only after a cluster has served. Raises StorageError."""
    for state_dir in sorted(glob(cluster.root / "nodes", "*")):
        if (path := agent_trace(state_dir)) is not None:
            return path
    if exists(kubeconfig := cluster.root / "kubeconfig"):
        return kubeconfig
    if not cluster.archive_location:
        return None
    if archive_files(cluster.spec):  # snapshots that a user has saved there outlive their cluster
        return cluster.archive_location if _archived_clusters(cluster) else None
    from controlplane.recovery.repository import clusters_at  # a slow import

    return cluster.archive_location if clusters_at(cluster.archive_location) else None


def _restore(cluster: LocalCluster) -> str:
    running = [name for name in cluster.running() if name in _data_folders(cluster)]
    stop = "".join(f"run `qd local stop {name}`, and " for name in running)
    if cluster.spec.store:
        return f"To restore it, {stop}run `qd snapshot restore FILE` with a file of `etcdctl snapshot save`"
    if not cluster.archive_location:
        return f"To restore it, {stop}run `qd snapshot restore FILE` with a file of `qd snapshot save`"
    return f"To restore it, {stop}run `qd snapshot restore {shlex.quote(cluster.archive_location)}`"


def _recovery(cluster: LocalCluster, survivors: dict[str, Path]) -> str:
    stop = "".join(f"run `qd local stop {name}`, " for name in cluster.running() if name in survivors)
    folders = " ".join(f"--data-dir {shlex.quote(str(folder))}" for folder in survivors.values())
    return f"To rebuild the cluster from what is left, {stop}run `qd recover {folders}`, and then run `{hints.start()}`"
