"""Reserves disk space for the log, so that a replica keeps accepting writes when other programs fill its disk.

The reserve is an empty file with preallocated blocks, the *spare*. Each new segment of the log is the renamed spare,
and then a new spare is made. So the log needs neither free blocks nor free inodes until its current segment and the
spare are full. The reserved blocks are never free in between, so no other program can take them.

The blocks lie after the end of the file. The format of the log does not change, and earlier releases can read it.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import threading
from pathlib import Path
from typing import Final

from controlplane.base.errors import StorageError
from controlplane.base.files.preallocation import preallocate
from controlplane.base.limits import MIB
from controlplane.raft.metrics import DISK_FULL, DISK_RESERVE_BYTES

__all__ = ["REFILL_S", "RESERVE_BYTES", "LogReserve"]

_log = logging.getLogger("quarterdeck.wal")

#: The default reserve. The current segment and the spare each get half of it.
RESERVE_BYTES: Final = 64 * MIB
#: The interval at which the replica calls :meth:`LogReserve.refill`.
REFILL_S: Final = 1.0
_SPARE: Final = "reserve"
#: A spare takes at most this fraction of the free space, so that a nearly full disk stays usable.
_FREE_SHARE: Final = 16
#: With less free space, the disk counts as full, and no spare is made.
_FULL_BYTES: Final = 16 * MIB
#: With more free space, a replica that stops releases its reserve.
_PLENTY_BYTES: Final = 4096 * MIB


class LogReserve:
    """The reserve in one locked data directory. Its methods block, and may be called from different threads.

    Attributes:
        spare_bytes: the capacity of the spare; 0: there is none.
        segment_bytes: the size up to which the current segment can grow without free space.
        is_released: the reserve is closed, and the next start will not need it.
    """

    def __init__(self, data_dir: Path, reserve_bytes: int) -> None:
        self._root = data_dir
        self._spare = data_dir / _SPARE
        self._spare_bytes_max = reserve_bytes // 2
        self._lock = threading.Lock()
        self._is_closed = False
        self._problem = 0
        self.spare_bytes = 0
        self.segment_bytes = 0
        self.is_released = False

    def open(self) -> None:
        """Adopt the spare of the previous run, or make one. Call this before the log is opened."""
        try:
            found = self._spare.stat()
            # A crash can undo the renaming of a spare, but keep the data that were written afterwards.
            if found.st_size:
                self._spare.unlink()
            else:
                self.spare_bytes = min(found.st_blocks * 512, self._spare_bytes_max)
        except FileNotFoundError:
            pass  # the previous run left no spare
        except OSError as error:
            self._report(error)
            self._is_closed = True
        self.refill()

    def refill(self, segment_size: int = 0) -> None:
        """Make or enlarge the spare if the disk has room, and update the metrics. ``segment_size`` is the size of the
        current segment. A failure is only logged, because the log also works without a reserve."""
        with self._lock:
            if self._is_closed:
                return
            try:
                disk = os.statvfs(self._root)
                free_bytes = disk.f_bavail * disk.f_frsize
                is_full = free_bytes < _FULL_BYTES or (disk.f_files > 0 and disk.f_favail == 0)
                DISK_FULL.set(int(is_full))
                wanted = min(self._spare_bytes_max, free_bytes // _FREE_SHARE)
                if not is_full and wanted > self.spare_bytes and self._problem != errno.EOPNOTSUPP:
                    preallocate(self._spare, wanted)
                    self.spare_bytes, self._problem = wanted, 0
            except OSError as error:
                self._report(error)
            DISK_RESERVE_BYTES.set(self.spare_bytes + max(0, self.segment_bytes - segment_size))

    def wants_new_segment(self, segment_size: int, flush_bytes: int, *, is_due: bool) -> bool:
        """Return whether a flush should start a new segment. ``is_due``: the current one has reached its usual size.
        This does not block."""
        fits = segment_size + flush_bytes <= self.segment_bytes
        if self.spare_bytes:
            return is_due or (not fits and flush_bytes < self.spare_bytes)
        return is_due and not fits

    def hand_over(self, name: str) -> None:
        """Rename the spare, if there is one, to the file that becomes the next segment. Raises StorageError."""
        with self._lock:
            self.segment_bytes, self.spare_bytes = self.spare_bytes, 0
            try:
                if self.segment_bytes:
                    self._spare.rename(self._root / name)
            except FileNotFoundError:  # a user has removed the spare
                self.segment_bytes = 0
            except OSError as error:
                raise StorageError(f"cannot rename {self._spare}: {error.strerror}", errno=error.errno or 0) from error

    def close(self) -> None:
        """Stop refilling. Keep the spare if the next start may need it. Call this before the log is closed."""
        with self._lock:
            self._is_closed = True
            try:
                if self.spare_bytes and shutil.disk_usage(self._root).free > _PLENTY_BYTES:
                    self.is_released = True
                    self._spare.unlink(missing_ok=True)
            except OSError as error:
                self._report(error)

    def _report(self, error: OSError) -> None:
        if error.errno != self._problem:
            _log.warning("event=no_disk_reserve path=%s why=%r", self._spare, error.strerror)
        self._problem = error.errno or errno.EIO
