"""Chooses the installation for ``qd server --restore``. Empty machines have no present one, so it is the newest one
that the backups know. All functions block."""

from __future__ import annotations

import shlex
import tempfile
from pathlib import Path

from controlplane.base.errors import QuarterdeckError
from controlplane.kube.backups import BackupSettings
from controlplane.qd.cli_common.common import err
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.carry_over import for_new_cluster
from controlplane.recovery.installation import Installation
from controlplane.recovery.installation_objects import InstallationObjects
from controlplane.recovery.point_in_time import materialize
from controlplane.recovery.readability import allowing_unreadable, read_encryption
from controlplane.recovery.restore import RestoreChoices
from controlplane.store.key_classes import ADDRESSES, API_ADDRESS
from controlplane.store.snapshot import load

__all__ = ["newest_installation", "settle_installation"]


def newest_installation(source: Source) -> Installation | None:
    """Return None if the source names its newest state anyway, or if that state cannot be read.

    The cluster that wrote last counts, unless the backups are of unrelated or concurrent clusters. The chosen cluster
    counts then.
    """
    if not (source.to_time or source.to_revision or source.cluster) or Path(source.url).is_file():
        return None
    why = ""
    for cluster in dict.fromkeys((None, source.cluster)):
        try:
            with tempfile.TemporaryDirectory(prefix="qd-snapshot-") as scratch:
                found = materialize(
                    source.url, key_file=source.key_file, scratch=Path(scratch), cluster=cluster, is_strict=True
                )
                newest = Installation.read(found.path)
        except QuarterdeckError as error:
            why = str(error)
            continue
        if why:
            err.print(
                f"! the settings are the newest of cluster {cluster}; a later cluster may have changed them: {why}"
            )
        return newest
    err.print(f"! the newest settings cannot be read, so those of the restored state return; check them: {why}")
    return None


def settle_installation(
    snapshot: Path, newest: Installation | None, named: BackupSettings | None, choices: RestoreChoices
) -> tuple[Installation, list[str]]:
    """Return the installation of the new cluster, and the lines that describe it. ``named`` is the backup location in
    the command. Raises ConfigError if the encryption keys do not open the snapshot."""
    state = load(read_snapshot_file(snapshot)[1])
    choices.check_readable(state.keyspace)
    saved = Installation.of(state)
    kept, differences = saved.without(API_ADDRESS, ADDRESSES), list[str]()
    if newest is not None:
        kept, differences = choices.decide(newest.without(API_ADDRESS, ADDRESSES), kept, has_machines=False)
    elif choices.allow_unreadable:
        kept = allowing_unreadable(kept)
    if (newest or saved).only(API_ADDRESS, ADDRESSES):
        differences.append(
            "drops the addresses of `qd address api` and `qd address add`, because the old cluster may still use them"
        )
    encryption = read_encryption(choices.encryption_config)
    settings = InstallationObjects(kept.keys, encryption).shown_backup_settings()
    if named is None and settings is not None and settings.enabled:
        differences.append(
            f"turns backups off until you run `qd backup enable {shlex.quote(settings.place)}`, because it did not "
            "read that location"
        )
    if named is not None and settings is not None:
        if not settings.enabled:
            differences.append("leaves backups disabled, as they last were; `qd backup enable` turns them on")
        elif settings.place_id != named.place_id:
            differences.append(f"sends backups to {named.place}, although they last went to {settings.place}")
    return for_new_cluster(kept, encryption, named), differences
