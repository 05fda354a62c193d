"""Ends the report of writes that a fail-over or a restore has lost."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Final

import click

from controlplane.client import ConflictError
from controlplane.client.backup_objects import VOLUMES
from controlplane.kube.backups import claim_of
from controlplane.kube.volume_history import HISTORY, history_of
from controlplane.qd.cli_common.common import Client, err, fail
from controlplane.qd.cli_common.options import may_proceed
from controlplane.qd.procedures.backups.progress import POLL_S, current_status
from controlplane.qd.procedures.volumes.undo import list_replaced

__all__ = ["accept_losses", "confirm_losses"]

_REPORT_POLLS: Final = 100


async def confirm_losses(client: Client, namespace: str, claim: str, *, dry_run: bool, yes: bool) -> None:
    """Ask the user, accept the losses, and wait until the status no longer reports them."""
    await current_status(client)
    replaced = await list_replaced(client, namespace, claim)
    lost = {claim_of(volume) for volume, files in replaced if any(files.losses())}
    action = f"accept the losses of {', '.join(sorted(lost))}, so that the replaced files expire"
    if lost and not may_proceed(action, dry_run=dry_run, yes=yes):
        return
    if not lost or not (accepted := await accept_losses(client, namespace, claim)):
        fail(f"{f'claim {namespace}/{claim}' if claim else f'namespace {namespace}'} has no loss to accept")
    for name, loss in accepted:
        click.echo(f"accepted: {name} {loss}")
    for _ in range(_REPORT_POLLS):
        if (await current_status(client)).volumes.losses.keys().isdisjoint(dict(accepted)):
            return
        await asyncio.sleep(POLL_S)
    err.print("the backup controller has not updated `qd status` yet")


async def accept_losses(client: Client, namespace: str, claim: str) -> list[tuple[str, str]]:
    """Accept the losses of a namespace or a claim. Return each claim with the description of its loss."""
    accepted = []
    while waiting := [pair for pair in await list_replaced(client, namespace, claim) if any(pair[1].losses())]:
        volume, files = waiting[0]
        history = history_of(volume)
        replaced = tuple(replace(one, accepted=True) if one == files else one for one in history.replaced)
        # The smallest step in time: if this history was rewound, the one in the place must stay the newer one.
        annotations = {HISTORY: history.changed(0, replaced=replaced).encode()}
        patch = {"metadata": {"resourceVersion": volume.metadata.resourceVersion, "annotations": annotations}}
        with contextlib.suppress(ConflictError):
            await client.patch(VOLUMES, volume.metadata.name, patch)
            accepted += [(claim_of(volume), loss) for loss in files.losses()]
    return accepted
