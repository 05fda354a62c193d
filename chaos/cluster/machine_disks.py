"""Disks of test machines that can fail: ext4 on a loop device. All methods block, and raise FaultError."""

from __future__ import annotations

import errno
import os
from typing import Final

from chaos.cluster.machines import Machines
from chaos.cluster.undo import FaultError
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE

__all__ = ["MachineDisk"]

_BLOCK_BYTES: Final = 4096


class MachineDisk:
    """The disk with the data folder of the machine ``name``. Its image is in memory."""

    def __init__(self, machines: Machines, name: str) -> None:
        self._machines = machines
        self._folder = machines.folder / name
        self._image = machines.folder / f"{name}-disk" / "image"
        self._filler = self._folder / "filler"

    def exists(self) -> bool:
        return self._image.exists()

    def create(self, size_mib: int) -> None:
        """Create and mount the disk. Call this before any machine starts."""
        self._machines.add_disk(self._image.parent.name, 8 * size_mib)  # replaced images may stay in use
        self._folder.mkdir()
        self._run("mkfs.ext4", "-q", "-m", "0", "-b", _BLOCK_BYTES, self._image, f"{size_mib}M")
        self._mount()
        (self._folder / "lost+found").rmdir()
        self._folder.chmod(0o700)

    def freeze(self) -> None:
        """Block all writes. Not even SIGKILL ends a process that waits for one."""
        self._run("fsfreeze", "--freeze", self._folder)

    def thaw(self) -> None:
        """Undo :meth:`freeze`. Safe to repeat."""
        if self.exists() and os.path.ismount(self._folder):
            self._machines.ask(OUTSIDE, "fsfreeze", "--unfreeze", str(self._folder))  # fails unless it is frozen

    def fill(self) -> None:
        """Take all free blocks."""
        with self._filler.open("ab") as file:
            for step in (4096 * _BLOCK_BYTES, _BLOCK_BYTES):
                try:
                    while True:
                        os.posix_fallocate(file.fileno(), self._filler.stat().st_size, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise FaultError(f"cannot fill {self._folder}: {error.strerror}") from error

    def empty(self) -> None:
        """Undo :meth:`fill`. Safe to repeat."""
        self._filler.unlink(missing_ok=True)

    def turn_read_only(self) -> None:
        """Make ext4 refuse all writes, as after an error of the device. Writes that were not synced are lost."""
        done = self._machines.ask(OUTSIDE, "mount", "-o", "remount,abort", str(self._folder))
        try:  # the exit code of mount depends on the kernel
            self._filler.touch()
        except OSError:
            return
        raise FaultError(f"{self._folder} still accepts writes: {done.stderr.strip()}")

    def replace(self) -> None:
        """Mount a copy of the disk in its place. The machine must be off."""
        copy = self._image.with_suffix(".new")
        self._run("cp", "--sparse=always", self._image, copy)
        copy.replace(self._image)
        self._run("umount", "--lazy", self._folder)
        self._mount()

    def _mount(self) -> None:
        self._run("mount", "-o", "loop,errors=remount-ro", self._image, self._folder)

    def _run(self, *words: object) -> None:
        self._machines.run(OUTSIDE, *map(str, words))
