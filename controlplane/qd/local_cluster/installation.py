"""Finds the present installation of a stopped local cluster, which its restore keeps. All functions block."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path

from controlplane.base.errors import QuarterdeckError
from controlplane.base.files.presence import exists
from controlplane.external_etcd.config import INSTALLATION_FILE
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.replaced import save_kept_state
from controlplane.recovery.installation import Installation
from controlplane.recovery.lost_quorum import refuse_interrupted

__all__ = ["stopped_installation"]


def stopped_installation(cluster: LocalCluster, say: Callable[[str], None]) -> Installation | None:
    """Return None if the replicas' data is lost or damaged. That may be the reason for the restore."""
    folders = [cluster.replica_dir(one.name) for one in cluster.spec.replicas]
    try:
        if cluster.spec.store:
            copies = (Installation.read(path) for one in folders if exists(path := one / INSTALLATION_FILE))
            return max(copies, key=lambda one: one.revision, default=None)
        if not (folders := [one for one in folders if exists(one / "wal")]):
            return None
        for folder in folders:
            refuse_interrupted(folder)
        with tempfile.TemporaryDirectory(dir=cluster.root) as scratch:
            save_kept_state(folders[0].parent, file := Path(scratch, "present.snapshot"), say)
            return Installation.read(file)
    except QuarterdeckError as error:
        say(f"! the present settings cannot be read, so those of the snapshot return: {error}")
        return None
