"""A shared lock of restic's repository. While it exists, no prune deletes the blobs on which a backup relies."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import StorageError
from controlplane.base.restic import ResticError
from controlplane.kube.backups import moment_text
from controlplane.recovery.gateway.repository import VolumeRepository

__all__ = ["RENEWAL_S", "SharedLock"]

#: restic renews its locks at this interval, and ``restic unlock`` removes those of six times this age.
RENEWAL_S: Final = 300.0


class SharedLock:
    """The methods block, and raise StorageError or ResticError."""

    def __init__(self, repository: VolumeRepository, clock: Clock) -> None:
        self._repository = repository
        self._clock = clock
        self._mutex = threading.Lock()
        self._name = ""
        self._is_released = False

    def create(self) -> None:
        """Store the lock. It counts only if :meth:`has_rival` is false afterwards."""
        with self._mutex:
            self._replace()

    def has_rival(self) -> bool:
        """Whether the repository has an exclusive lock."""
        shared = {self._name}
        while unread := set(self._repository.names("locks")) - shared:  # the owner of a lock may replace it meanwhile
            for name in unread:
                if self._is_exclusive(name):
                    return True
                shared.add(name)
        return False

    def _is_exclusive(self, name: str) -> bool:
        try:
            return bool(self._repository.read_document("locks", name).get("exclusive"))
        except ResticError:  # restic also ignores a damaged lock
            return False
        except StorageError:
            if name in self._repository.names("locks"):
                raise
            return False

    @contextmanager
    def renewed(self) -> Iterator[None]:
        """Renew the lock, and prove that it has existed without a gap. It is not released during the block."""
        with self._mutex:
            if self._name not in self._repository.names("locks"):
                raise ResticError("the backup has lost its lock, so a prune may have deleted its data")
            self._replace()
            yield

    def withdraw(self) -> None:
        """Remove the lock for now."""
        with self._mutex:
            if self._name:
                self._repository.remove_lock(self._name)

    def release(self) -> None:
        """Remove the lock for good, even if another thread is about to create it."""
        self._is_released = True
        self.withdraw()

    def _replace(self) -> None:
        if self._is_released:
            raise ResticError("the backup was cancelled")
        old = self._name
        time = moment_text(self._clock.wall_ms())
        lock = {"time": time, "exclusive": False, "hostname": socket.gethostname(), "pid": os.getpid()}
        self._name = self._repository.write_document("locks", lock)
        if old:
            self._repository.remove_lock(old)
