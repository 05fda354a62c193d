"""``qd store move`` moves a running cluster to etcd, or back to the built-in store."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import MoveRequest
from controlplane.qd.cli.store_options import access_of, etcd_options
from controlplane.qd.cli_common.common import EXIT_UNREACHABLE, coroutine, fail, settings_of
from controlplane.qd.cli_common.options import command_line, confirm, destructive_options
from controlplane.qd.machine.move_steps import NoReplicaError, move_store

__all__ = ["store"]


@click.group()
def store() -> None:
    """Change where the cluster keeps its state."""


@store.command()
@click.argument("destination", metavar="etcd://HOST:PORT,...|embedded")
@etcd_options
@click.option("--overwrite", is_flag=True, help="Replace the state that an earlier move has left in this etcd.")
@click.option("--leave-other-keys", is_flag=True, help="Move although clients of the etcd API have keys of their own.")
@destructive_options
@click.pass_context
@coroutine
async def move(
    context: click.Context,
    /,
    destination: str,
    overwrite: bool,
    leave_other_keys: bool,
    dry_run: bool,
    yes: bool,
    **options: Any,
) -> None:
    """Move the running cluster to an etcd that you run, or back to the built-in store.

    Pods keep running, and the API refuses writes meanwhile. The cluster switches after both copies were compared, and
    the old one is kept. If the command is interrupted, the cluster uses one of the two stores: run it again.

    If the cluster already uses this etcd, the command gives its replicas the new addresses and credentials.
    """
    settings, access = settings_of(context), access_of({"store": destination, **options})
    request = MoveRequest(etcd=access, dry_run=dry_run, overwrite=overwrite, leave_other_keys=leave_other_keys)
    ask = partial(confirm, f"Refuse writes for a while, and move the cluster to {destination}?", yes=yes or dry_run)
    async with settings.admin() as admin:
        try:
            await move_store(admin, request, command_line(context), ask)
        except NoReplicaError as error:
            fail(str(error), EXIT_UNREACHABLE)
