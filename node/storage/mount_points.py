"""The mount points of the volumes that the agent mounts for a pod: NFS exports and block devices.

They are outside the pod's directory, which has only a link to them. So measuring or deleting the files of a pod never
reaches a volume. A mount point is only ever removed with ``rmdir``.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import unmount_below
from controlplane.base.processes.tether import tethered
from node.layout import Layout

__all__ = ["DISKS", "INERT", "NFS", "RAW_DEVICES", "MountPoints", "is_mount_point", "run_tool"]

#: A volume must not provide devices or set-user-ID programs. ``mountOptions`` override this.
INERT: Final = ("nosuid", "nodev")
_SYSTEM_PATH: Final = "/usr/sbin:/sbin:/usr/bin:/bin"


@dataclass(frozen=True, slots=True)
class MountPoints:
    """The mount points for one kind of volume."""

    folder: str

    def contains(self, layout: Layout, path: Path) -> bool:
        return path.is_relative_to(layout.persistent / self.folder)

    def of_pod(self, layout: Layout, uid: str) -> Path:
        return layout.persistent / self.folder / layout.pod(uid).name

    def make(self, layout: Layout, uid: str, name: str) -> Path:
        """Return the mount point of a pod's volume, and create it if necessary. Raises OSError."""
        target = self.of_pod(layout, uid) / layout.volume(uid, name).name
        for directory in (target.parent.parent, target.parent, target):
            if directory.name not in os.listdir(directory.parent):  # stat could wait for the server of a mount
                directory.mkdir()
                directory.chmod(0o711)
        return target

    def release(self, layout: Layout, uid: str) -> None:
        """Unmount the volumes of a pod. None of its containers may be running. Raises OSError."""
        directory = self.of_pod(layout, uid)
        if directory.is_dir():
            unmount_below(directory)
            with suppress(FileNotFoundError):  # the pod's end and its removal may release at the same time
                for target in directory.iterdir():
                    target.rmdir()
                directory.rmdir()


NFS: Final = MountPoints(".nfs")
DISKS: Final = MountPoints(".disks")
RAW_DEVICES: Final = MountPoints(".raw-devices")


def is_mount_point(layout: Layout, path: Path) -> bool:
    """Return whether the target of a pod's link is a mount point. After a reboot, nothing is mounted there."""
    return any(kind.contains(layout, path) for kind in (NFS, DISKS, RAW_DEVICES))


async def run_tool(*argv: str) -> tuple[int, str]:
    """Run a program of the machine, such as ``mount``. Return its exit code and its errors. Raises OSError."""
    env = {"PATH": f"{os.environ.get('PATH', _SYSTEM_PATH)}:{_SYSTEM_PATH}", "LC_ALL": "C"}
    async with tethered(argv, env=env) as program:
        return await program.wait(), " ".join(program.errors)[:500]
