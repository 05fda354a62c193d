"""What each job of the gateway needs to work on the repository: threads, reports of progress, and locks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import StorageError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client.restic.command import Restic, ResticError
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import VolumeRepository

log = logging.getLogger("quarterdeck.backup")

_THREADS: Final = 4
_REPORT_S: Final = 1.0
#: restic waits this long between storing its lock and looking for others, because listings may lag.
_LOCK_SETTLES_S: Final = 0.2


class RepositoryAccess:
    """The access of one job. ``tell`` receives its progress. Call :meth:`close` at the end."""

    def __init__(self, repository: VolumeRepository, clock: Clock, tell: Callable[[str], None]) -> None:
        self._repository = repository
        self._clock = clock
        self._tell = tell
        #: Each job has its own threads, so that it cannot delay the others.
        self._threads = ThreadPoolExecutor(_THREADS)

    def close(self) -> None:
        self._threads.shutdown(wait=False)

    async def in_thread[*Ts, T](self, work: Callable[[*Ts], T], *arguments: *Ts) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)

    @contextmanager
    def reporting_reads(self, step: str) -> Iterator[None]:
        """The reads of other jobs count too, because this job may wait for their loading of the index."""
        before = self._repository.reads

        async def report() -> None:
            while True:
                self._tell(f"{step}: read {self._repository.reads - before} files")
                await self._clock.sleep(_REPORT_S)

        reporting = asyncio.create_task(report())
        try:
            yield
        finally:
            reporting.cancel()

    @asynccontextmanager
    async def locked(self, restic: Restic, kind: type[SharedLock] = SharedLock) -> AsyncIterator[SharedLock]:
        """Hold a lock of the repository during a block. Raises StorageError or ResticError."""
        lock = kind(self._repository, self._clock)
        try:
            await self._acquire(lock, restic)
            yield lock
        finally:
            with keep_cancellation():
                await self._release(lock)

    async def _acquire(self, lock: SharedLock, restic: Restic) -> None:
        for _ in range(2):
            await self.in_thread(lock.create)
            await self._clock.sleep(_LOCK_SETTLES_S)
            if not await self.in_thread(lock.finds_exclusive_lock):
                return
            await self.in_thread(lock.remove)
            await restic.run("cat", "config")  # removes an abandoned lock, or raises an error that names its owner
        raise ResticError(f"{restic.location} is already locked by restic; try again when that has ended")

    async def _release(self, lock: SharedLock) -> None:
        try:
            await self.in_thread(lock.close)
        except StorageError as error:  # this must not change the job's result; the next prune removes a stale lock
            log.warning("event=backup_lock_stays reason=%r", str(error))
