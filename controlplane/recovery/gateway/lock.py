"""The locks of restic's repository. While a shared lock exists, no prune deletes the blobs on which a backup relies."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import StorageError
from controlplane.client.restic.command import ResticError
from controlplane.kube.backups import moment_text
from controlplane.recovery.gateway.repository import VolumeRepository

__all__ = ["RENEWAL_S", "ExclusiveLock", "SharedLock"]

#: restic renews its locks at this interval, and ``restic unlock`` removes those of six times this age.
RENEWAL_S: Final = 300.0


class SharedLock:
    """The methods block, and raise StorageError or ResticError."""

    _exclusive = False

    def __init__(self, repository: VolumeRepository, clock: Clock) -> None:
        self._repository = repository
        self._clock = clock
        self._mutex = threading.RLock()
        self._name = ""
        self._is_closed = False

    def create(self) -> None:
        """Store the lock. It counts only if :meth:`finds_exclusive_lock` is false afterwards."""
        with self._mutex:
            self._name = self._write()

    def finds_exclusive_lock(self) -> bool:
        """Whether another lock excludes this one."""
        shared = {self._name}
        while unread := set(self._repository.names("locks")) - shared:  # the owner of a lock may replace it meanwhile
            for name in unread:
                if self._exclusive or self._is_exclusive(name):
                    return True
                shared.add(name)
        return False

    def _is_exclusive(self, name: str) -> bool:
        try:
            return bool(self._repository.read_document("locks", name).get("exclusive"))
        except ResticError:  # restic 0.14 also ignores a damaged lock
            return False
        except StorageError:
            if name in self._repository.names("locks"):
                raise
            return False

    @contextmanager
    def renewed(self) -> Iterator[None]:
        """Renew the lock, and keep it during the block, even if the job is cancelled."""
        with self._mutex:
            self.renew()
            yield

    def renew(self) -> None:
        """Replace the lock, and prove that it has existed without a gap. Once it is lost, every call fails."""
        with self._mutex:
            new = self._write()
            needless = new
            try:
                # A prune that starts from now on sees the new lock. An earlier one has had to remove the old lock.
                if self._name not in self._repository.names("locks"):
                    raise ResticError("the backup has lost its lock, so a prune may have deleted its data")
                needless = self._name
                self._name = new
            finally:
                self._repository.remove_lock(needless)

    def remove(self) -> None:
        """Remove the lock. :meth:`create` can store it again."""
        with self._mutex:
            if self._name:
                self._repository.remove_lock(self._name)

    def close(self) -> None:
        """Remove the lock, and refuse to store it again, even if another thread is about to."""
        self._is_closed = True
        self.remove()

    def _write(self) -> str:
        if self._is_closed:
            raise ResticError("the backup was cancelled")
        time = moment_text(self._clock.wall_ms())
        lock = {"time": time, "exclusive": self._exclusive, "hostname": socket.gethostname(), "pid": os.getpid()}
        return self._repository.write_document("locks", lock)


class ExclusiveLock(SharedLock):
    """The lock of a prune, beside which no other lock may exist."""

    _exclusive = True
