"""Prints secrets. A shell creates the file of ``> FILE`` with the umask, which usually lets everybody read it."""

from __future__ import annotations

import io
import os
import stat
import sys

import click

from controlplane.qd.cli_common.common import err

__all__ = ["echo_secret"]


def echo_secret(text: str, *, nl: bool = True) -> None:
    """Print a secret to standard output. If that is a regular file, first close it to other accounts."""
    try:
        descriptor = sys.stdout.fileno()
    except io.UnsupportedOperation:  # the output stays in this process
        click.echo(text, nl=nl)
        return
    if not _make_private(descriptor):
        err.print("! other accounts may read the secret: the mode of the output file cannot be changed. Move the file")
    click.echo(text, nl=nl)


def _make_private(descriptor: int) -> bool:
    """Return False if the descriptor is a regular file that stays open to other accounts."""
    mode = os.fstat(descriptor).st_mode
    if not stat.S_ISREG(mode) or not mode & 0o077:
        return True
    try:
        os.fchmod(descriptor, mode & 0o700)
    except OSError:  # the file belongs to another account
        return False
    return not os.fstat(descriptor).st_mode & 0o077  # some file systems ignore modes
