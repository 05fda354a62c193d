"""Runs the steps of the core on an asyncio loop, and keeps their order: step, sync, then send and answer."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Executor

from controlplane.base import failpoints
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError, StorageError
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft import metrics
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core, Ready
from controlplane.raft.log import Flush
from controlplane.raft.spacing import Spacing
from controlplane.raft.storage import Storage
from controlplane.raft.types import Applied

_SLOW_APPLY_S = 0.1


class ReadyLoop:
    """Runs the steps, makes them durable, and then sends their messages and answers. While a sync runs, inputs are
    collected for the next step, which results in group commit. Without work, the loop sleeps until an input arrives or
    a timer is due.

    Args:
        sync_thread: the thread that writes and syncs the log.
        send: sends a message to a peer. Returns False if the message is lost.
        released: called after the messages and answers of a step have been sent.
        attend: called between two steps, to do other work. If it returns an awaitable, the loop awaits it.
        spacing: chooses the pause between two entries. None means no pause.
        before_step: called before each step.
    """

    def __init__(
        self,
        *,
        core: Core,
        storage: Storage,
        config: RaftConfig,
        clock: Clock,
        sync_thread: Executor,
        send: Callable[[int, raft_pb2.RaftMessage], bool],
        released: Callable[[Ready], None],
        attend: Callable[[Ready], Awaitable[object] | None],
        spacing: Spacing | None = None,
        before_step: Callable[[], None] = lambda: None,
    ) -> None:
        self._core = core
        self._storage = storage
        self._config = config
        self._clock = clock
        self._sync_thread = sync_thread
        self._send = send
        self._released = released
        self._attend = attend
        self._spacing = spacing
        self._before_step = before_step
        self._kicked = False
        self._sleeper: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        #: Monotonic time for which the timer is set.
        self._timer_due = 0.0
        self._step_ended: list[asyncio.Future[None]] = []
        #: A sync is slow if it takes longer. The leader then sends one heartbeat, so that followers keep waiting. It
        #: sends no second one, because a leader whose disk hangs must be replaced.
        self._slow_sync_s = config.election_min_ms / 2000
        #: When that heartbeat is due. None if no sync of a leader is under way.
        self._sign_of_life_at: float | None = None
        #: A sync is under way, and the one before it was slow.
        self._awaits_slow_disk = False

    def kick(self) -> None:
        """Request a step soon, because there is work to do."""
        self._kicked = True
        if self._sleeper is not None and not self._sleeper.done():
            self._sleeper.set_result(None)

    # The next three methods try the shortcuts. The table above Core.receive_without_step says what each may do.

    def receive(self, peer_id: int, message: raft_pb2.RaftMessage, size_bytes: int) -> None:
        """Handle a peer's message, in the next step or, if it needs none, at once."""
        core = self._core
        if (ready := core.receive_read_message(peer_id, message)) is not None:
            self._release_reads(ready)
            return
        # While the loop sleeps, no sync is under way.
        is_durable = self._sleeper is not None and not self._sleeper.done() and not self._storage.wal.pending
        answers = core.receive_without_step(peer_id, message) if is_durable else None
        if answers is None:
            core.receive(peer_id, message, size_bytes)
            self.kick()
            if self._awaits_slow_disk and (ready := core.commit_during_sync(peer_id, message)) is not None:
                self._send_all(ready.messages)
                self._apply(ready)
                self._answer_now(ready)
        elif answers:
            for answer in answers:
                self._send(peer_id, answer)
            self._wake_by(core.engine.election_deadline)  # it is random, and may be earlier than before
        elif core.waits_until:
            self._wake_by(core.waits_until)

    def advance_waiting_writes(self) -> None:
        """Work on a new write that may wait, at once if it needs no step."""
        if (messages := self._core.advance_waiting_writes()) is None:
            self.kick()
        else:
            self._send_all(messages)
            self._wake_by(self._core.next_wake())

    def advance_reads(self) -> None:
        """Work on new reads, at once if they need no step."""
        if (ready := self._core.advance_reads()) is None:
            self.kick()
        else:
            self._release_reads(ready)

    def _release_reads(self, ready: Ready) -> None:
        self.answer(ready)
        self._send_all(ready.messages)
        self._wake_by(self._core.next_wake())

    async def run(self, stopping: Callable[[], bool]) -> None:
        """Run steps until ``stopping`` returns True. Any exception from here ends the replica."""
        core, journal = self._core, self._storage.journal
        while not stopping():
            self._kicked, began_s = False, self._clock.monotonic()
            self._before_step()
            ready = core.step()
            if ready.batched and self._spacing is not None:
                pause_s = self._spacing.after_entry(ready.batched, began_s)
                core.spaced_until = began_s + pause_s if pause_s and core.engine.is_leader else 0.0
            flush = journal.take_dirty()
            # Send these messages before this disk has the log, so that followers write and sync the entries at the same
            # time. See Core._split_by_sync.
            self._send_all(ready.messages_before_sync)
            has_waited = False
            if flush is None:
                self._apply(ready)
            else:
                has_waited = await self._sync(flush, ready)
            # The step is durable, so its messages and answers may be sent.
            failpoints.hit("raft.send.before")
            self._send_all(ready.messages)
            self._answer_now(ready)
            self._released(ready)
            if self._step_ended:
                self.wake_waiters()
            # If an entry failed to apply during the sync, no snapshot may be cut from the state.
            if not stopping() and (work := self._attend(ready)) is not None:
                await work
            # If the event loop has run during this step, the next one begins at once, before any woken task runs.
            if not (has_waited and (self._kicked or core.has_work)):
                await self._next_input()
        if (flush := journal.take_dirty(is_last=True)) is not None:
            await self._storage.wal.save(flush, self._sync_thread)

    async def _sync(self, flush: Flush, ready: Ready) -> bool:
        """Write and sync the log, and apply committed entries meanwhile. They are on a majority of disks, so they need
        not wait for this disk. Returns whether the event loop has run meanwhile."""
        syncing = self._storage.wal.save(flush, self._sync_thread)
        failpoints.hit("raft.ahead.after")
        failure: Exception | None = None
        try:
            self._apply(ready)
            if ready.answers_before_sync:
                self._answer_now(ready)
        except Exception as error:  # noqa: BLE001 - raised again below
            failure = error
        if failure is not None:
            # This error is the reason for the stop, even if the sync fails, too. It is raised outside the ``except``
            # block: in code compiled by mypyc, an exception is lost if its handler contains an await.
            await asyncio.gather(syncing, return_exceptions=True)
            raise failure
        waits, began_s = not syncing.done(), self._clock.monotonic()
        if waits and ready.answers_before_sync and self._core.engine.is_leader:
            self._sign_of_life_at = due = began_s + self._slow_sync_s
            self._wake_by(due)
        self._awaits_slow_disk = self._core.has_slow_disk
        try:
            await syncing
        except StorageError:
            self.answer(ready.withheld("the log could not be written"))
            raise
        finally:
            self._sign_of_life_at, self._awaits_slow_disk = None, False
        took_s = self._clock.monotonic() - began_s
        self._core.has_slow_disk = waits and took_s > self._slow_sync_s
        if self._core.has_slow_disk:
            self._core.synced_slowly(took_s)
        return waits

    def _apply(self, ready: Ready) -> None:
        started = self._clock.monotonic()
        # This does the same as process.uncollected, whose overhead is too high for each write.
        collects = gc.isenabled()
        gc.disable()
        try:
            self._core.apply(ready)
        finally:
            if collects:
                gc.enable()
        if ready.applied:
            apply_s = self._clock.monotonic() - started
            metrics.APPLY_SECONDS.observe(apply_s)
            if apply_s > _SLOW_APPLY_S:
                metrics.SLOW_APPLY.inc()

    def _send_all(self, messages: Iterable[tuple[int, raft_pb2.RaftMessage]]) -> None:
        for peer_id, message in messages:
            if not self._send(peer_id, message) and message.HasField("append_entries"):
                metrics.HEARTBEAT_SEND_FAILURES.inc()

    def _answer_now(self, ready: Ready) -> None:
        """Report the step's outcomes and reads to the waiting callers, exactly once."""
        if ready.outcomes:
            failpoints.hit("raft.answer.before")
        self.answer(ready)
        ready.outcomes, ready.reads, ready.transfers = [], [], []

    def answer(self, ready: Ready) -> None:
        """Call the callbacks of the step's writes, reads and transfers."""
        for done, outcome in ready.outcomes:
            if not isinstance(outcome, Applied):
                metrics.PROPOSALS_FAILED.inc()
            done(outcome)
        for read_done, result in ready.reads:
            if isinstance(result, StatusError):
                metrics.READ_INDEXES_FAILED.inc()
            read_done(result)
        for moved, error in ready.transfers:
            moved(error)

    def _next_input(self) -> Awaitable[None]:
        """Return an awaitable that ends when the next step is due. It always lets the event loop serve the sockets at
        least once."""
        core = self._core
        if core.has_work or self._kicked:
            return asyncio.sleep(0)
        due = core.next_wake()
        if due <= self._clock.monotonic():
            return asyncio.sleep(0)
        self._wake_by(due)
        self._sleeper = asyncio.get_running_loop().create_future()
        return self._sleeper

    def _wake_by(self, due: float) -> None:
        """Request a step no later than ``due`` (monotonic seconds). An earlier timer stays, because nearly every step
        postpones the next deadline, and a timer that fires early costs less than a new one for each step."""
        if self._timer is not None:
            if self._timer_due <= due:
                return
            self._timer.cancel()
        self._timer_due = due
        self._timer = asyncio.get_running_loop().call_later(due - self._clock.monotonic() + 0.0005, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if (alive_at := self._sign_of_life_at) is not None:
            if alive_at > self._clock.monotonic():
                self._wake_by(alive_at)
            else:
                self._sign_of_life_at = None
                self._send_all(self._core.engine.signs_of_life())
        if self._sleeper is None or self._sleeper.done():
            return  # a step is under way, and sets the next timer
        core = self._core
        # A follower always runs the step, because its heartbeats need none, and steps also start snapshots.
        if core.engine.is_leader and (due := core.next_wake()) > self._clock.monotonic():
            self._wake_by(due)
        else:
            self.kick()

    async def next_step(self, *, deadline: float, stopping: bool) -> None:
        """Return when a step has ended, or at ``deadline`` (monotonic seconds).

        Raises:
            StatusError: Unavailable, because the replica is stopping.
        """
        if stopping:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: server stopped", unknown_outcome=True)
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._step_ended.append(ended)
        try:
            await asyncio.wait((ended,), timeout=max(0.0, deadline - self._clock.monotonic()))
        finally:
            if ended in self._step_ended:
                self._step_ended.remove(ended)

    def wake_waiters(self) -> None:
        """Wake the callers that wait for the end of a step."""
        ended, self._step_ended = self._step_ended, []
        for waiter in ended:
            if not waiter.done():
                waiter.set_result(None)
