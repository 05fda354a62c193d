"""Finds the backups that a command reads or writes: their default location, their cluster, and their keys."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.qd.cli_common.common import CliSettings, err, find_folder
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.settings import backups_of, default_folder
from controlplane.recovery.encryption import parse_recipient, read_identities, read_recipients
from controlplane.recovery.lineage import backup_periods
from controlplane.recovery.object_store import is_url, open_objects
from controlplane.recovery.point_in_time import choose_cluster
from controlplane.recovery.repository import BackupKeys, Repository


def local_place(settings: CliSettings) -> str:
    """Return the location of the backups of the local cluster, or of this machine.

    Raises:
        ConfigError: there is no local cluster here.
    """
    folder = settings.folder or find_folder()
    if folder is None or not LocalCluster.exists(folder):
        if os.access((machine := folder or default_folder()) / "machine.json", os.R_OK):
            return str(backups_of(machine))
        raise ConfigError("there is no local cluster here: give a folder or URL of backups")
    return LocalCluster.open(folder).archive_location or str(folder / "snapshots")


def is_repository(location: str) -> bool:
    """Whether a location can contain many snapshots, and is not a single file."""
    if is_url(location):
        return not location.partition("?")[0].endswith((".qdsnap", ".age"))
    return location.endswith("/") or Path(location).is_dir()


def open_repository(
    location: str, cluster: str | None, keys: BackupKeys | None = None, *, may_guess: bool = True
) -> Repository:
    """Return the backups of one cluster. With ``may_guess``, that is the newest of several.

    Raises:
        ConfigError: the id is not a number or is ambiguous, or the location cannot contain backups.
        NotCoveredError: there are no backups.
        StorageError: the store cannot be reached.
    """
    if not is_url(location) and Path(location).is_file():
        raise ConfigError(f"{location} is a file, but must be a folder of backups")
    objects = open_objects(location)
    chosen, note = choose_cluster(objects, cluster)
    if note and not may_guess:
        choices = "".join(f"\n  --cluster {one}" for one in backup_periods(objects))
        raise ConfigError(f"{objects.url} has backups of several clusters. Choose one:{choices}")
    if note:
        err.print(note)
    return Repository(objects, chosen, keys)


def keys_of(key_file: Path | None, recipients: Sequence[str] = (), recipients_file: Path | None = None) -> BackupKeys:
    """Return the keys that the options specify. Raises ConfigError."""
    public = [parse_recipient(text) for text in recipients]
    if recipients_file is not None:
        public += read_recipients(recipients_file)
    return BackupKeys(tuple(public), tuple(read_identities(key_file)) if key_file is not None else ())


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Create a folder for temporary files that only the current user can read."""
    with tempfile.TemporaryDirectory(prefix="qd-snapshot-") as folder:
        yield Path(folder)
