"""Examines and changes the files of volumes. A helper process does the work, so neither the time nor the memory of the
agent depends on the number of files. All coroutines raise OSError."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.host import subordinate_ids
from controlplane.base.processes.tether import tethered

__all__ = ["VolumeScan", "dig_holes", "flush", "move", "repair_names", "scan"]

log = logging.getLogger("quarterdeck.backup")

_HELPER: Final = Path(__file__).with_name("files_helper.py")


@dataclass(frozen=True, slots=True)
class VolumeScan:
    """``modified_ms`` is the newest modification time of a directory and of everything below it."""

    modified_ms: int


async def _run(*arguments: str, progress: Callable[[str], None] = lambda _: None) -> str:
    """Run the helper, and return its last line. ``progress`` receives each line."""
    output = ""
    argv = [sys.executable, "-IS", str(_HELPER), *arguments]
    async with tethered(argv, prefix=subordinate_ids.find().as_root) as program:
        async for line in program.output:
            progress(output := line.decode().strip())
        if await program.wait() != 0:
            raise OSError(program.errors[-1] if program.errors else "the helper process was killed")
    return output


async def scan(directory: Path) -> VolumeScan:
    return VolumeScan(int(await _run("scan", str(directory))))


async def dig_holes(directory: Path, progress: Callable[[str], None]) -> None:
    await _run("dig", str(directory), progress=progress)


async def repair_names(directory: Path) -> None:
    """Give a restored volume the link targets and the names of extended attributes that restic cannot store."""
    await _run("xattrs", str(directory))
    if link := await _run("links", str(directory)):
        log.warning("event=link_target_damaged link=%s advice=%r", link, "the backup lacks the target; correct it")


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
