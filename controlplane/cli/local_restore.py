"""Restores the replicas of a local cluster from a snapshot: asks the user, restores, waits until the replicas serve,
and reports the result.

The data directories themselves are created by ``local.restore`` and ``local.etcd_restore``.
"""

from __future__ import annotations

import asyncio
import shlex
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.cli.common import err
from controlplane.cli.options import (
    may_proceed,
)
from controlplane.cli.waiting import Waiter, wait_replicas
from controlplane.local.cluster import LocalCluster
from controlplane.local.replaced import next_folder, save_kept_state
from controlplane.local.restore import restore_replicas
from controlplane.recovery.bolt_file import is_bolt_file

__all__ = ["restore_local"]


async def restore_local(
    cluster: LocalCluster, path: Path, *, said: str, yes: bool, force: bool = True, timeout_s: float = 60.0,
    dry_run: bool = False,
) -> None:  # fmt: skip
    """Restore a local cluster, for ``qd snapshot restore`` if no replica is running.
    ``said`` is the snapshot as the user named it, for the question. The file itself may be a temporary one. A folder
    has the data that an earlier restore replaced."""
    cluster.refuse_if_moved("a restore")
    if cluster.spec.store and not (await asyncio.to_thread(path.is_dir) or is_bolt_file(path)):
        raise ConfigError(f"etcd cannot read {said}: restore it into a cluster with the built-in store, and move that")
    if dry_run and not cluster.spec.store and not await asyncio.to_thread(path.is_dir):
        from controlplane.recovery.restore import plan_of  # a slow import

        await asyncio.to_thread(plan_of, path)  # refuses a damaged file
    action = f"replace the data of {len(cluster.spec.replicas)} replicas with {said}"
    if not may_proceed(action, dry_run=dry_run, yes=yes, in_scripts=True):
        return
    kept = next_folder(cluster)
    try:
        with tempfile.TemporaryDirectory(dir=cluster.root) as scratch:
            file = await asyncio.to_thread(_snapshot_at, cluster, path, Path(scratch, "kept.snapshot"))
            await _restore(cluster, file, force=force, timeout_s=timeout_s)
    finally:
        if kept.exists():
            undo = shlex.join(["qd", "--folder", str(cluster.root), "snapshot", "restore", str(kept), "--yes"])
            err.print(f"the replaced data is kept. To go back: {undo}")


def _snapshot_at(cluster: LocalCluster, path: Path, scratch: Path) -> Path:
    """Return a snapshot file. For a folder, create it, and stop the control plane that the earlier restore started."""
    if not path.is_dir():
        return path
    if cluster.spec.store:
        from controlplane.local.etcd_restore import save_kept_store

        save_kept_store(path, scratch)
    else:
        save_kept_state(path, scratch, err.print)
    for name in (*(one.name for one in cluster.spec.replicas), *(one.name for one in cluster.spec.store)):
        cluster.stop(name)
    return scratch


async def _restore(cluster: LocalCluster, path: Path, *, force: bool, timeout_s: float) -> None:
    began = time.monotonic()
    # Run the restore in a thread, because etcd's restore uses its own event loop.
    if cluster.spec.store:
        from controlplane.local.etcd_restore import restore_store

        restored = await asyncio.to_thread(restore_store, cluster, path)
    else:
        restored = await asyncio.to_thread(restore_replicas, cluster, path, force=force)
    with Waiter(cluster, timeout_s, [r.name for r in cluster.spec.replicas]) as waiter:
        await wait_replicas(cluster, waiter)
    point = f"revision {restored.snapshot_revision}"
    if restored.created_at_ms:
        taken = datetime.fromtimestamp(restored.created_at_ms / 1000, UTC)
        point += f", {taken.isoformat(timespec='milliseconds')} ({time.time() - taken.timestamp():.0f} s ago)"
    err.print(
        f"restored {restored.keys} keys; recovery point: {point}; serving at revision {restored.revision} after "
        f"{time.monotonic() - began:.2f} s; state hash {restored.state_hash}"
    )
