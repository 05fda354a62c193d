"""Removes a machine's processes, pods, network settings, service and data from this host."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.base.files.presence import is_dir
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.qd.machine import trial
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.hardware import HARDWARE_FILE
from controlplane.qd.machine.movable.standing import remove_addresses
from controlplane.qd.machine.routes import remove_network
from controlplane.qd.machine.running import REPLICA, MachineProcesses, processes_of, stop_command
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.unit import remove_unit
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import WAL_DIR, identity_on_disk

__all__ = ["delete_data", "member_of", "own_files", "stop_machine"]

#: Everything that Quarterdeck creates in a machine's folder. The settings come last, so that an interrupted removal
#: can be repeated.
_OURS: Final = (
    "node", "replica", "outbox", "pki", f"backups/{'[0-9a-f]' * 16}*", "backups/cluster-keys.json*",
    "backups/.fetching", "run/agent.json", "run/command.json", "run/replica.json", "log/agent.log*", "log/replica.log*",
    "kubeconfig", "moved.json", "upgrade.json", "before-upgrade-of-*.qdsnap", "removed", "lock",
    "before-restore-*", "before-new-cluster-*", "old-access.json",
    "movable-addresses", ".tmp-*-????????", "backups/.tmp-*-????????", "run/.tmp-*-????????",
    HARDWARE_FILE, "restored-from", "restore.json", trial.FOLDER, "cluster-settings.json", "machine.json",
)  # fmt: skip


def member_of(folder: Path, machine: MachineSettings, members: Sequence[Member]) -> Member | None:
    """Return the member whose data is in the folder. The address does not identify a stopped replica: the machine may
    have moved, and a replacement may have its address.

    Raises:
        ConfigError, CorruptStateError: the replica's log cannot be read.
    """
    here = [one for one in members if JoinedReplica.of(one).peer == machine.peer]
    if processes_of(folder).pid(REPLICA) is not None:  # it listens at that address, and has locked its log
        return next(iter(here), None)
    if etcd_of(folder) is not None:
        return next((one for one in here if one.name == machine.name), None)
    if is_dir(folder / REPLICA / WAL_DIR):
        with closing(RealDisk(folder / REPLICA)) as disk:
            if (owner := identity_on_disk(disk)) is not None:
                return next((one for one in members if owner.member_id == one.ID), None)
    return next((one for one in here if not one.clientURLs), None)  # it has joined, and never started


def stop_machine(folder: Path, machine: MachineSettings, say: Callable[[str], None]) -> None:
    """Remove the service, end all processes and pods, and undo all changes of the network. No data is deleted, except
    the files of pods. Safe to repeat.

    Raises:
        ConfigError, ProcessError: something is left. The message says what.
    """
    stop_command(folder, machine)  # first, because a stop of the service would leave the pods running
    remove_unit(folder, say)
    with MachineProcesses(folder, say=say) as running:  # the lock keeps a new command from starting meanwhile
        running.stop_all(machine)
        remove_addresses(folder)
        remove_network(folder, machine)


def own_files(folder: Path) -> list[Path]:
    """Return the entries that :func:`delete_data` deletes. A linked or mounted subfolder is not searched, because other
    machines and clusters may keep their backups on the same disk."""
    found = (path for pattern in _OURS for path in sorted(folder.glob(pattern)))
    return [one for one in found if one.parent == folder or not (one.parent.is_symlink() or one.parent.is_mount())]


def delete_data(folder: Path) -> list[Path]:
    """Delete the machine's files, and the folder if it is empty then. Return the remaining entries. Links are not
    followed, and mounted file systems keep their files. Those below ``node`` are unmounted.

    Raises:
        ConfigError: a file cannot be deleted.
    """
    try:
        for path in own_files(folder):
            if path.is_symlink() or not path.is_dir():
                path.unlink()
                continue
            if path.name == "node":
                unmount_below(path)
            remove_tree(path)
    except OSError as error:
        raise ConfigError(f"cannot delete {error.filename}: {error.strerror}; then run this command again") from error
    for path in (folder / "backups", folder / "run", folder / "log", folder):
        with suppress(OSError):  # the folder is missing, has other files, or is a mount point
            path.rmdir()
    return sorted(folder.glob("*"))
