"""A machine that the cluster has removed deletes its keys, and does not start until it has joined again."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.volume_notes import volumes_in
from controlplane.base.errors import ConfigError
from controlplane.base.files.own_files import find_own
from controlplane.base.files.presence import exists
from controlplane.base.host.system import sync_directory
from controlplane.base.security.pki import write_private
from controlplane.local.processes import ProcessError
from controlplane.qd.local_cluster.own_files import PKI_FILES
from controlplane.qd.machine.backups import KEYS_FILE
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.settings import MachineSettings, backups_of, pki_of
from controlplane.replica.moving.saved import STORE_FILE

__all__ = ["MachineRemovedError", "delete_keys", "forget_removal", "is_removed", "mark_removed", "return_advice"]

_MARK: Final = "removed"


def return_advice(*, replica: bool) -> str:
    """Say how a machine returns that its cluster no longer accepts."""
    return (
        f"run `qd token create --{'replica' if replica else 'node'}` on a control-plane machine of the cluster, and "
        "then `qd join ADDRESS --token TOKEN` here, which keeps this machine's volumes"
    )


class MachineRemovedError(ProcessError):
    """The cluster has removed this machine, so restarting it does not help."""

    @classmethod
    def of(cls, folder: Path, reason: str = "was removed from the cluster") -> MachineRemovedError:
        """Return the error for the machine in that folder."""
        saved = MachineSettings.load(folder)
        volumes = "".join(f"\nit keeps {note}" for note in volumes_in(folder / "node"))
        return cls(
            f"this machine {reason}, so it has stopped its pods. To admit it again, "
            f"{return_advice(replica=saved is None or saved.replica)}{volumes}"
        )


def is_removed(folder: Path) -> bool:
    """Whether the machine has learned of its removal."""
    return exists(folder / _MARK)


def delete_keys(folder: Path) -> None:
    """Delete every private key of the machine, and record the removal. The replica's data and its snapshots stay."""
    try:
        mark_removed(folder)
    finally:  # also on a full disk
        keys = [path for path in find_own(pki_of(folder).folder, PKI_FILES) if path.suffix == ".key"]
        for path in (*keys, folder / "kubeconfig", backups_of(folder) / KEYS_FILE):
            path.unlink(missing_ok=True)
        with suppress(ConfigError):  # the file is damaged
            if etcd_of(folder) is not None:
                (folder / "replica" / STORE_FILE).unlink()  # it has the credentials for etcd


def forget_removal(folder: Path) -> None:
    (folder / _MARK).unlink(missing_ok=True)
    sync_directory(folder)


def mark_removed(folder: Path) -> None:
    """Record that the machine is no longer a member. Raises ConfigError if the folder cannot be written."""
    write_private(folder / _MARK, b"the cluster has removed this machine\n")
