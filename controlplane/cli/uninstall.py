"""``qd uninstall`` takes this machine out of its cluster, and removes everything that Quarterdeck has put on it."""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import click

from controlplane.base.errors import ConfigError, StatusError
from controlplane.cli.common import coroutine, err, fail, settings_of
from controlplane.client import GrpcClient, NotFoundError
from controlplane.client.members_client import MembersClient
from controlplane.machine.removed import is_removed
from controlplane.machine.settings import MachineSettings, backups_of, default_folder, pki_of
from controlplane.machine.uninstall import delete_data, stop_machine
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["uninstall"]


@click.command()
@click.option("--data-dir", type=click.Path(path_type=Path, file_okay=False), help="As for `qd server`.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--force", is_flag=True, help="Do not tell the cluster, for example because it no longer exists.")
@click.pass_context
@coroutine
async def uninstall(context: click.Context, data_dir: Path | None, yes: bool, force: bool) -> None:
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
    if not yes:
        err.print(_losses(folder, machine))
        click.confirm(f"Remove machine {machine.name} and delete its data?", abort=True, err=True)
    if is_member and not force:
        await _leave_and_stop(folder, machine)
    else:
        stop_machine(folder, machine, err.print)
        if machine.endpoints:
            commands = [f"qd member remove {machine.name}"] * is_member + [
                f"qd delete node {machine.name}"
            ] * machine.node
            for command in commands:
                err.print(f"if the cluster still exists, run on a machine with a replica: {command}")
    for path in delete_data(folder):
        err.print(f"kept, because Quarterdeck did not create it: {path}")
    err.print(f"machine {machine.name} is removed; to remove the program too: pip uninstall quarterdeck")


def _losses(folder: Path, machine: MachineSettings) -> str:
    volumes = len(list(folder.glob("node/volumes/*")))
    lines = [f"This ends all pods here, and deletes from {folder}:", f"  {volumes} persistent volumes"]
    lines.append(f"  the keys of this machine, and the snapshots in {backups_of(folder)}")
    if machine.replica and not machine.endpoints:
        lines.append("  the only replica, and with it ALL OBJECTS OF THE CLUSTER")
    elif machine.replica:
        lines.append("  one replica; the others keep the cluster's objects")
    return "\n".join(lines)


async def _leave_and_stop(folder: Path, machine: MachineSettings) -> None:
    """Remove the member while it still votes, because the others may have no majority without it. Delete the node after
    its agent has stopped, because the agent would register it again."""
    with tempfile.TemporaryDirectory(dir=folder / "pki") as scratch:
        own = pki_of(folder).admin
        # The running machine deletes its key files as soon as it learns of its removal.
        admin = Reloader(TlsFiles(own.ca, own.cert, Path(shutil.copy(own.key, Path(scratch) / "admin"))))
        try:
            async with MembersClient([*machine.endpoints, machine.client], credentials=admin) as members:
                found = await members.members()
                ours = [one for one in found if any(url.endswith(f"//{machine.peer}") for url in one.peerURLs)]
                if ours and len(found) > 1:
                    await members.remove(ours[0].ID)
                    err.print(f"member {machine.name} has left the cluster")
        except StatusError as error:
            fail(
                f"this machine cannot leave its cluster: {error.message}. Its data is unchanged. Start a majority of "
                "the replicas, or add --force if the cluster is no longer needed"
            )
        stop_machine(folder, machine, err.print)
        # Without a member at this address, the name may belong to a replacement already.
        if ours and len(found) > 1 and machine.node:
            await _delete_node(machine, admin)


async def _delete_node(machine: MachineSettings, admin: Reloader) -> None:
    async with GrpcClient(list(machine.endpoints), credentials=admin) as api:
        try:
            with suppress(NotFoundError):
                await api.delete(Node, machine.name)
        except StatusError as error:
            err.print(f"the node is left ({error.message}); run on another machine: qd delete node {machine.name}")
