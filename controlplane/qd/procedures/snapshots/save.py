"""Saves a snapshot of the running cluster, plain or encrypted."""

from __future__ import annotations

from pathlib import Path

from controlplane.client import EtcdClient
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.procedures.save_snapshot import save_snapshot
from controlplane.qd.procedures.snapshots.place import scratch_folder
from controlplane.recovery import encryption
from controlplane.recovery.backups import FOUNDING_KEY, name_in
from controlplane.recovery.names import ClusterName
from controlplane.recovery.object_store import open_objects
from controlplane.recovery.repository import BackupKeys, Repository
from controlplane.recovery.snapshot_file import describe_file

__all__ = ["save_among_others", "save_as_file"]


async def save_as_file(settings: CliSettings, path: Path, keys: BackupKeys) -> tuple[int, int, str]:
    """Save a single file. Return its revision, size and location."""
    if not keys.recipients:
        return *(await save_snapshot(settings, path)), str(path)
    objects = open_objects(str(path.parent))
    with scratch_folder() as scratch:
        plain = scratch / "plain.qdsnap"
        revision, _ = await save_snapshot(settings, plain)
        with objects.writing(path.name) as target, plain.open("rb") as source:
            encryption.encrypt(source, target, keys.recipients)
    return revision, path.stat().st_size, str(path)


async def save_among_others(settings: CliSettings, location: str, keys: BackupKeys) -> tuple[int, int, str]:
    """Add a snapshot to a repository of backups. Return its revision, size and location."""
    with scratch_folder() as scratch:
        plain = scratch / "plain.qdsnap"
        await save_snapshot(settings, plain)
        info, state_hash = describe_file(plain)
        cluster = await _name_of(settings, info.header.cluster_id)
        repository = Repository(open_objects(location, scratch=scratch), cluster, keys)
        name, manifest = repository.publish(plain, info, state_hash, saved_by="qd")
    return manifest.revision, manifest.file_bytes, repository.locate(name)


async def _name_of(settings: CliSettings, cluster_id: int) -> ClusterName:
    """Return the name of the folder that the replicas use for their own backups. Raises ApiError if no replica
    answers.
    """
    async with EtcdClient(settings.resolve_endpoints(), credentials=settings.credentials()) as client:
        found = await client.get(FOUNDING_KEY)
    return (name_in(found.value, cluster_id) if found is not None else None) or ClusterName(cluster_id)
