"""A machine that the cluster has removed deletes its keys, and does not start again."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from controlplane.base.pki import write_private
from controlplane.local.processes import ProcessError
from controlplane.machine.backups import KEYS_FILE
from controlplane.machine.etcd_access import etcd_of
from controlplane.machine.settings import backups_of, pki_of
from controlplane.server.moving.saved import STORE_FILE

__all__ = ["MachineRemovedError", "delete_keys", "is_removed", "mark_removed"]

_MARK: Final = "removed"


class MachineRemovedError(ProcessError):
    """The cluster has removed this machine, so restarting it does not help."""

    @classmethod
    def of(cls, folder: Path) -> MachineRemovedError:
        """Return the error for the machine in that folder."""
        return cls(
            "this machine was removed from the cluster, so it has stopped and deleted its keys. `qd uninstall` removes "
            f"everything else; to join again, first remove {folder}"
        )


def is_removed(folder: Path) -> bool:
    """Whether the machine has learned of its removal."""
    return (folder / _MARK).exists()


def delete_keys(folder: Path) -> None:
    """Delete every private key of the machine, and record the removal. The replica's data and its snapshots stay."""
    for path in (*pki_of(folder).folder.rglob("*.key"), folder / "kubeconfig", backups_of(folder) / KEYS_FILE):
        path.unlink(missing_ok=True)
    if etcd_of(folder) is not None:
        (folder / "replica" / STORE_FILE).unlink()  # it has the credentials for etcd
    mark_removed(folder)


def mark_removed(folder: Path) -> None:
    """Record that the machine is no longer a member. Raises ConfigError if the folder cannot be written."""
    write_private(folder / _MARK, b"the cluster has removed this machine\n")
