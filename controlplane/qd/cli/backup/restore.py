"""``qd backup restore`` restores a namespace or a claim in the running cluster."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from controlplane.base.errors import ConfigError
from controlplane.kube.backups import moment_text
from controlplane.kube.names import check_name_label, check_name_subdomain
from controlplane.qd.cli.recovery_options import encryption_option, old_access_option
from controlplane.qd.cli_common.common import coroutine, settings_of
from controlplane.qd.cli_common.options import destructive_options, offer_namespaces
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.partial_restore.from_backups import restore_from_backups
from controlplane.qd.procedures.snapshots.source import parse_time_ms
from controlplane.qd.procedures.volumes.choice import AmbiguousRestoreError, Choice

__all__ = ["restore"]


@click.command()
@click.option("--namespace", "-n", shell_complete=offer_namespaces, help="The namespace, or that of the claim.")
@click.option("--claim", help="Restore only the files of this claim.")
@click.option("--to-time", metavar="TIME", help="The state at this time: 2026-01-31T12:00:00Z, or local time.")
@click.option(
    "--volume",
    "volumes",
    metavar="NAME",
    multiple=True,
    help="Of a claim's volumes, restore this one. Can be repeated.",
)
@click.option("--as", "new_name", metavar="NAME", help="Restore into the namespace or claim with this name.")
@encryption_option
@destructive_options
@click.option("--no-undo", is_flag=True, help="Do not save the present objects first.")
@old_access_option
@click.pass_context
@coroutine
async def restore(
    context: click.Context,
    namespace: str | None,
    claim: str | None,
    to_time: str | None,
    volumes: tuple[str, ...],
    new_name: str | None,
    encryption_provider_config: Path | None,
    dry_run: bool,
    yes: bool,
    no_undo: bool,
    old_access: OldAccess | None,
) -> None:
    """Restore a namespace with its volumes, or one claim, from the newest backup or that of an earlier time.

    The command shows its plan first. Missing objects are created, changed ones are reset, and newer ones stay. The pods
    of an existing claim are restarted. `qd backup undo` takes the restore back. The exit code is 0 only if everything
    is back. If a claim was deleted and created again, the command lists its volumes, and you choose with --volume.
    """
    namespace = namespace or (settings_of(context).default_namespace() if claim else settings_of(context).namespace)
    if not namespace:
        raise ConfigError("give --namespace or --claim; for the whole cluster, use `qd server --restore LOCATION`")
    if check_name_label(namespace):
        raise ConfigError(f"--namespace {namespace!r}: must be a name of lower-case letters, digits and '-'")
    if new_name is not None and (check_name_subdomain if claim else check_name_label)(new_name):
        raise ConfigError(f"--as {new_name!r}: must be a name of lower-case letters, digits and '-'")
    time_ms = None if to_time is None else parse_time_ms(to_time)
    try:
        await restore_from_backups(
            settings_of(context), namespace, claim, new_name=new_name, time_ms=time_ms, volumes=volumes,
            encryption_config=encryption_provider_config, old_access=old_access, dry_run=dry_run, yes=yes,
            no_undo=no_undo,
        )  # fmt: skip
    except AmbiguousRestoreError as error:
        commands = "".join(f"\n  {_command_for(context, one)}" for one in error.choices)
        raise ConfigError(f"{error}\nchoose with one of these commands:{commands}") from error


def _command_for(context: click.Context, choice: Choice) -> str:
    """Return the user's command line with the options of a choice. It keeps the options that chose the cluster."""
    time = None if choice.time_ms is None else moment_text(choice.time_ms)
    return shlex.join(_words(context, {"volumes": choice.volumes, "to_time": time}))


def _words(context: click.Context, changes: Mapping[str, Any]) -> list[str]:
    words = [*_words(context.parent, {}), str(context.info_name)] if context.parent else ["qd"]
    typed = {
        name: value
        for name, value in context.params.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }
    for option in context.command.params:
        value, flag = {**typed, **changes}.get(str(option.name)), max(option.opts, key=len)
        if value is True:
            words.append(flag)
        elif value:
            words += [word for one in (value if option.multiple else [value]) for word in (flag, str(one))]
    return words
