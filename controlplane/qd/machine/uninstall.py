"""Removes a machine's processes, pods, network settings, service and data from this host."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.base.files.directories import unmount_below
from controlplane.base.files.own_files import remove_own
from controlplane.base.files.presence import is_dir
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.movable.standing import remove_addresses
from controlplane.qd.machine.own_files import machine_files
from controlplane.qd.machine.routes import remove_network
from controlplane.qd.machine.running import REPLICA, MachineProcesses, processes_of, stop_command
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.unit import remove_unit
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import WAL_DIR, identity_on_disk

__all__ = ["delete_data", "member_of", "stop_machine"]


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


def delete_data(folder: Path) -> None:
    """Delete the machine's own files, and the folder if it is empty then. File systems below ``node`` are unmounted,
    and keep their files.

    Raises:
        ConfigError: a file cannot be deleted.
    """
    try:
        if not (folder / "node").is_symlink():
            unmount_below(folder / "node")
        remove_own(folder, machine_files(folder))
    except OSError as error:
        raise ConfigError(f"cannot delete {error.filename}: {error.strerror}; then run this command again") from error
