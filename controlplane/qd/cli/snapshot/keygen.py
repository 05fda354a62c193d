"""``qd snapshot keygen`` creates a key for encrypted backups."""

from __future__ import annotations

from pathlib import Path

import click

from controlplane.qd.cli_common.common import coroutine, err
from controlplane.recovery.encryption import generate_key_file


@click.command()
@click.argument("path", type=click.Path(dir_okay=False, path_type=Path))
@coroutine
async def keygen(path: Path) -> None:
    """Write a new secret key to a file (mode 0600), and print its public key, the recipient.

    Backups are encrypted for the recipient. This file opens them, here or with the `age` tool. Store it outside the
    machines that are backed up. Without it, the backups are lost.
    """
    recipient = generate_key_file(path)
    err.print(f"the secret key is in {path}; its public key, for --recipient:")
    click.echo(recipient)
