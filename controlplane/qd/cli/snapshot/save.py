"""``qd snapshot save`` saves the whole state of a running cluster, as a file or in a repository of backups."""

from __future__ import annotations

import time
from pathlib import Path

import click

from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.qd.cli_common.common import EXIT_REFUSED, EXIT_UNREACHABLE, coroutine, err, fail, settings_of
from controlplane.qd.procedures.snapshots.place import is_repository, keys_of, local_place
from controlplane.qd.procedures.snapshots.save import save_among_others, save_as_file
from controlplane.recovery.config import require_local
from controlplane.recovery.object_store import is_url

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command()
@click.argument("path", required=False, metavar="[PATH|URL]")
@click.option("--recipient", "-r", "recipients", multiple=True, metavar="age1…", help="Encrypt to this public key.")
@click.option("--recipients-file", type=_FILE, help="Encrypt to the public keys in this file.")
@click.pass_context
@coroutine
async def save(
    context: click.Context, path: str | None, recipients: tuple[str, ...], recipients_file: Path | None
) -> None:
    """Save a snapshot of the running cluster from any replica with a quorum, and verify it.

    PATH is a file, an existing folder (or a path that ends in /), or a URL. In a folder or URL, the snapshot is stored
    with the cluster's other backups and a manifest. Default: the backups of the local cluster. The snapshot contains
    every write that was acknowledged before the command began. Prints its location.

    A URL needs a public key, so that no plain snapshot leaves this machine.
    """
    settings = settings_of(context)
    keys = keys_of(None, recipients, recipients_file)
    location = path if path is not None else local_place(settings)
    if not keys.recipients:
        require_local(location, "add --recipients-file RECIPIENTS")
    if is_url(location) and not is_repository(location):
        raise ConfigError("a URL must name a folder of backups, and not a single file; remove the file's name")
    began = time.monotonic()
    try:
        if path is None or is_repository(location):
            revision, size, where = await save_among_others(settings, location, keys)
        else:
            revision, size, where = await save_as_file(settings, Path(location), keys)
    except StatusError as error:
        refused = error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)
        fail(f"no replica could save a snapshot: {error.message}", EXIT_REFUSED if refused else EXIT_UNREACHABLE)
    sealed = ", encrypted" if keys.recipients else ""
    err.print(f"saved revision {revision}, {size} bytes{sealed}, in {time.monotonic() - began:.2f} s; verified")
    click.echo(where)
