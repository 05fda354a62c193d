"""Restores the replicas of a local cluster from a snapshot: asks the user, restores, waits until the replicas serve,
and reports the result.

The data directories themselves are created by ``qd.local_cluster.restore`` and ``qd.local_cluster.etcd_restore``.
"""

from __future__ import annotations

import asyncio
import shlex
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from controlplane.base.errors import ConfigError
from controlplane.client import GrpcClient
from controlplane.local.processes import ProcessError
from controlplane.qd.cli_common.common import err
from controlplane.qd.cli_common.options import may_proceed
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.replaced import next_folder, save_kept_state
from controlplane.qd.local_cluster.restore import restore_replicas
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.granting import finish_grants, save_grants
from controlplane.qd.procedures.local_archive import refuse_plain_archive
from controlplane.qd.procedures.old_access import fail_unless_granted
from controlplane.qd.procedures.waiting import Waiter, wait_replicas
from controlplane.raft.config import cluster_id_of
from controlplane.recovery.bolt_file import is_bolt_file
from controlplane.recovery.object_store import check_cluster

if TYPE_CHECKING:
    from controlplane.qd.procedures.whole_restore.local_settings import LocalSettings
    from controlplane.recovery.restore import RestoreChoices

__all__ = ["restore_local"]

_START_S: Final = 60.0


async def restore_local(
    cluster: LocalCluster, path: Path, *, said: str, yes: bool, dry_run: bool, choices: RestoreChoices,
    old_access: OldAccess | None,
) -> None:  # fmt: skip
    """Restore a local cluster, for ``qd snapshot restore`` if no replica is running.
    ``said`` is the snapshot as the user named it, for the question. The file itself may be a temporary one. A folder
    has the data that an earlier restore replaced."""
    cluster.refuse_if_moved("a restore")
    if cluster.spec.store and not (await asyncio.to_thread(path.is_dir) or is_bolt_file(path)):
        raise ConfigError(f"etcd cannot read {said}: restore it into a cluster with the built-in store, and move that")
    force = choices.allow_other_cluster
    if not force and await asyncio.to_thread(path.is_dir):
        # Each restore changes the cluster id, so only the location shows to which cluster the data belongs.
        if not (await asyncio.to_thread(path.resolve)).parent.samefile(cluster.root):
            raise ConfigError(
                f"{said} is not in {cluster.root}; to restore another cluster's data, add --allow-other-cluster"
            )
        force = True
    from controlplane.qd.procedures.whole_restore.local_settings import LocalSettings  # a slow import

    refuse_plain_archive(cluster.spec)
    settings = LocalSettings(cluster, choices, old_access)
    await asyncio.to_thread(_check, cluster, path, force=force, is_thorough=dry_run)
    kept = next_folder(cluster)
    try:
        with tempfile.TemporaryDirectory(dir=cluster.root) as scratch:
            file = Path(scratch, "kept.snapshot") if await asyncio.to_thread(path.is_dir) else path
            if file != path:
                await asyncio.to_thread(_save_kept, cluster, path, file)
            await settings.compare(file)
            action = f"replace the data of {len(cluster.spec.replicas)} control-plane replicas with {said}"
            if not may_proceed(action, dry_run=dry_run, yes=yes, in_scripts=True):
                return
            if file != path:  # the earlier restore has started the control plane
                for name in _control_plane(cluster):
                    await asyncio.to_thread(cluster.stop, name)
                await settings.compare(file)
            await _restore(cluster, file, settings, force=force)
    finally:
        if kept.exists():
            words = ["snapshot", "restore", str(kept), *choices.undo_options(), "--yes"]
            undo = shlex.join(["qd", "--folder", str(cluster.root), *words])
            err.print(f"the replaced data is kept. To go back: {undo}")


def _check(cluster: LocalCluster, path: Path, *, force: bool, is_thorough: bool) -> None:
    """Run the checks of a restore that change nothing. ``is_thorough`` adds those that the restore itself makes."""
    # These imports are slow.
    from controlplane.qd.local_cluster.etcd_restore import snapshot_revision
    from controlplane.recovery.lost_quorum import refuse_interrupted
    from controlplane.recovery.restore import plan_of

    if path.is_dir():
        for log in path.glob("*/wal") if is_thorough else ():
            refuse_interrupted(log.parent)
    elif running := [name for name in _control_plane(cluster) if cluster.processes.pid(name)]:
        raise ProcessError(f"still running: {', '.join(running)}; stop or kill them first")
    elif is_thorough and cluster.spec.store:
        snapshot_revision(path)
    elif is_thorough:
        own_id = cluster_id_of(cluster.spec.token, [one.name for one in cluster.spec.replicas])
        check_cluster(plan_of(path).info.header.cluster_id, own_id, force=force)


def _control_plane(cluster: LocalCluster) -> list[str]:
    return [one.name for one in cluster.spec.replicas] + [one.name for one in cluster.spec.store]


def _save_kept(cluster: LocalCluster, path: Path, scratch: Path) -> None:
    if cluster.spec.store:
        from controlplane.qd.local_cluster.etcd_restore import save_kept_store

        save_kept_store(path, scratch)
    else:
        save_kept_state(path, scratch, err.print)


async def _restore(cluster: LocalCluster, path: Path, settings: LocalSettings, *, force: bool) -> None:
    from controlplane.qd.machine.restore_steps import restored_bindings  # a slow import

    began = time.monotonic()
    # Run the restore in a thread, because etcd's restore uses its own event loop.
    if cluster.spec.store:
        from controlplane.qd.local_cluster.etcd_restore import restore_store

        restored = await asyncio.to_thread(restore_store, cluster, path)
    else:
        notes = [f"the restore {line}" for line in settings.differences]
        restored = await asyncio.to_thread(
            restore_replicas, cluster, path, force=force, installation=settings.kept, notes=notes
        )
    save_grants(cluster.root, settings.grants or ())
    try:
        with Waiter(cluster, _START_S, [r.name for r in cluster.spec.replicas]) as waiter:
            await wait_replicas(cluster, waiter)
    except BaseException:
        err.print("! if the cluster made backups, run `qd backup enable` again once it serves")
        raise
    async with GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials()) as api:
        failed = await finish_grants(cluster.root, api, err.print)
        for line in await restored_bindings(api):
            err.print(f"the restore {line}")
        await settings.continue_backups(api)
    point = f"revision {restored.snapshot_revision}"
    if restored.created_at_ms:
        taken = datetime.fromtimestamp(restored.created_at_ms / 1000, UTC)
        point += f", {taken.isoformat(timespec='milliseconds')} ({time.time() - taken.timestamp():.0f} s ago)"
    err.print(
        f"restored {restored.keys} keys; recovery point: {point}; serving at revision {restored.revision} after "
        f"{time.monotonic() - began:.2f} s; state hash {restored.state_hash}"
    )
    for line in settings.missing:
        err.print(line)
    fail_unless_granted(failed)
