"""``qd snapshot`` saves the state of a running cluster, manages backups, and restores a state.

Each sub-command has its own module, which is imported when it is used. This module only lists them.
``procedures.snapshots``, ``procedures.whole_restore`` and ``procedures.partial_restore`` do the work.
"""

from __future__ import annotations

import click

from controlplane.qd.cli.lazy import LazyGroup

__all__ = ["snapshot"]

_HERE = "controlplane.qd.cli.snapshot"
_VERBS = {
    "save": (f"{_HERE}.save", "save", "Save a snapshot of the running cluster, and verify it"),
    "cut": (f"{_HERE}.cut", "cut", "Make replicas write a Raft snapshot now, and delete their old log"),
    "list": (f"{_HERE}.list", "list_", "List the backups, and the times that can be restored"),
    "inspect": (f"{_HERE}.inspect", "inspect", "Show what is in a snapshot"),
    "verify": (f"{_HERE}.verify", "verify", "Verify a snapshot, or all backups"),
    "restore": (f"{_HERE}.restore", "restore", "Restore the whole state, a namespace or an object"),
    "export": (f"{_HERE}.export", "export", "Write the objects of a snapshot as manifests"),
    "import": (f"{_HERE}.import_", "import_", "Apply the manifests of an export"),
    "prune": (f"{_HERE}.prune", "prune_", "Remove old backups"),
    "keygen": (f"{_HERE}.keygen", "keygen", "Make a key for encrypted backups"),
}


@click.group(cls=LazyGroup, table=_VERBS)
def snapshot() -> None:
    """Save, list, verify, restore, export and import snapshots of the whole state and the archived log."""
