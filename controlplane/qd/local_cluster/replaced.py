"""Keeps the data directories that a restore of a local cluster replaces, and turns them into a snapshot again.

A restore deletes no data directory. The way back is another restore, because an old directory that simply started again
would repeat revisions that clients have seen.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.files.presence import glob
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["keep_data", "next_folder", "save_kept_state"]

_PREFIX: Final = "before-restore-"


def next_folder(cluster: LocalCluster) -> Path:
    """Return the folder in which the next restore keeps the present data."""
    numbers = (path.name.removeprefix(_PREFIX) for path in cluster.root.glob(f"{_PREFIX}*"))
    return cluster.root / f"{_PREFIX}{1 + max(map(int, filter(str.isdecimal, numbers)), default=0)}"


def keep_data(cluster: LocalCluster) -> None:
    """Move the data of all stopped members to :func:`next_folder`, if they have any. Raises StorageError."""
    kept, spec = next_folder(cluster), cluster.spec
    directories = [cluster.store_dir(m.name) for m in spec.store] or [
        cluster.replica_dir(r.name) for r in spec.replicas
    ]
    try:
        for directory in directories:
            if entries := list(directory.glob("*")):
                kept.mkdir(mode=0o700, exist_ok=True)
                if directory.is_symlink() or directory.is_mount():  # the data must stay on its disk
                    (kept / directory.name).mkdir()
                    for entry in entries:
                        shutil.move(entry, kept / directory.name)
                else:
                    directory.rename(kept / directory.name)
            elif directory.is_dir(follow_symlinks=False) and not directory.is_mount():
                directory.rmdir()  # etcd refuses to restore into an existing directory
    except OSError as error:
        raise StorageError(f"cannot keep the present data in {kept}: {error}", errno=error.errno or 0) from error


def save_kept_state(kept: Path, target: Path, say: Callable[[str], None]) -> None:
    """Write the newest state in a folder of :func:`keep_data` to a snapshot file. Raises ConfigError."""
    from controlplane.recovery.lost_quorum import inspect, plan, save_state  # a slow import

    survivors = []
    for log in sorted(glob(kept, "*/wal")):
        try:
            survivors.append(inspect(log.parent))
        except (ConfigError, CorruptStateError) as error:
            say(f"not usable: {error}")
    if not survivors:
        raise ConfigError(f"{kept} has no usable data of replicas; for a folder of backups, use `qd snapshot restore`")
    decided = plan(survivors)
    if not decided.nothing_acknowledged_is_lost:
        say(f"! {kept} has the data of only a minority of the replicas, so the last writes may be missing")
    written_ns = max(path.stat().st_mtime_ns for path in decided.chosen.data_dir.glob("wal/*"))
    save_state(decided.chosen, target, time_ms=written_ns // 1_000_000)
