"""Replaces files, so that a reader finds either the old or the new content, also after a loss of power."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from controlplane.base import failpoints
from controlplane.base.errors import ConfigError
from controlplane.base.host.system import sync_directory, sync_to_disk
from controlplane.base.rand import SystemRand

TEMPORARY_PREFIX: Final = ".tmp-"
#: A temporary file that has not changed for this long belongs to a writer that was killed.
_ABANDONED_S: Final = 3600.0


@contextmanager
def replacing(path: Path, *, mode: int = 0o600, durable: bool = True, failpoint: str = "") -> Iterator[BinaryIO]:
    """Yield a new file that takes the place of ``path`` if the block succeeds. Several writers may run at once.

    Args:
        durable: False saves two syncs, for a file whose content means nothing after a reboot.
        failpoint: the prefix of the failpoints after each step.

    Raises:
        OSError: the file has its old content, unless only the last sync has failed.
    """

    def after(step: str) -> None:
        if failpoint:
            failpoints.hit(f"{failpoint}.{step}.after")

    temporary = path.with_name(_prefix_of(path) + SystemRand().token(4).hex())
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            if durable:
                remove_temporary_files(path, before_s=os.fstat(file.fileno()).st_mtime - _ABANDONED_S)
            yield file
            file.flush()
            after("write")
            if durable:
                sync_to_disk(file.fileno())
        after("sync")
        os.replace(temporary, path)
    except BaseException:
        with suppress(OSError):  # the first error names the cause
            temporary.unlink()
        raise
    after("rename")
    if durable:
        sync_directory(path.parent)
    after("dirsync")


def replace_file(path: Path, data: bytes, *, mode: int = 0o600, durable: bool = True) -> None:
    """Write a whole file with :func:`replacing`. Raises OSError."""
    with replacing(path, mode=mode, durable=durable) as file:
        file.write(data)


def remove_temporary_files(path: Path, *, before_s: float = float("inf")) -> None:
    """Remove the files that killed writers of ``path`` have left."""
    for left in path.parent.glob(glob.escape(_prefix_of(path)) + "[0-9a-f]" * 8):
        with suppress(FileNotFoundError, PermissionError):  # its writer has finished, or is another user
            if left.stat().st_mtime < before_s:
                left.unlink()


def _prefix_of(path: Path) -> str:
    return f"{TEMPORARY_PREFIX}{path.name[:60]}-"


def make_folder(folder: Path) -> None:
    """Create a private folder and its parents durably. Raises OSError."""
    for path in reversed([one for one in (folder, *folder.parents) if not one.exists()]):
        path.mkdir(mode=0o700, exist_ok=True)
        sync_directory(path.parent)


def write_private(path: Path, data: bytes) -> None:
    """Replace a file that only its owner can read, and create its folder. Raises ConfigError."""
    _write(path, data, 0o600)


def write_public(path: Path, data: bytes) -> None:
    """Replace a file that everybody can read, and create its folder. Raises ConfigError."""
    _write(path, data, 0o644)


def _write(path: Path, data: bytes, mode: int) -> None:
    try:
        make_folder(path.parent)
        replace_file(path, data, mode=mode)
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror or error}") from error
