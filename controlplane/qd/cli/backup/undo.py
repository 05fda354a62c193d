"""``qd backup undo`` takes back a restore or a fail-over."""

from __future__ import annotations

import click

from controlplane.base.errors import ConfigError
from controlplane.kube.names import check_name_label
from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.cli_common.options import destructive_options, offer_namespaces
from controlplane.qd.procedures.partial_restore.undo import undo_restore

__all__ = ["undo"]


@click.command()
@click.option("--namespace", "-n", shell_complete=offer_namespaces, help="The namespace that was restored.")
@click.option("--claim", default="", help="Undo only the last restore or fail-over of this claim's files.")
@click.option("--id", "restore_id", default="", metavar="ID", help="The id that a restore printed. Default: the last.")
@click.option("--no-undo", is_flag=True, help="Do not save the present objects first.")
@destructive_options
@click.pass_context
@coroutine
async def undo(
    context: click.Context, namespace: str | None, claim: str, restore_id: str, dry_run: bool, yes: bool, no_undo: bool
) -> None:
    """Undo the last restore or fail-over in a namespace. A second undo takes back the first.

    Objects that were reset get their earlier state, and claims their earlier files. Objects that were created are
    removed, but the volumes of removed claims are retained.
    """
    namespace = namespace or (settings_of(context).default_namespace() if claim else settings_of(context).namespace)
    if check_name_label(namespace):
        raise ConfigError("give the name of the namespace that was restored, with --namespace")
    await undo_restore(settings_of(context), namespace, claim, restore_id, dry_run=dry_run, yes=yes, no_undo=no_undo)
