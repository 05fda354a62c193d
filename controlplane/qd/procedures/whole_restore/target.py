"""Finds the cluster that a snapshot is restored into: the running one, or the stopped local one."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING

from controlplane.base.errors import StatusError
from controlplane.client import OperatorClient
from controlplane.qd.cli_common.common import EXIT_USAGE, CliSettings, fail, find_folder
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore.local import restore_local
from controlplane.recovery.bolt_file import is_bolt_file

if TYPE_CHECKING:
    from controlplane.recovery.restore import RestoreChoices

__all__ = ["local_cluster_for", "restore_all"]


async def restore_all(
    settings: CliSettings,
    path: Path,
    source: Source,
    choices: RestoreChoices,
    *,
    command: str,
    dry_run: bool,
    yes: bool,
    no_undo: bool,
    old_access: OldAccess | None,
) -> None:
    """Restore into the running cluster, or else into the stopped local one. ``command`` is the user's command line."""
    endpoints = [] if _nothing_runs(settings) else await _serving(settings)
    if endpoints:
        from controlplane.qd.procedures.whole_restore.running import restore_running  # a slow import

        await restore_running(
            settings, path, source, endpoints, choices, command=command, dry_run=dry_run, yes=yes, no_undo=no_undo,
            old_access=old_access,
        )  # fmt: skip
        return
    folder = settings.folder or find_folder()
    if folder is None or not LocalCluster.exists(folder) or settings.endpoints:
        fail(_by_hand(source.words(), settings), EXIT_USAGE)
    await restore_local(
        LocalCluster.open(folder), path, said=source.words(), yes=yes, dry_run=dry_run, choices=choices,
        old_access=old_access,
    )  # fmt: skip


def local_cluster_for(settings: CliSettings, path: Path) -> LocalCluster | None:
    """Return the local cluster if the path has the data that an earlier restore replaced, or is a snapshot for its
    stopped etcd."""
    if (local := settings.local_at(settings.endpoints)) is None:
        return None
    is_for_etcd = local.spec.store and os.path.isfile(path) and is_bolt_file(path) and _nothing_runs(settings)
    return local if is_for_etcd or (path.name.startswith("before-restore-") and os.path.isdir(path)) else None


def _nothing_runs(settings: CliSettings) -> bool:
    """Whether the settings refer to the local cluster and none of its replicas is running. Then there is no replica to
    ask."""
    folder = None if settings.endpoints else settings.folder or find_folder()
    if folder is None or not LocalCluster.exists(folder):
        return False
    cluster = LocalCluster.open(folder)
    return not any(cluster.processes.pid(replica.name) for replica in cluster.spec.replicas)


async def _serving(settings: CliSettings) -> list[str]:
    """Return the endpoints of the cluster's replicas, with those that answer first. Return an empty list if none
    answers."""
    credentials = settings.credentials()

    async def answers(endpoint: str) -> bool:
        async with OperatorClient(endpoint, credentials=credentials) as client:
            try:
                await client.status()
            except StatusError:
                return False
            return True

    endpoints = settings.resolve_endpoints()
    up = await asyncio.gather(*(answers(endpoint) for endpoint in endpoints))
    if not any(up):
        return []
    return sorted(endpoints, key=lambda endpoint: not up[endpoints.index(endpoint)])


def _by_hand(said: str, settings: CliSettings) -> str:
    return (
        f"no control-plane replica answers ({', '.join(settings.resolve_endpoints())}), and there is no local cluster "
        "to start. To create a new cluster from the snapshot, run this on each member's machine:\n  qd snapshot "
        f"restore {said} --name NAME --data-dir DIR \\\n    --initial-cluster NAME=PEER@CLIENT@METRICS,... "
        "--cluster-token NEW-TOKEN\nthen start every member with the same --initial-cluster and --cluster-token"
    )
