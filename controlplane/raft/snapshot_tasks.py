"""Runs the work of ``snapshot_transfer`` in the background, beside the steps."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Executor

from controlplane.base.clock import Clock
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft import metrics
from controlplane.raft.core import Ready
from controlplane.raft.snapshot_transfer import SnapshotTransfer
from controlplane.raft.storage import Storage

_INBOX_MAX = 64
#: Busy steps check at this interval whether a snapshot must be cut or a follower needs one. Idle steps always check.
_LOOK_S = 0.2


class SnapshotTasks:
    """The background tasks that cut snapshots, and that send and receive their chunks.

    Args:
        sync_thread: the thread that writes the log, and therefore also drops its segments.
        kick: requests a step after a task has made progress.
        fail: stops the replica with the error of a task.
    """

    def __init__(
        self,
        snapshots: SnapshotTransfer,
        storage: Storage,
        *,
        clock: Clock,
        sync_thread: Executor,
        kick: Callable[[], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._snapshots = snapshots
        self._storage = storage
        self._clock = clock
        self._look_at = 0.0
        #: The last task that cut a snapshot. The next step may come before its first turn.
        self._cutting: asyncio.Task[None] | None = None
        self._sync_thread = sync_thread
        self._kick = kick
        self._fail = fail
        self._inbox: asyncio.Queue[tuple[int, raft_pb2.RaftMessage]] = asyncio.Queue(_INBOX_MAX)
        #: Tasks in the order in which they were started. They are also cancelled in this order, because the simulator
        #: must be deterministic.
        self._tasks: dict[asyncio.Task[None], None] = {}

    def start(self) -> None:
        self._begin(self._handle_messages())

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def attend(self, ready: Ready) -> Awaitable[object] | None:
        """Work between two steps: pass on snapshot messages, start tasks that are due, and drop log segments that are
        no longer needed."""
        snapshots, now = self._snapshots, self._clock.monotonic()
        for item in ready.snapshot_messages:
            if self._inbox.full():
                break  # the leader offers the snapshot again
            self._inbox.put_nowait(item)
        if now >= self._look_at or snapshots.asked or not (ready.batched or ready.applied or ready.messages):
            self._look_at = now + _LOOK_S
            snapshots.offer()
            if (self._cutting is None or self._cutting.done()) and snapshots.due:
                self._cutting = self._begin(self._cut())
        if (index := snapshots.compact_to) is not None:
            snapshots.compact_to = None
            loop = asyncio.get_running_loop()
            return loop.run_in_executor(self._sync_thread, self._storage.wal.compact_to, index)
        return None

    def _begin(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run a background task. If it fails, the replica stops."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)

    async def _handle_messages(self) -> None:
        while True:
            peer_id, message = await self._inbox.get()
            beside = await self._snapshots.handle(peer_id, message)
            if beside is not None:
                self._begin(self._beside(beside))
            self._kick()

    async def _beside(self, work: Coroutine[None, None, None]) -> None:
        await work
        self._kick()

    async def _cut(self) -> None:
        with metrics.SNAPSHOT_SAVE_SECONDS.time():
            await self._snapshots.cut()
        self._kick()
