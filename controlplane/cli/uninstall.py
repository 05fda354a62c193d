"""``qd uninstall`` takes this machine out of its cluster, and removes everything that Quarterdeck has put on it."""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from controlplane.base.duplicates import DuplicateMachineError
from controlplane.base.errors import ConfigError, QuarterdeckError, StatusError
from controlplane.cli.certs_revoke import revoke_removed
from controlplane.cli.common import coroutine, err, fail, settings_of
from controlplane.cli.options import confirm, destructive_options, may_proceed
from controlplane.client import GrpcClient, NotFoundError
from controlplane.client.members_client import MembersClient
from controlplane.machine.etcd_access import etcd_of
from controlplane.machine.own_certificates import refuse_duplicate
from controlplane.machine.removed import is_removed, mark_removed
from controlplane.machine.settings import MachineSettings, default_folder, pki_of
from controlplane.machine.uninstall import delete_data, member_of, own_files, stop_machine
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["uninstall"]

_EVERYTHING: Final = "the only replica, and with it ALL OBJECTS OF THE CLUSTER"


@click.command()
@click.option("--data-dir", type=click.Path(path_type=Path, file_okay=False), help="As for `qd server`.")
@click.option("--force", is_flag=True, help="Do not tell the cluster, for example because it no longer exists.")
@destructive_options
@click.pass_context
@coroutine
async def uninstall(context: click.Context, data_dir: Path | None, yes: bool, force: bool, dry_run: bool) -> None:
    """Remove Quarterdeck from this machine: its processes, pods, mounts, network settings, service and data.

    A replica leaves its cluster first. The Python package and files of other programs stay.
    """
    folder = (data_dir or settings_of(context).folder or default_folder()).absolute()
    machine = MachineSettings.load(folder)
    if machine is None:
        raise ConfigError(f"{folder} contains no machine, so nothing was removed; for another folder, use --data-dir")
    if folder.stat().st_uid != os.geteuid() and os.geteuid() != 0:
        raise ConfigError(f"{folder} belongs to another user: run this as root")
    is_member = machine.replica and bool(machine.endpoints) and not is_removed(folder)
    is_copy = not dry_run and await _is_copy(folder, machine)  # the check marks a copy on its disk
    if dry_run or not yes:
        err.print(_losses(folder, machine))
    action = f"remove machine {machine.name} and delete its data"
    if not may_proceed(action, dry_run=dry_run, yes=yes, in_scripts=True):
        return
    if is_copy:
        stop_machine(folder, machine, err.print)
    elif is_member and not force:
        await _leave_and_stop(folder, machine, asks=not yes)
    else:
        stop_machine(folder, machine, err.print)
        if machine.endpoints:
            commands = [f"qd member remove {machine.name}"] * is_member + [
                f"qd delete node {machine.name}"
            ] * machine.node
            for command in commands:
                err.print(f"if the cluster still exists, run on a machine with a replica: {command}")
    for path in delete_data(folder):
        err.print(f"kept, because it may belong to others: {path}")
    err.print(f"machine {machine.name} is removed; to remove the program too: pip uninstall quarterdeck")


async def _is_copy(folder: Path, machine: MachineSettings) -> bool:
    try:
        await refuse_duplicate(folder, machine)
    except DuplicateMachineError:
        err.print(f"another machine runs as {machine.name}, so the cluster is not changed")
        return True
    return False


def _losses(folder: Path, machine: MachineSettings) -> str:
    volumes = len(list(folder.glob("node/volumes/*")))
    folders = [f"{path.relative_to(folder)}/" for path in own_files(folder) if path.is_dir()]
    ends = "the network of the kubelet's pods" if machine.kubelet else "all pods here"
    lines = [
        f"This ends {ends}, and deletes from {folder}:",
        f"  everything in {', '.join(folders)}",
        f"  {volumes} persistent volumes",
        "  the keys and the snapshots of this machine",
    ]
    if etcd_of(folder) is not None:
        lines.append("  one replica; the cluster's objects, including its Secrets, stay in etcd")
    elif machine.replica and not machine.endpoints:
        lines.append(f"  {_EVERYTHING}")
    elif machine.replica:
        lines.append("  one replica; the others keep the cluster's objects")
    return "\n".join(lines)


async def _leave_and_stop(folder: Path, machine: MachineSettings, *, asks: bool) -> None:
    """Remove the member while it still votes, because the others may have no majority without it. Delete the node after
    its agent has stopped, because the agent would register it again."""
    own = pki_of(folder).admin
    if not own.key.is_file():
        raise ConfigError(f"this machine cannot leave its cluster without {own.key}: add --force")
    with tempfile.TemporaryDirectory(dir=own.key.parent) as scratch:
        # The running machine deletes its key files as soon as it learns of its removal.
        admin = Reloader(TlsFiles(own.ca, own.cert, Path(shutil.copy(own.key, Path(scratch) / "admin"))))
        try:
            has_left = await _leave(folder, machine, admin, asks=asks)
        except QuarterdeckError as error:
            fail(
                f"this machine cannot leave its cluster: {getattr(error, 'message', error)}. Its data is unchanged. "
                "Start a majority of the replicas, or add --force if the cluster is no longer needed"
            )
        stop_machine(folder, machine, err.print)
        if has_left:
            await revoke_removed(machine.endpoints, admin, [machine.name])
        if has_left and machine.node:  # otherwise the name may belong to a replacement already
            await _delete_node(machine, admin)


async def _leave(folder: Path, machine: MachineSettings, admin: Reloader, *, asks: bool) -> bool:
    """Remove the machine's member from its cluster. Return False if it has none, or if that is the last one."""
    async with MembersClient([*machine.endpoints, machine.client], credentials=admin) as members:
        found = await members.members()
        ours = member_of(folder, machine, found)
        if ours is None:
            err.print(f"no member of the cluster has its data in {folder}, so none is removed; see `qd member list`")
            return False
        if len(found) == 1:
            if asks:
                confirm(f"The other replicas have left. Delete {_EVERYTHING}?", in_scripts=True)
            return False
        await members.remove(ours.ID)
    err.print(f"member {machine.name} has left the cluster")
    with suppress(ConfigError):  # a full disk must not prevent the removal; only a repeated command reads the mark
        mark_removed(folder)
    return True


async def _delete_node(machine: MachineSettings, admin: Reloader) -> None:
    async with GrpcClient(list(machine.endpoints), credentials=admin) as api:
        try:
            with suppress(NotFoundError):
                await api.delete(Node, machine.name)
        except StatusError as error:
            err.print(f"the node is left ({error.message}); run on another machine: qd delete node {machine.name}")
