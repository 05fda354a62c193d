"""The reviews that commands make before they serve the data of an earlier release.

``controlplane.qd.old_access`` does the work. It loads the whole API, so each function imports it only when it needs it.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Sequence
from pathlib import Path

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.local.pki import Pki
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.losses import find_loss
from controlplane.qd.local_cluster.replaced import save_kept_state
from controlplane.qd.machine.settings import flag_value
from controlplane.qd.old_access.decision import OldAccess, decide
from controlplane.qd.old_access.granting import has_decided
from controlplane.qd.old_access.grants import Grant
from controlplane.qd.old_access.reliance import Reliance

__all__ = [
    "decide_for_local",
    "decide_for_snapshot",
    "fail_unless_granted",
    "local_encryption",
    "review_file",
]


def review_file(snapshot: Path, pki: Pki, *, local_folder: Path | None, encryption: Path | None) -> list[Reliance]:
    """Review a plain snapshot file, with the users whose certificates are older than the file. Blocks."""
    from controlplane.qd.old_access.review import review_snapshot
    from controlplane.recovery.snapshot_file import describe_file

    users = pki.users(issued_before_ms=describe_file(snapshot)[0].header.created_at_ms)
    return review_snapshot(snapshot, users, local_folder=local_folder, encryption=encryption)


async def decide_for_snapshot(
    snapshot: Path, pki: Pki, choice: OldAccess | None, *, local_folder: Path | None, encryption: Path | None
) -> list[Grant]:
    """Return the grants to write after a restore. Raises ConfigError if the owner has to decide first."""
    found = await asyncio.to_thread(review_file, snapshot, pki, local_folder=local_folder, encryption=encryption)
    return decide(found, choice, err.print)


async def decide_for_local(cluster: LocalCluster, choice: OldAccess | None) -> list[Grant]:
    """Return the grants to write when a local cluster serves. Raises ConfigError if the owner has to decide first."""
    loss = find_loss(cluster)
    if has_decided(cluster.root) or (loss is not None and loss.is_majority):
        return []
    from controlplane.qd.old_access.review import review_snapshot

    is_serving = any(cluster.processes.pid(one.name) for one in cluster.spec.replicas)
    with tempfile.TemporaryDirectory(dir=cluster.root) as scratch:
        snapshot = Path(scratch, "present.snapshot")
        try:
            await _save_present_state(cluster, snapshot, is_serving=is_serving)
            found = await asyncio.to_thread(
                review_snapshot,
                snapshot,
                cluster.pki.users(),
                local_folder=cluster.root,
                encryption=local_encryption(cluster),
            )
        except QuarterdeckError as error:  # a start may be the repair, so it must be possible
            err.print(f"! cannot check whether anything relies on security holes of an earlier release: {error}")
            return []
    return decide(found, choice, err.print, is_serving=is_serving)


async def _save_present_state(cluster: LocalCluster, snapshot: Path, *, is_serving: bool) -> None:
    from controlplane.qd.local_cluster.etcd_restore import save_kept_store
    from controlplane.recovery.download import download_snapshot
    from controlplane.recovery.etcd_snapshot import convert_etcd_snapshot

    if is_serving:
        await download_snapshot(cluster.spec.endpoints, cluster.credentials(), snapshot)
    elif cluster.spec.store:
        database = snapshot.with_suffix(".db")
        await asyncio.to_thread(save_kept_store, cluster.store_dir(cluster.spec.store[0].name).parent, database)
        await asyncio.to_thread(convert_etcd_snapshot, database, snapshot)
    else:
        replicas = cluster.replica_dir(cluster.spec.replicas[0].name).parent
        await asyncio.to_thread(save_kept_state, replicas, snapshot, err.print)


def local_encryption(cluster: LocalCluster) -> Path | None:
    """Return the file with the encryption keys of a local cluster's replicas."""
    keys = flag_value(cluster.spec.extra_replica_args, "--encryption-provider-config")
    return cluster.root / keys if keys else None


def fail_unless_granted(failed: Sequence[Grant]) -> None:
    if failed:
        raise ConfigError('the cluster serves, but some access may be missing: run the commands marked "not confirmed"')
