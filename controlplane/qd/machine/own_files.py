"""The names that a machine creates in its folder, for ``base.files.own_files``.

A new file below a machine's folder needs an entry here. Otherwise ``qd uninstall`` leaves it behind.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.base.agent_state.own_files import AGENT_FILES
from controlplane.base.files.own_files import OwnNames, a_file, files, find_own, refuse_taken_names
from controlplane.base.files.presence import exists
from controlplane.qd.local_cluster.own_files import (
    ARCHIVE_FILES,
    ARCHIVED_CLUSTER,
    ARCHIVED_SNAPSHOT,
    PKI_FILES,
    REPLICA_FILES,
    is_automatic,
)

_KEYS: Final[OwnNames] = {r"cluster-keys\.json(\.age|\.[0-9a-f]{8})?": a_file}
_SAVED: Final[OwnNames] = {ARCHIVED_CLUSTER: {"snapshots": {ARCHIVED_SNAPSHOT: lambda path: not is_automatic(path)}}}
_STATE: Final[OwnNames] = {"replica": REPLICA_FILES, "pki": PKI_FILES}
#: The settings come last, so that an interrupted removal can be repeated.
_MACHINE_FILES: Final[OwnNames] = {
    "node": AGENT_FILES,
    "outbox": {**ARCHIVE_FILES, **_KEYS},
    "before-(restore|new-cluster)-[0-9]+": _STATE,
    **_STATE,
    "run": {r"(agent|command|replica)\.json": a_file},
    "log": {r"(agent|replica)\.log(\.[0-9]+)?": a_file},
    "settings-trial": {"before|after": files("machine.json", "cluster-settings.json"), "refusal": a_file},
    r"before-upgrade-of-.+\.qdsnap": a_file,
    r"(cluster-settings|moved|old-access|restore|upgrade)\.json": a_file,
    **files("hardware-ids", "join-secret", "kubeconfig", "movable-addresses", "removed", "restored-from"),
    **files("lock", "machine.json"),
}


def machine_files(folder: Path) -> OwnNames:
    """Return the names of a machine's data. The cluster's keys stay with the snapshots that a user has saved, because
    their restore needs the keys. Raises OSError."""
    has_saved = any(find_own(folder / "backups", _SAVED))
    return {"backups": {**ARCHIVE_FILES, **({} if has_saved else _KEYS)}, **_MACHINE_FILES}


def refuse_users_files(folder: Path) -> None:
    """Raise ConfigError if no machine has used a folder yet, and a machine would take one of its files. The data of
    an agent or a replica may have outlived its machine on a disk of its own, and ``refounding`` judges it."""
    if not exists(folder / "lock") and not exists(folder / "machine.json"):
        refuse_taken_names(folder, {**_MACHINE_FILES, "node": {}, "replica": {}}, "--data-dir")
