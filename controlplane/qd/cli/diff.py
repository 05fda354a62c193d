"""``qd diff`` compares the cluster with a snapshot, or two snapshots."""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import click

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.formats.text import printable
from controlplane.client import ApiError, UnavailableError
from controlplane.qd.cli.global_options import given_namespace
from controlplane.qd.cli.recovery_options import encryption_option, source_options
from controlplane.qd.cli_common.common import (
    EXIT_REFUSED,
    EXIT_USAGE,
    CliSettings,
    CommandError,
    api_error_text,
    coroutine,
    fail,
    settings_of,
)
from controlplane.qd.procedures.save_snapshot import save_snapshot
from controlplane.qd.procedures.snapshots.source import Source, snapshot_file
from controlplane.recovery.objects.selection import in_namespace
from controlplane.recovery.resources import Contents, Difference, ObjectId, contents_of, differences

__all__ = ["diff", "live_contents", "show_difference"]

_MARK = {"added": "+", "removed": "-", "changed": "~"}


@click.command()
@click.argument("source")
@click.argument("other", required=False)
@click.option("--status", is_flag=True, help="Also compare fields that the server sets: status, UID, times.")
@click.option("--events", is_flag=True, help="Also compare Events.")
@click.option("--output", "-o", type=click.Choice(["text", "json"]), default="text", show_default=True)
@source_options
@encryption_option
@click.pass_context
@coroutine
async def diff(
    context: click.Context,
    source: str,
    other: str | None,
    status: bool,
    events: bool,
    output: str,
    to_revision: int | None,
    to_time: str | None,
    key_file: Path | None,
    cluster: str | None,
    encryption_provider_config: Path | None,
) -> None:
    """Show what was added (+), removed (-) and changed (~) since a snapshot, with the paths of the fields.

    SOURCE is a snapshot file, or a folder or URL with backups. It is compared with OTHER, or with the running cluster.
    `qd -n NAME diff` compares only that namespace.

    Exit code 0: no difference; 1: differences; 2 and 3: the comparison failed.
    """
    try:
        before = await _contents(Source(source, to_revision, to_time, key_file, cluster), encryption_provider_config)
        if other is None:
            after = await live_contents(settings_of(context), encryption_provider_config)
        else:
            after = await _contents(Source(other, key_file=key_file), encryption_provider_config)
    except ConfigError, UnavailableError:
        raise  # these errors already have the right exit code
    except ApiError as error:
        raise CommandError(api_error_text(error), EXIT_USAGE) from error
    except QuarterdeckError as error:
        # Use another exit code than other commands. In this command, exit code 1 means that there are differences.
        fail(str(error), EXIT_USAGE)
    found = list(differences(before, after, status=status, events=events))
    if namespace := given_namespace(context):
        chosen = {*in_namespace(before, namespace), *in_namespace(after, namespace)}
        if not chosen:
            raise ConfigError(f"neither state has the namespace {namespace!r}")
        unreadable = {*before.unreadable_in(namespace), *after.unreadable_in(namespace)}
        chosen |= {ObjectId("", "", key) for key in unreadable}  # their stored bytes are compared
        found = [difference for difference in found if difference.id in chosen]
    if output == "json":
        click.echo(json.dumps([difference.as_json() for difference in found], indent=2))
    else:
        for difference in found:
            show_difference(difference)
    if found:
        sys.exit(EXIT_REFUSED)


async def _contents(source: Source, encryption_config: Path | None) -> Contents:
    async with snapshot_file(source) as path:
        return await asyncio.to_thread(contents_of, path, encryption_config)


async def live_contents(settings: CliSettings, encryption_config: Path | None = None) -> Contents:
    """Return the contents of the running cluster at one revision. Raises StatusError if no replica can provide them."""
    with tempfile.TemporaryDirectory(prefix="qd-live-") as folder:
        path = Path(folder) / "live.qdsnap"
        await save_snapshot(settings, path)
        return await asyncio.to_thread(contents_of, path, encryption_config)


def show_difference(difference: Difference) -> None:
    """Print one line for the object, and one for each changed field."""
    click.echo(f"{_MARK[difference.change]} {printable(str(difference.id))}")
    for path, before, after in difference.fields:
        click.echo(printable(f"    {path}: {_text(before)} -> {_text(after)}"))


def _text(value: Any) -> str:
    return "(nothing)" if value is None else json.dumps(value, sort_keys=True)
