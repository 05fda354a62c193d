"""Saves a snapshot of a running replica to its repository: collects it in a file, verifies the file and publishes it.

The event loop only passes on pieces of the snapshot. The file and the object store are accessed in a :class:`Worker`'s
thread, so neither the event loop nor the end of the process waits for them.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, TypeVar

from controlplane.base.clock import Clock
from controlplane.base.errors import StorageError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.raft.snapshots import SnapshotInfo
from controlplane.raft.types import RaftLogReader
from controlplane.recovery.names import SnapshotName
from controlplane.recovery.object_store import check_reserve
from controlplane.recovery.repository import Repository, SnapshotManifest
from controlplane.recovery.snapshot_file import describe_file

T = TypeVar("T")
_DURABLE_POLL_S = 0.01


class Saver:
    """Saves snapshots of one replica.

    Args:
        scratch: a folder on this replica's disk that nothing else uses. :meth:`save` empties it.
        name: this replica's name.
    """

    def __init__(
        self, log: RaftLogReader, repository: Repository, worker: Worker, *, scratch: Path, name: str, clock: Clock
    ) -> None:
        self._log = log
        self._repository = repository
        self._worker = worker
        self._scratch = scratch
        self._name = name
        self._clock = clock

    async def save(self) -> tuple[SnapshotName, SnapshotManifest]:
        """Take a snapshot of the current state and publish it.

        Raises:
            StorageError: the local disk or the store reported an error. Nothing is published.
            CorruptStateError: the data read back differs from the data written.
        """
        path = self._scratch / "cut.qdsnap"
        file = await self._worker.run(lambda: _begin(self._scratch, path))
        try:
            async for piece in self._log.snapshot_file():
                await self._worker.run(partial(_write, file, path, piece))
            described = await self._worker.run(lambda: _end(file, path), patience_s=LONG_S)
            # The snapshot may contain entries that are applied but not durable yet. Wait until they are durable before
            # publishing: an archive must not contain a state that a crash could take back.
            while self._log.durable_index < described[0].header.index:
                await self._clock.sleep(_DURABLE_POLL_S)
            return await self._worker.run(
                lambda: self._repository.publish(path, *described, saved_by=self._name), patience_s=LONG_S
            )
        finally:
            # Do not wait for the cleanup: the replica may be stopping, and the previous job may hang in the object
            # store.
            self._worker.post(lambda: _discard(file, path))


def _begin(scratch: Path, path: Path) -> BinaryIO:
    with _refusals(path):
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


def _write(file: BinaryIO, path: Path, piece: bytes) -> None:
    check_reserve(path.parent)
    with _refusals(path):
        file.write(piece)


def _end(file: BinaryIO, path: Path) -> tuple[SnapshotInfo, str]:
    with _refusals(path):
        file.close()
    return describe_file(path)


def _discard(file: BinaryIO, path: Path) -> None:
    with contextlib.suppress(OSError):  # a full disk refuses the rest of the buffer, which is discarded anyway
        file.close()
    path.unlink(missing_ok=True)


@contextmanager
def _refusals(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror or error}", errno=error.errno or 0) from error


# -- the thread ------------------------------------------------------------------------------------------------------


_PATIENCE_S: Final = 60.0
#: Time limit of a job that transfers a whole snapshot.
LONG_S: Final = 3_600.0


class Worker:
    """A thread for jobs that may take long or never end, such as requests to a slow object store.

    It runs one job at a time. If a job exceeds its time limit, the caller gets an error, but the job continues, because
    a thread cannot be stopped. Until that job ends, all other jobs are refused at once, so that neither threads nor
    jobs pile up behind a store that hangs. Close the worker when it is no longer needed. A job that hangs then ends
    with the process.
    """

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._given_up: asyncio.Future[object] | None = None
        # Use a daemon thread. The interpreter waits at its end for threads of concurrent.futures, but not for daemon
        # threads.
        threading.Thread(target=self._run, name=name, daemon=True).start()

    async def run(self, job: Callable[[], T], *, patience_s: float = _PATIENCE_S) -> T:
        """Run a job in the thread. Return its result, or raise its exception.

        Raises:
            StorageError: this job or an earlier one exceeded its time limit.
        """
        if self._given_up is not None and not self._given_up.done():
            raise StorageError("the backup store does not respond: an earlier request is still waiting for an answer")
        loop = asyncio.get_running_loop()
        done: asyncio.Future[T] = loop.create_future()

        def work() -> None:
            try:
                result = job()
            except Exception as error:  # noqa: BLE001 - passed on to the caller
                tell(_fail, error)
            else:
                tell(_succeed, result)

        def tell(how: Callable[..., None], value: object) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed, and no caller waits any more
                loop.call_soon_threadsafe(how, done, value)

        self._jobs.put(work)
        try:
            async with asyncio.timeout(patience_s):
                return await shielded(done)
        except TimeoutError:
            self._given_up = done  # type: ignore[assignment] # only its end matters
            done.add_done_callback(lambda ended: ended.exception())
            raise StorageError(f"the backup store has not responded for {patience_s:.0f} s") from None

    def post(self, job: Callable[[], None]) -> None:
        """Queue a job that cannot fail. The caller does not wait for it."""
        self._jobs.put(job)

    def close(self) -> None:
        """Accept no more jobs. The thread ends after its current job."""
        self._jobs.put(None)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()


def _succeed[T](done: asyncio.Future[T], result: T) -> None:
    if not done.done():
        done.set_result(result)


def _fail[T](done: asyncio.Future[T], error: Exception) -> None:
    if not done.done():
        done.set_exception(error)
