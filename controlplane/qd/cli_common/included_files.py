"""Find the folders that are included in the program, and write their files for the user."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import click

import quarterdeck
from controlplane.base.files.presence import exists
from controlplane.qd.cli_common.common import err, fail

__all__ = ["included_folder", "write_files"]


def included_folder(name: str) -> Path:
    """Return an included folder. It is in the installed package, or beside the package in a checkout."""
    package = Path(quarterdeck.__file__).parent
    inside = package / name
    return inside if inside.is_dir() else package.parent / name


def write_files(source: Path, files: Iterable[Path], folder: Path) -> list[Path]:
    """Copy ``files`` from below ``source`` to the same paths below ``folder``, and print these paths.

    An existing file that differs is kept, with a message. Returns the files that were kept.
    """
    kept = []
    for file in sorted(files):
        target, contents = folder / file.relative_to(source), file.read_bytes()
        try:
            if not exists(target):
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(contents)
            elif target.read_bytes() != contents:
                err.print(f"{target} exists and was not changed")
                kept.append(target)
                continue
        except OSError as error:
            fail(f"cannot write {target}: {error.strerror}")
        click.echo(target)
    return kept
