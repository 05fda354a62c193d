"""Reads the mount tables of Linux. No file system is accessed, so a server that does not answer cannot block a reader.

See proc_pid_mountinfo(5) for the format.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["MountEntry", "read_mounts"]

#: The kernel writes separators inside a field, such as spaces and commas, as octal numbers.
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


class MountEntry(NamedTuple):
    """One mount of a table.

    Attributes:
        device: the device of the file system, as MAJOR:MINOR.
        root: the directory of the file system that is mounted.
        options: the options of the mount, followed by those of its file system.
    """

    device: str
    root: str
    mount_point: str
    file_system: str
    source: str
    options: list[str]


def read_mounts(process: Path = Path("/proc/self")) -> list[MountEntry]:
    """Return the mounts that a process sees, oldest first. ``process`` is its directory in ``/proc``.

    Raises:
        OSError: the process has ended, or the system is not Linux.
    """
    return [_parse(os.fsdecode(line)) for line in (process / "mountinfo").read_bytes().split(b"\n") if line]


def _parse(line: str) -> MountEntry:
    of_mount, _, of_file_system = line.partition(" - ")
    device, root, mount_point, own_options = of_mount.split(" ")[2:6]
    file_system, source, shared_options = of_file_system.split(" ", 2)
    options = [_unescape(option) for option in f"{own_options},{shared_options}".split(",")]
    return MountEntry(device, _unescape(root), _unescape(mount_point), file_system, _unescape(source), options)


def _unescape(field: str) -> str:
    if "\\" not in field:  # a node may have thousands of mounts
        return field
    return _ESCAPED.sub(lambda code: chr(int(code[1], 8)), field)
