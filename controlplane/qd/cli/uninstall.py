"""``qd uninstall`` takes this machine out of its cluster, and removes everything that Quarterdeck has put on it."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Final

import click

from controlplane.base.agent_state.duplicates import DuplicateMachineError
from controlplane.base.agent_state.volume_notes import VolumeNote
from controlplane.base.errors import ConfigError
from controlplane.base.files.own_files import describe_kept
from controlplane.client import GrpcClient
from controlplane.qd.cli_common.common import coroutine, err, settings_of
from controlplane.qd.cli_common.options import confirm, destructive_options, may_proceed
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.own_certificates import may_be_copy, refuse_duplicate
from controlplane.qd.machine.removal import leave_cluster
from controlplane.qd.machine.removed import is_removed
from controlplane.qd.machine.settings import MachineSettings, default_folder, pki_of
from controlplane.qd.machine.uninstall import delete_data, stop_machine
from controlplane.qd.machine.volumes import volumes_on_disk
from controlplane.transport.tls import Reloader

__all__ = ["uninstall"]

_EVERYTHING: Final = "the only control-plane replica, and with it ALL OBJECTS OF THE CLUSTER"


@click.command()
@click.option("--data-dir", type=click.Path(path_type=Path, file_okay=False), help="As for `qd server`.")
@click.option("--force", is_flag=True, help="Do not tell the cluster, for example because it no longer exists.")
@click.option("--delete-volumes", is_flag=True, help="Also delete the persistent volumes of this machine.")
@destructive_options
@click.pass_context
@coroutine
async def uninstall(
    context: click.Context, data_dir: Path | None, yes: bool, force: bool, delete_volumes: bool, dry_run: bool
) -> None:
    """Remove Quarterdeck from this machine: its processes, pods, mounts, network settings, service and data.

    A control-plane replica leaves its cluster first. The Python package, your own files, backup locations and saved
    snapshots stay. A machine with persistent volumes is refused: move them with `qd drain NODE --move-volumes`, or add
    --delete-volumes.
    """
    folder = (data_dir or settings_of(context).folder or default_folder()).absolute()
    machine = MachineSettings.load(folder)
    if machine is None:
        raise ConfigError(f"{folder} contains no machine, so nothing was removed; for another folder, use --data-dir")
    if folder.stat().st_uid != os.geteuid() and os.geteuid() != 0:
        raise ConfigError(f"{folder} belongs to another user: run this as root")
    is_member = machine.replica and bool(machine.endpoints) and not is_removed(folder)
    is_copy = not dry_run and await _is_copy(folder, machine)  # the check marks a copy on its disk
    volumes = await _volumes(folder, machine)
    err.print(_losses(folder, machine, volumes))
    has_original = may_be_copy(folder, machine) if dry_run else is_copy
    if not (delete_volumes or has_original) and any(one.may_be_in_use for one in volumes):
        raise ConfigError(
            f"nothing was removed, because {machine.name} has persistent volumes. To keep their data, first run "
            f"`qd drain {machine.name} --ignore-daemonsets --move-volumes` on a machine with a control-plane replica. "
            "To delete their data, add --delete-volumes"
        )
    action = f"remove machine {machine.name} and delete its data"
    if not may_proceed(action, dry_run=dry_run, yes=yes, in_scripts=True):
        return
    if is_copy:
        stop_machine(folder, machine, err.print)
    elif is_member and not force:
        question = f"The other replicas have left. Delete {_EVERYTHING}?"
        await leave_cluster(folder, machine, err.print, partial(confirm, question, yes=yes, in_scripts=True))
    else:
        stop_machine(folder, machine, err.print)
        if machine.endpoints:
            condition = (
                f"{machine.name} is gone, and this disk was no copy of it"
                if may_be_copy(folder, machine)
                else "the cluster still exists"
            )
            commands = [f"qd member remove {machine.name}"] * is_member + [
                f"qd delete node {machine.name}"
            ] * machine.node
            for command in commands:
                err.print(f"if {condition}, run on a machine with a control-plane replica: {command}")
    delete_data(folder)
    if kept := describe_kept(folder):
        err.print(kept)
    err.print(f"machine {machine.name} is removed; to remove the program too: pip uninstall quarterdeck")


async def _is_copy(folder: Path, machine: MachineSettings) -> bool:
    try:
        await refuse_duplicate(folder, machine)
    except DuplicateMachineError:
        err.print(f"another machine runs as {machine.name}, so the cluster is not changed")
        return True
    return False


async def _volumes(folder: Path, machine: MachineSettings) -> list[VolumeNote]:
    try:
        tls = Reloader(pki_of(folder).admin)
    except ConfigError:  # the machine has no replica, or was removed
        return await volumes_on_disk(folder / "node", None)
    async with GrpcClient(machine.replicas, credentials=tls) as api:
        return await volumes_on_disk(folder / "node", api)


def _losses(folder: Path, machine: MachineSettings, volumes: list[VolumeNote]) -> str:
    ends = "the network of the kubelet's pods" if machine.kubelet else "all pods here"
    lines = [
        f"This ends {ends}, and deletes from {folder}:",
        "  the logs, images and files of pods, and the data from before restores",
        f"  {len(volumes)} persistent volumes",
        *(f"    {one}" for one in volumes),
        "  the keys and the automatic snapshots of this machine",
    ]
    if etcd_of(folder) is not None:
        lines.append("  one control-plane replica; the cluster's objects, including its Secrets, stay in etcd")
    elif machine.replica and not machine.endpoints:
        lines.append(f"  {_EVERYTHING}")
    elif machine.replica:
        lines.append("  one control-plane replica; the others keep the cluster's objects")
    return "\n".join(lines)
