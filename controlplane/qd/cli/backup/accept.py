"""``qd backup accept`` ends the report of writes that a fail-over or a restore has lost."""

from __future__ import annotations

import click

from controlplane.base.errors import ConfigError
from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.cli_common.options import destructive_options, offer_namespaces
from controlplane.qd.procedures.volumes.accept import confirm_losses

__all__ = ["accept"]


@click.command()
@click.option("--namespace", "-n", shell_complete=offer_namespaces, help="The namespace, or that of the claim.")
@click.option("--claim", help="Only this claim, and the other claims of its pod.")
@destructive_options
@click.pass_context
@coroutine
async def accept(context: click.Context, namespace: str | None, claim: str | None, dry_run: bool, yes: bool) -> None:
    """Keep the present files of claims that went back in time, so that `qd status` stops reporting the loss.

    The replaced files are deleted when they are seven days old. Until then, `qd backup undo` still works.
    """
    namespace = namespace or (settings_of(context).default_namespace() if claim else settings_of(context).namespace)
    if not namespace:
        raise ConfigError("give --namespace or --claim; `qd backup status` names the claims")
    async with settings_of(context).connected() as client:
        await confirm_losses(client, namespace, claim or "", dry_run=dry_run, yes=yes)
