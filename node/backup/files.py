"""Examines and changes the files of volumes. A helper process does the work, so neither the time nor the memory of the
agent depends on the number of files. All coroutines raise OSError."""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import sys
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base import subordinate_ids
from controlplane.base.tether import tethered

__all__ = ["VolumeScan", "dig_holes", "flush", "move", "scan"]

_HELPER: Final = Path(__file__).with_name("files_helper.py")


@dataclass(frozen=True, slots=True)
class VolumeScan:
    """The state of a volume.

    Attributes:
        digest: changes when a file is created, removed or changed, except by a write to mapped memory.
        mapped: whether the volume has one of the given inodes.
        modified_ms: the newest modification time of the directory and of everything below it.
    """

    digest: int
    size_bytes: int
    files: int
    sparse: bool
    mapped: bool
    modified_ms: int = 0


async def _run(*arguments: str) -> bytes:
    argv = [sys.executable, "-IS", str(_HELPER), *arguments]
    async with tethered(argv, prefix=subordinate_ids.find().as_root) as program:
        output = await program.output.read()
        if await program.wait() != 0:
            raise OSError(program.errors[-1] if program.errors else "the helper process was killed")
    return output


async def scan(
    directory: Path, mapped: Collection[int] = (), *, touch_since_ms: int = 0, before_touch: bool = False
) -> VolumeScan:
    """Describe a volume, and set the change time of some files to now, so that restic reads them again.

    Args:
        mapped: touch the files with these inodes. Writes to mapped memory do not always change a file's times.
        touch_since_ms: also touch the files that have changed since then. File times are coarse, so a write just after
            restic has read a file may have left them unchanged.
        before_touch: describe the files as they were before they were touched.
    """
    options = json.dumps([touch_since_ms * 1_000_000, sorted(mapped), before_touch])
    return VolumeScan(**json.loads(await _run("scan", str(directory), options)))


async def dig_holes(directory: Path) -> None:
    await _run("dig", str(directory))


async def move(directory: Path, target: Path) -> None:
    """Rename a directory, which may belong to a user of a container."""
    if subordinate_ids.find().as_root:
        await _run("move", str(directory), str(target))
    else:
        await asyncio.to_thread(directory.rename, target)


async def flush(directory: Path) -> None:
    """Make all files on the file system of a directory durable."""
    await asyncio.to_thread(_sync_file_system, directory)


def _sync_file_system(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(directory))
    finally:
        os.close(descriptor)
