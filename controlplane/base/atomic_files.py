"""Replaces small files, so that a reader finds either the old or the new content."""

from __future__ import annotations

import os
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.base.system import sync_to_disk


def write_private(path: Path, data: bytes) -> None:
    """Write a file atomically that only its owner can read. Raises ConfigError if the folder cannot be written."""
    _write(path, data, 0o600)


def write_public(path: Path, data: bytes) -> None:
    """Write a file atomically that everybody can read. Raises ConfigError if the folder cannot be written."""
    _write(path, data, 0o644)


def _write(path: Path, data: bytes, mode: int) -> None:
    temporary = path.with_name(f".{path.name}.new")
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        temporary.unlink(missing_ok=True)
        handle = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(handle, "wb") as file:
            file.write(data)
            file.flush()
            sync_to_disk(file.fileno())
        os.replace(temporary, path)
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror or error}") from error
