"""One running replica. It runs the core's steps on an asyncio loop, with a real log, real links and real time.

The services use :class:`Replica`. Around ``core.Core``, a replica consists of:

* :class:`ReadyLoop`, which runs the steps and makes them durable
* :class:`MemberDirectory`, which follows the current members
* :class:`MemberChanges`, which sends membership changes to the leader
* :class:`SnapshotTasks`, the background tasks that cut, send and receive snapshots

Rules that may surprise:

* Any exception in a step ends the replica, even if only the disk is full. The log then refuses further writes, so
  nothing can be acknowledged. ``Replica.failed`` carries the reason, every waiting caller gets a correct outcome, and
  the other replicas go on.
* A data directory belongs to one member of one cluster. Never start a member with an empty directory under an identity
  that has voted before: replace the member instead. (A new directory looks the same as a lost one.)
"""

from __future__ import annotations

import asyncio
import gc
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from controlplane.base import failpoints
from controlplane.base.clock import Clock, SystemClock, next_tick
from controlplane.base.errors import Code, QuarterdeckError, RemovedError, StatusError, StoppedError, StorageError
from controlplane.base.listener import Listener
from controlplane.base.process import uncollected
from controlplane.base.rand import Rand, SystemRand
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import (
    HelloAck,
    MembershipAdd,
    MembershipReply,
    MembershipRequest,
    MembershipUpdate,
)
from controlplane.raft import metrics
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core, Ready
from controlplane.raft.disk import OpenDisk, RealDisk
from controlplane.raft.engine import Engine
from controlplane.raft.log import Flush, LogOwner
from controlplane.raft.membership import Founding, Membership, membership_of, read_founding, write_founding
from controlplane.raft.reserve import REFILL_S, LogReserve
from controlplane.raft.snapshot_transfer import SnapshotTransfer
from controlplane.raft.spacing import Spacing
from controlplane.raft.storage import Storage, create_storage, has_run_before, open_storage
from controlplane.raft.types import (
    AddMember,
    Applied,
    LeadershipListener,
    LogTail,
    Member,
    MemberChange,
    NeverSent,
    Outcome,
    PeerHandler,
    PromoteMember,
    RaftStatus,
    RemoveMember,
    SnapshotCut,
    StateMachine,
    UnknownOutcome,
    UpdateMember,
    outdated,
)
from controlplane.transport.peer import PeerAddress, PeerLinks
from controlplane.transport.tls import Reloader

_log = logging.getLogger("quarterdeck.raft")

T = TypeVar("T")

_SLOW_READ_S = 1.0
#: How long a stopping leader waits for a follower to take over, and then for the outcomes of its own writes.
_STEP_ASIDE_S = 1.0
_DRAIN_S = 0.3
#: Time between two log messages about the progress of reading the state back.
_TELL_S = 2.0
#: Size of the chunks of a snapshot that are loaded between two iterations of the event loop.
_LOAD_STEP_BYTES = 1 << 20


def _next_chunks(chunks: Iterator[bytes]) -> list[bytes]:
    """Read several chunks, because each call in another thread adds a delay."""
    batch: list[bytes] = []
    size_bytes = 0
    for chunk in chunks:
        batch.append(chunk)
        size_bytes += len(chunk)
        if size_bytes >= _LOAD_STEP_BYTES:
            break
    return batch


def _resolve(future: asyncio.Future[T], result: T | StatusError) -> None:
    """Pass a result or an error to a caller, unless it has stopped waiting."""
    if future.done():
        return
    if isinstance(result, StatusError):
        future.set_exception(result)
    else:
        future.set_result(result)


class Replica:
    """One running member of the cluster. Implements ``RaftHandle`` and ``LogReader``.

    Args:
        config: timers and sizes.
        cluster_id, members: the cluster and its members, as known at the start (see ``config.make_members``). A
            membership in the data directory takes precedence over ``members``.
        name: selects this replica from the members. If ``member_id`` is given, this is only the name that the replica
            uses for itself.
        member_id: selects this replica from the members, if it was added to a running cluster.
        settings: the members in the settings, by default ``members``. Differences from the actual membership are
            logged.
        data_dir: directory of the log and the snapshots. It is locked while the replica runs.
        state_machine: an empty state machine, which the replica restores and then feeds.
        create_data_dir: make the directory if it is missing.
        had_data: this process has already seen the member's data in the directory. If the data are missing now, the
            disk is not mounted.
        clock, rand: sources of time and randomness. The default is the machine's.
        tls: this member's certificate, for the links to its peers. None means plain text.
        open_disk: opens and locks the data directory. The default uses the machine's file system.
        dial, listen, listener: see PeerLinks.
        address: the address at which peers reach this replica. None means the address in the list of members.
        reserve_bytes: the disk space that is reserved for the log: see LogReserve.
        busy_s: see Spacing. None means that entries are never spaced.
    """

    def __init__(
        self,
        *,
        config: RaftConfig,
        cluster_id: int,
        members: Sequence[Member],
        name: str,
        data_dir: Path,
        state_machine: StateMachine,
        create_data_dir: bool = False,
        had_data: bool = False,
        member_id: int | None = None,
        settings: Sequence[Member] | None = None,
        clock: Clock | None = None,
        rand: Rand | None = None,
        tls: Reloader | None = None,
        open_disk: Callable[[], OpenDisk] | None = None,
        dial: Mapping[str, str] | None = None,
        listen: str | None = None,
        listener: Callable[..., Listener] = Listener,
        address: str | None = None,
        reserve_bytes: int = 0,
        busy_s: Callable[[], float] | None = None,
    ) -> None:
        config.validate()
        self._config = config
        self._cluster_id = cluster_id
        self._first_members = tuple(members)
        self._settings = self._first_members if settings is None else tuple(settings)
        me = next(m for m in members if (m.name == name if member_id is None else m.id == member_id))
        self._me = replace(me, name=name)
        self._data_dir = data_dir
        self._create_data_dir = create_data_dir and not had_data
        #: Whether the directory holds this member's data, or held them earlier. If the data are missing now, the disk
        #: is not mounted.
        self.has_data = had_data
        #: Whether no member of the cluster has data yet. The caller sets this before the start. If it is not set, a
        #: founding member waits for an election timeout before it stands for election. So if this member and another
        #: one have lost their disks, the member that still has its data can become leader first.
        self.all_are_new = False
        self._state_machine = state_machine
        self._tls = tls
        self._dial = dial
        self._listen = listen
        self._listener = listener
        self._address = address
        self._clock: Clock = clock or SystemClock()
        self._rand: Rand = rand or SystemRand()
        #: Why the last election that this replica won was held, and whether no other one has led since then.
        self.election_reason, self._led_last = "", False
        self._listeners: list[LeadershipListener] = []
        self._handlers: dict[str, PeerHandler] = {}
        self._open_disk = open_disk or (lambda: RealDisk(self._data_dir, create=self._create_data_dir))
        self._disk: OpenDisk | None = None
        self._reserve = LogReserve(data_dir, reserve_bytes) if reserve_bytes else None
        self._spacing = None if busy_s is None else Spacing(busy_s)
        self._refilling: asyncio.Task[None] | None = None
        self._storage: Storage | None = None
        self._core: Core | None = None
        self._links: PeerLinks | None = None
        self._snapshots: SnapshotTransfer | None = None
        self._snapshot_tasks: SnapshotTasks | None = None
        self._task: asyncio.Task[None] | None = None
        self._sync_thread = ThreadPoolExecutor(1, thread_name_prefix="wal-sync")
        self._snapshot_thread = ThreadPoolExecutor(1, thread_name_prefix="snapshot")
        self._stopping = False
        #: The applied index when the last step became durable.
        self._durable_index = 0
        self._loop: ReadyLoop | None = None
        self._directory: MemberDirectory | None = None
        #: Term, leader, and number of dropped messages, when they were last reported.
        self._seen: tuple[int, int | None, int] = (0, None, 0)
        self._told_at = 0.0
        self._changes = MemberChanges(self, self._clock, self._rand)
        #: Members whose link is up.
        self._linked: set[int] = set()
        #: Resolves with the reason if the replica had to stop by itself. :meth:`start` creates it, because it needs the
        #: event loop.
        self.failed: asyncio.Future[BaseException]

    # -- life cycle --------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Recover the state, listen on the peer address, and join the cluster. This may return before there is a
        leader.

        The log is enough to take part in consensus: this replica votes and acknowledges entries while it still reads
        its state back. This method returns once the state holds everything that the replica knows to be committed. It
        also returns if the replica had to stop by itself meanwhile: see ``failed``.

        Raises:
            ConfigError: the data directory or the address cannot be used, or belongs to another process or member.
            CorruptStateError: the state on disk is damaged and must not be served.
            StorageError: a disk operation failed.
        """
        self.failed = asyncio.get_running_loop().create_future()
        if self.has_data and not self._data_dir.is_dir():
            raise StorageError(f"data directory {self._data_dir} no longer exists; check that its disk is mounted")
        self._disk = self._open_disk()
        try:
            identity = LogOwner(self._cluster_id, self._me.id)
            ran_before = has_run_before(self._disk)
            if self.has_data and not ran_before:
                raise StorageError(
                    f"data directory {self._data_dir} no longer contains a log; check that its disk is mounted"
                )
            self.has_data = ran_before
            founding = read_founding(self._disk) if ran_before else None
            if not ran_before:
                founding = Founding(self._cluster_id, self._me.id, Membership(self._first_members))
                write_founding(self._disk, founding)
            opening = open_storage if ran_before else create_storage
            if self._reserve is not None:
                self._reserve.open()
            segment_bytes = self._config.wal_segment_bytes
            self._storage = opening(
                self._disk, identity, clock=self._clock, segment_bytes=segment_bytes, reserve=self._reserve
            )
            if self._reserve is not None:
                self._reserve.refill()
                self._refilling = asyncio.create_task(self._refill(self._reserve, self._storage), name="log-reserve")
            self.has_data = True
            ref = self._storage.snapshot_ref
            self._core = Core(
                config=self._config,
                me=self._me,
                members=self._first_members if founding is None else founding.membership.members,
                journal=self._storage.journal,
                state_machine=self._state_machine,
                clock=self._clock,
                rand=self._rand,
                membership=None if self._storage.snapshot is None else membership_of(self._storage.snapshot.header),
                restoring_to=None if ref is None else ref.index,
            )
            if ran_before or self.all_are_new:
                self._core.engine.no_leader_yet()
            self._directory = MemberDirectory(self._core.engine, self._me)
            self._directory.compare_settings(self._settings)
            self._snapshots = SnapshotTransfer(
                cluster_id=self._cluster_id,
                core=self._core,
                journal=self._storage.journal,
                store=self._storage.snapshots,
                state_machine=self._state_machine,
                newest=self._storage.snapshot_ref,
                clock=self._clock,
                io=self._io,
            )
            known = self._core.engine.memberships.active.get(self._me.id) or self._me
            self._links = PeerLinks(
                cluster_id=self._cluster_id,
                me=PeerAddress(self._me.id, self._me.name, self._address or known.peer_address),
                peers=[],
                events=self,
                clock=self._clock,
                rand=self._rand,
                tls=self._tls,
                empty_disk=not ran_before,
                on_outcast=self._on_outcast,
                dial=self._dial,
                listen=self._listen,
                listener=self._listener,
                elsewhere={m.name: m.peer_address for m in self._settings},
            )
            self.serve(CHANNEL, self._changes.serve)
            for channel, handler in self._handlers.items():
                self._links.serve(channel, partial(self._answer_peer, handler))
            self._snapshot_tasks = SnapshotTasks(
                self._snapshots,
                self._storage,
                clock=self._clock,
                sync_thread=self._sync_thread,
                kick=self.kick,
                fail=self._fail,
            )
            self._loop = ReadyLoop(
                core=self._core,
                storage=self._storage,
                config=self._config,
                clock=self._clock,
                sync_thread=self._sync_thread,
                send=self._links.send,
                released=self._released,
                attend=self._snapshot_tasks.attend,
                spacing=self._spacing,
            )
            self._directory.follow(self._links)
            await self._links.start()
        except BaseException:
            self._close_files()
            raise
        self._say("replica starts reading its state")
        self._told_at = self._clock.monotonic()
        self._task = asyncio.create_task(self._run(self._loop), name="raft-turns")
        self._snapshot_tasks.start()
        # While the state is read back, the process creates only objects that stay in memory. The garbage collector
        # would traverse them again and again.
        with uncollected():
            await self._recover(self._loop)
        self._say("replica started")

    async def _refill(self, reserve: LogReserve, storage: Storage) -> None:
        while True:
            await next_tick(self._clock, REFILL_S)
            await asyncio.to_thread(reserve.refill, storage.wal.segment_size)

    async def _recover(self, loop: ReadyLoop) -> None:
        """Read the state back while the steps run: first the snapshot, then the log entries after it."""
        core, storage = self._the_core(), self._storage
        assert storage is not None
        failure: Exception | None = None
        try:
            if storage.snapshot is not None and storage.snapshot_ref is not None:
                restoring = self._state_machine.begin_restore()
                chunks, taken = storage.snapshots.chunks(storage.snapshot_ref), 0
                in_thread = asyncio.get_running_loop().run_in_executor
                reading = in_thread(self._snapshot_thread, _next_chunks, chunks)
                while (batch := await reading) and not self._stopping:
                    reading = in_thread(self._snapshot_thread, _next_chunks, chunks)  # on another core, meanwhile
                    for chunk in batch:
                        restoring.feed(chunk)
                    taken += len(batch)
                    self._tell_progress("chunk", taken, storage.snapshot.chunks)
                if self._stopping:
                    return
                restoring.commit()
                core.restored()
                self.kick()
        except Exception as error:  # noqa: BLE001 - raised again below: see ReadyLoop._sync
            failure = error
        if failure is not None:
            self._fail(failure)
            assert self._task is not None
            await self._task
            raise failure
        while core.recovering and not self._stopping:
            await loop.next_step(deadline=self._clock.monotonic() + 1, stopping=False)
            self._tell_progress("entry", core.engine.applied_index, core.engine.commit_index)

    def _tell_progress(self, of_what: str, done: int, total: int) -> None:
        """Log the progress from time to time, if reading the state back takes long."""
        now = self._clock.monotonic()
        if now >= self._told_at + _TELL_S:
            self._told_at = now
            _log.info("reading the state name=%s %s=%d of=%d", self._me.name, of_what, done, total)

    def _say(self, what: str) -> None:
        engine = self._the_core().engine
        _log.info(
            "%s name=%s id=%x cluster=%x term=%d last_index=%d applied_index=%d",
            what,
            self._me.name,
            self._me.id,
            self._cluster_id,
            engine.term,
            engine.last_index,
            engine.applied_index,
        )

    async def _answer_peer(self, handler: PeerHandler, peer: str, payload: bytes) -> bytes:
        """Answer a peer's question about the state. This is refused until the state is completely read back."""
        if self._the_core().recovering:
            raise StatusError(Code.UNAVAILABLE, f"{self._me.name} is still loading its state")
        return await handler(peer, payload)

    async def stop(self, *, hand_over: bool = True) -> None:
        """Hand leadership over if this replica leads, answer every waiting caller, and close everything. Idempotent.

        Without ``hand_over``, the other members must notice the loss by themselves, as if this process had been killed.
        """
        if self._task is None:
            return
        core, task = self._the_core(), self._task
        self._task = None
        if hand_over and not task.done() and core.engine.voters:
            core.step_aside()
            await self._until(lambda: not core.engine.is_leader or task.done(), _STEP_ASIDE_S)
            await self._until(lambda: core.pending == 0 or task.done(), _DRAIN_S)
        self._stopping = True
        self.kick()
        await task
        await self._shut()

    async def _until(self, condition: Callable[[], bool], limit_s: float) -> None:
        end = self._clock.monotonic() + limit_s
        while not condition() and self._clock.monotonic() < end:
            self.kick()
            await self._clock.sleep(0.002)

    async def _shut(self) -> None:
        if self._loop is not None:
            self._loop.answer(self._the_core().abandon("the replica stopped"))
            self._loop.wake_waiters()
        if self._snapshot_tasks is not None:
            await self._snapshot_tasks.stop()
        if self._snapshots is not None:
            self._snapshots.abandon()
        if self._links is not None:
            await self._links.stop()
        self._close_files()

    async def _io(self, operation: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._snapshot_thread, operation)

    def _close_files(self) -> None:
        if self._refilling is not None:
            self._refilling.cancel()
        if self._reserve is not None:
            self._reserve.close()
        self._sync_thread.shutdown()
        self._snapshot_thread.shutdown()
        if self._storage is not None:
            self._storage.wal.close()
            self._storage.snapshots.close()
        if self._disk is not None:
            self._disk.close()

    async def _run(self, loop: ReadyLoop) -> None:
        try:
            await loop.run(lambda: self._stopping)
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - fail-stop: after any error, this replica must not go on
            self._fail(error)
        if self.failed.done():
            await self._shut()

    def _fail(self, error: BaseException) -> None:
        """Stop the replica because of an error: end the loop of steps, and report the reason once."""
        self._stopping = True
        if not self.failed.done() and isinstance(error, RemovedError):
            _log.error("replica stops name=%s: %s", self._me.name, error)
            self.failed.set_result(error)
        if not self.failed.done():
            _log.critical(
                "replica stops name=%s error=%s: %s", self._me.name, type(error).__name__, error,
                exc_info=None if isinstance(error, QuarterdeckError) else error,
            )  # fmt: skip
            self.failed.set_result(error)
        self.kick()

    # -- after each step ---------------------------------------------------------------------------------------

    def _released(self, ready: Ready) -> None:
        """Update the replica's state after the step's messages and answers have been sent."""
        core, directory = self._core, self._directory
        assert core is not None
        assert directory is not None
        engine = core.engine
        self._durable_index = min(engine.applied_index, core.stepped_index)
        for term, leading in ready.leadership:
            if leading:
                self._explain_election(term)
            _log.info("leadership changed name=%s term=%d leading=%s", self._me.name, term, leading)
            for listener in self._listeners:
                listener(term, leading)
        if ready.batched:
            metrics.ENTRY_WRITES.observe(ready.batched)
        if (seen := (engine.term, engine.leader, core.dropped)) != self._seen:
            self._observe(*seen)
        if directory.version != engine.members_version and self._links is not None:
            directory.follow(self._links)
        if core.removed_at is not None:
            self._fail(directory.removed(core.removed_at, self._data_dir))

    async def next_step(self, *, deadline: float) -> None:
        """Return when a step has ended, or at ``deadline`` (monotonic seconds).

        Raises:
            StatusError: Unavailable, because the replica is stopping.
        """
        if self._loop is None:
            raise StoppedError("the replica is not running")
        await self._loop.next_step(deadline=deadline, stopping=self._stopping)

    @property
    def core(self) -> Core:
        """The core. Raises StoppedError if the replica is not running."""
        return self._the_core()

    def kick(self) -> None:
        """Request a step soon, because there is work to do."""
        if self._loop is not None:
            self._loop.kick()

    def _explain_election(self, term: int) -> None:
        text, former = self._the_core().engine.election_reason
        led_last, self._led_last = self._led_last, True
        self.election_reason = "it had lost its majority" if led_last else text.format(self._name_of(former))
        _log.info("event=elected name=%s term=%d reason=%r", self._me.name, term, self.election_reason)

    def _observe(self, term: int, leader: int | None, dropped: int) -> None:
        """Report a new leader, term or number of dropped messages."""
        _, seen_leader, seen_dropped = self._seen
        self._seen = term, leader, dropped
        if leader is not None and leader != seen_leader:
            self._led_last &= leader == self._me.id
            _log.info("new leader name=%s leader=%s term=%d", self._me.name, self._name_of(leader), term)
        metrics.TERM.set(term)
        metrics.INBOX_DROPPED.inc(dropped - seen_dropped)

    def _name_of(self, member_id: int) -> str:
        """Return the member's name, or its id while it has no name."""
        assert self._directory is not None
        return self._directory.name_of(member_id)

    def _on_outcast(self, peer: PeerAddress, ack: HelloAck) -> None:
        """Stop, because a peer says that this replica is no longer a member."""
        assert self._directory is not None
        self._fail(self._directory.refused(peer, ack, self._data_dir))

    # -- PeerEvents --------------------------------------------------------------------------------------------

    def receive(self, peer_id: int, message: raft_pb2.RaftMessage, size_bytes: int) -> None:
        assert self._loop is not None
        if self.failed.done():
            return  # the state may be the result of half a change
        try:
            self._loop.receive(peer_id, message, size_bytes)
        except Exception as error:  # noqa: BLE001 - fail-stop, as for an error in a step
            self._fail(error)

    def link_up(self, peer_id: int) -> None:
        self._linked.add(peer_id)
        revision = 0 if self._links is None else self._links.revision(peer_id)
        self._tell_core(partial(self._the_core().link_up, peer_id, revision=revision))

    def link_down(self, peer_id: int) -> None:
        self._linked.discard(peer_id)
        self._tell_core(partial(self._the_core().link_down, peer_id))

    def peer_died(self, peer_id: int) -> None:
        self._tell_core(partial(self._the_core().peer_died, peer_id))

    def _tell_core(self, event: Callable[[], None]) -> None:
        try:
            event()
        except Exception as error:  # noqa: BLE001 - fail-stop, as for an error in a step
            self._fail(error)
        self.kick()

    # -- RaftHandle and LogReader ------------------------------------------------------------------------------

    def propose(
        self, payload: bytes, *, request_id: bytes, timeout_ms: int, first_attempt_index: int = 0, waits: bool = False
    ) -> asyncio.Future[Outcome]:
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        if self._stopping or self._core is None:
            future.set_result(NeverSent("the replica is stopping"))
            return future
        done = partial(_resolve, future)
        deadline = self._clock.monotonic() + timeout_ms / 1000
        try:
            self._core.propose(
                payload,
                request_id=request_id,
                deadline=deadline,
                done=done,
                first_attempt_index=first_attempt_index,
                waits=waits,
            )
            if (self._core.waits_until or self._core.has_slow_disk) and self._loop is not None:
                self._loop.advance_waiting_writes()
                return future
        except Exception as error:  # noqa: BLE001 - fail-stop, as for an error in a step
            self._fail(error)
            done(UnknownOutcome("the replica has failed"))
        self.kick()
        return future

    @property
    def applied_s(self) -> float:
        return float("-inf") if self._core is None else self._core.applied_s

    async def read_barrier(self, *, timeout_ms: int) -> int:
        if self._stopping or self._core is None:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: server stopped")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        started = self._clock.monotonic()
        self._core.read(deadline=started + timeout_ms / 1000, done=partial(_resolve, future))
        try:
            if self._loop is not None:
                self._loop.advance_reads()
        except Exception as error:  # noqa: BLE001 - fail-stop, as for an error in a step
            self._fail(error)
        index = await future
        if self._clock.monotonic() - started > _SLOW_READ_S:
            metrics.SLOW_READ_INDEXES.inc()
        return index

    async def change_members(self, change: MemberChange, *, timeout_ms: int) -> tuple[Member, ...]:
        if self._stopping or self._core is None:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: server stopped")
        return await self._changes.change(change, timeout_ms=timeout_ms)

    async def transfer_leadership(self, target_id: int | None, *, timeout_ms: int) -> None:
        if self._stopping or self._core is None:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: server stopped")
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        deadline = self._clock.monotonic() + timeout_ms / 1000
        self._core.transfer(target_id, deadline=deadline, done=partial(_resolve, future))
        self.kick()
        await future

    def status(self) -> RaftStatus:
        core, storage = self._the_core(), self._storage
        assert storage is not None
        engine = core.engine
        leader = engine.leader
        if leader not in self._linked and leader != self._me.id:
            leader = None  # the term had a leader, but without a link this replica cannot tell whether it is alive
        return RaftStatus(
            name=self._me.name,
            member_id=self._me.id,
            cluster_id=self._cluster_id,
            role=engine.role.value,
            leader=None if leader is None else self._name_of(leader),
            term=engine.term,
            commit_index=engine.commit_index,
            applied_index=engine.applied_index,
            last_index=engine.last_index,
            snapshot_index=0 if self._snapshots is None else self._snapshots.newest_index,
            members=engine.memberships.at(engine.applied_index).members,
            ready=core.ready,
            pending=core.pending,
            torn_bytes=0 if storage.report is None else storage.report.cut_bytes,
        )

    @property
    def term(self) -> int:
        return 0 if self._core is None else self._core.engine.term

    def members_below(self, revision: int) -> list[str]:
        links, directory = self._links, self._directory
        if links is None or directory is None:
            return []
        return sorted(directory.name_of(peer_id) for peer_id in links.below(revision))

    @property
    def unreached(self) -> Mapping[int, str]:
        """Members that this replica has no link to, by id, each with the reason as text for people."""
        return {} if self._links is None else self._links.unreached()

    @property
    def is_learner(self) -> bool:
        return self._directory is not None and self._directory.is_learner

    @property
    def leads(self) -> bool:
        return self._core is not None and self._core.engine.term_committed

    @property
    def durable_index(self) -> int:
        return self._durable_index

    def tail(self, after: int, *, entries_max: int, bytes_max: int) -> LogTail | None:
        engine = self._the_core().engine
        previous_term = engine.term_at(after)
        if previous_term is None:
            return None
        taken: list[tuple[int, int, bytes | None]] = []
        for command, index, term in engine.entries(after + 1, min(self._durable_index, after + entries_max) + 1):
            if taken and bytes_max < len(command):
                break
            bytes_max -= len(command)
            taken.append((index, term, command[1:] if command[:1] == b"\x00" else None))
        return LogTail(previous_term, tuple(taken))

    def on_leadership(self, listener: LeadershipListener) -> None:
        self._listeners.append(listener)

    def serve(self, channel: str, handler: PeerHandler) -> None:
        """See RaftHandle. This may be called before :meth:`start`."""
        self._handlers[channel] = handler
        if self._links is not None:
            self._links.serve(channel, handler)

    async def call(self, peer: str, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        if peer == self._me.name:
            handler = self._handlers.get(channel)
            if handler is None:
                raise StatusError(Code.UNIMPLEMENTED, f"{peer} does not support the channel {channel!r}")
            return await handler(peer, payload)
        # Also search the leader, under the name that status() gives it: the entry that made it a member may not have
        # arrived here yet.
        leader = self._the_core().engine.leader
        ids = [m.id for m in self._the_core().members] + ([] if leader is None else [leader])
        peer_id = next((member_id for member_id in ids if self._name_of(member_id) == peer), None)
        if peer_id is None:
            raise StatusError(Code.NOT_FOUND, f"no member {peer!r}")
        return await self.call_id(peer_id, channel, payload, timeout_ms=timeout_ms)

    async def call_id(self, member_id: int, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        """Call another member by id, because it may not have a name yet. Raises StatusError, as :meth:`call` does."""
        if self._links is None:
            raise StatusError(Code.UNAVAILABLE, "the replica is not running")
        return await self._links.call(member_id, channel, payload, timeout_ms=timeout_ms)

    def snapshot_file(self) -> AsyncIterator[bytes]:
        if self._snapshots is None:
            raise StoppedError("the replica is not running")
        return self._snapshots.file()

    async def cut_snapshot(self, *, keep_tail: bool = False) -> SnapshotCut:
        if self._snapshots is None or self._stopping:
            raise StoppedError("the replica is not running")
        if self._the_core().engine.applied_index == 0:
            raise StatusError(Code.UNAVAILABLE, "no entry has been applied yet, so no snapshot can be created")
        asked = self._snapshots.ask(keep_tail=keep_tail)
        self.kick()
        return await asked

    def _the_core(self) -> Core:
        if self._core is None:
            raise StoppedError("the replica is not running")
        return self._core


#: If a step appends at least this many writes, the next step waits briefly for more of them.
_PACE_FROM_WRITES = 4
#: After a step that took as long as this many pauses, enough writes are waiting already.
_LONG_STEP_PACES = 3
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
        """Work on a new read, at once if it needs no step."""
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
        core, journal, pace_s = self._core, self._storage.journal, self._config.pace_ms / 1000
        while not stopping():
            self._kicked, began_s = False, self._clock.monotonic()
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
            if ready.batched >= _PACE_FROM_WRITES and self._clock.monotonic() - began_s < _LONG_STEP_PACES * pace_s:
                # Many clients write at once, so their next writes arrive in a moment. They can then share one entry and
                # one sync.
                await self._clock.sleep(pace_s)
                has_waited = True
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


class MemberDirectory:
    """The current members, as one running replica sees them: their names, the links that the replica keeps to them, and
    differences from the settings.

    Args:
        me: this replica, with the name that it uses for itself.
    """

    def __init__(self, engine: Engine, me: Member) -> None:
        self._engine = engine
        self._me = me
        #: The engine's ``members_version`` when the links were last updated.
        self.version = -1
        #: Whether this replica is a learner, which receives the log and does not count towards a majority.
        self.is_learner = False

    def name_of(self, member_id: int) -> str:
        """Return the member's name, or its id while it has no name."""
        members = self._engine.memberships.all
        found = next((m for membership in reversed(members) for m in membership.members if m.id == member_id), None)
        return found.name if found is not None and found.name else f"{member_id:x}"

    def follow(self, links: PeerLinks) -> None:
        """Keep links to the peers that the engine communicates with, and tell removed members of their removal."""
        engine = self._engine
        self.version = engine.members_version
        active = engine.memberships.active
        self.is_learner = self._me.id in active.learners
        spoken_to = [address_of(m) for m in engine.links_wanted]
        removed = {r.id: r.index for r in engine.memberships.all[0].removed}
        links.set_peers(spoken_to, removed, keep=engine.leaving)
        _log.info(
            "members of the cluster name=%s members=%s",
            self._me.name,
            ",".join(m.name or f"{m.id:x}" for m in active.members),
        )

    def compare_settings(self, settings: Sequence[Member]) -> None:
        """Log where the settings differ from the replicated membership. The settings do not change the membership."""
        active = {m.name: m for m in self._engine.memberships.active.members}
        for member in settings:
            known = active.get(member.name)
            if known is None:
                _log.warning("initial cluster setting ignored: %s is not a member", member.name)
            elif member.peer_address != known.peer_address:
                text = (
                    "member %s has the peer address %s in the cluster and %s in the settings; both addresses are tried"
                )
                _log.info(text, known.name, known.peer_address, member.peer_address)
        for name in sorted(active.keys() - {m.name for m in settings} - {""}):
            _log.info("the settings do not list the member %s at %s", name, active[name].peer_address)

    def refused(self, peer: PeerAddress, ack: HelloAck, data_dir: Path) -> RemovedError:
        """The error for a peer's refusal to accept this replica as a member."""
        if ack.removed_at_index:
            return self.removed(ack.removed_at_index, data_dir)
        return RemovedError(
            f"member {self._me.name} ({self._me.id:x}) has lived before, as {peer.name} reports, and its data "
            "directory is new. A member that lost its log must not return under its old identity: remove the member "
            "and add a new one"
        )

    def removed(self, index: int, data_dir: Path) -> RemovedError:
        """The error for the removal of this member by the entry at ``index``."""
        return RemovedError(
            f"member {self._me.name} ({self._me.id:x}) was removed from the cluster at index {index}; its data are "
            f"obsolete. To use this machine again, empty {data_dir} and add a new member"
        )


def address_of(member: Member) -> PeerAddress:
    return PeerAddress(member.id, member.name, member.peer_address)


_members_log = logging.getLogger("quarterdeck.members")

CHANNEL = "members"
#: Time between two attempts to find the leader, and between two checks of a change that waits for another change.
_RETRY_S = 0.03
#: Time limit for one attempt at one leader.
_ATTEMPT_MS = 2_000
_HANDOVER_MS = 2_000
#: The first revision of the peer protocol that knows entries which change the members.
_CONFIG_REVISION = 1


class ReplicaParts(Protocol):
    """The parts of the replica that :class:`MemberChanges` uses."""

    @property
    def core(self) -> Core: ...
    @property
    def durable_index(self) -> int: ...
    def kick(self) -> None: ...
    async def call_id(self, member_id: int, channel: str, payload: bytes, *, timeout_ms: int) -> bytes: ...
    async def transfer_leadership(self, target_id: int | None, *, timeout_ms: int) -> None: ...
    async def next_step(self, *, deadline: float) -> None: ...
    def members_below(self, revision: int) -> list[str]: ...


class MemberChanges:
    """Executes membership changes that callers, or peers if this replica leads, ask for.

    All attempts at one change have the same id, and the replicated membership remembers the id. So if a caller repeats
    a change after a lost answer, the change is not made twice. A leader does not remove itself: it hands leadership
    over, and the next leader removes it.
    """

    def __init__(self, replica: ReplicaParts, clock: Clock, rand: Rand) -> None:
        self._replica = replica
        self._clock = clock
        self._rand = rand

    async def change(self, change: MemberChange, *, timeout_ms: int) -> tuple[Member, ...]:
        """See RaftHandle.change_members."""
        deadline = self._clock.monotonic() + timeout_ms / 1000
        request = _to_wire(change, self._rand.token(16))
        asked = False
        while (left_ms := round(1000 * (deadline - self._clock.monotonic()))) > 0:
            request.timeout_ms = min(left_ms, _ATTEMPT_MS)
            reply, sent = await self._ask(request)
            asked = asked or sent
            if reply is not None:
                await self._applied(reply.index, deadline)
                engine = self._core.engine
                # Return the members at the applied index, not at the reply's index. A later change may be applied
                # already, and older memberships are forgotten.
                return engine.memberships.at(engine.applied_index).members
            await self._clock.sleep(_RETRY_S)
        raise _timed_out(asked)

    async def serve(self, peer: str, payload: bytes) -> bytes:
        """Handle a change from a peer that believes this replica to be the leader."""
        request = MembershipRequest.FromString(payload)
        return (await self._lead(request, peer)).SerializeToString()

    async def _ask(self, request: MembershipRequest) -> tuple[MembershipReply | None, bool]:
        """Ask the leader for the change. Returns the leader's answer if it made the change, otherwise None, and whether
        the request was sent."""
        leader = self._core.engine.leader
        if leader is None:
            return None, False
        if leader == self._core.me.id:
            reply = await self._lead(request, self._core.me.name)
        else:
            try:
                payload = request.SerializeToString()
                answer = await self._replica.call_id(leader, CHANNEL, payload, timeout_ms=request.timeout_ms)
            except StatusError as error:
                if error.code not in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED) or "unhealthy" in error.message:
                    raise
                return None, True
            reply = MembershipReply.FromString(answer)
        return (None if reply.not_leader else reply), True

    async def _lead(self, request: MembershipRequest, asker: str) -> MembershipReply:
        """If this replica leads, append the change to the log and wait until it is committed.

        Raises:
            StatusError: the change is not allowed.
        """
        core = self._core
        change, attempt_id = _from_wire(request), request.attempt_id
        deadline = self._clock.monotonic() + request.timeout_ms / 1000
        not_leader = MembershipReply(not_leader=True)
        if old := self._replica.members_below(_CONFIG_REVISION):
            # An old member would treat the entry as corruption, and would not accept further messages from this leader.
            raise outdated(old)
        while core.engine.is_leader and self._clock.monotonic() < deadline:
            term = core.engine.term
            known = attempt_id in core.engine.memberships.active.attempts
            if isinstance(change, RemoveMember) and change.member_id == core.me.id and not known:
                if not core.engine.voters:
                    text = "etcdserver: re-configuration failed due to not enough started members"
                    raise StatusError(Code.FAILED_PRECONDITION, text)
                await self._hand_over()
                return not_leader
            index = core.change_members(change, attempt_id=attempt_id)
            if index is None:
                await self._replica.next_step(deadline=min(deadline, self._clock.monotonic() + _RETRY_S))
                continue
            if not known:
                _members_log.info("membership change index=%d asker=%s change=%r", index, asker, change)
            self._replica.kick()
            if await self._committed(index, term, deadline):
                return MembershipReply(index=index)
            return not_leader
        return not_leader

    async def _committed(self, index: int, term: int, deadline: float) -> bool:
        """Wait until the entry that this leader appended in ``term`` is committed, applied, and durable on this leader.
        After the change, the leader may be the only member, so its own disk must hold the entry. Returns False if the
        result is unknown."""
        engine = self._core.engine
        while self._replica.durable_index < index:
            if not engine.is_leader or engine.term != term or self._clock.monotonic() >= deadline:
                return False
            await self._replica.next_step(deadline=deadline)
        return engine.is_leader and engine.term == term

    async def _hand_over(self) -> None:
        """Let another member lead before this leader is removed. If that fails, the caller tries again."""
        try:
            await self._replica.transfer_leadership(None, timeout_ms=_HANDOVER_MS)
        except StatusError as error:
            _members_log.warning("leadership not transferred error=%r", error.message)

    async def _applied(self, index: int, deadline: float) -> None:
        while self._core.engine.applied_index < index:
            if self._clock.monotonic() >= deadline:
                raise _timed_out(True)
            await self._replica.next_step(deadline=deadline)

    @property
    def _core(self) -> Core:
        return self._replica.core


def _timed_out(asked: bool) -> StatusError:
    return StatusError(Code.UNAVAILABLE, "etcdserver: request timed out", unknown_outcome=asked)


def _to_wire(change: MemberChange, attempt_id: bytes) -> MembershipRequest:
    request = MembershipRequest(attempt_id=attempt_id)
    if isinstance(change, AddMember):
        request.add.CopyFrom(
            MembershipAdd(
                peer_address=change.peer_address,
                learner=change.learner,
                name=change.name,
                client_endpoint=change.client_endpoint,
                metrics_endpoint=change.metrics_endpoint,
            )
        )
    elif isinstance(change, RemoveMember):
        request.remove = change.member_id
    elif isinstance(change, PromoteMember):
        request.promote = change.member_id
    else:
        request.update.CopyFrom(
            MembershipUpdate(
                id=change.member_id,
                name=change.name,
                peer_address=change.peer_address,
                client_endpoint=change.client_endpoint,
                metrics_endpoint=change.metrics_endpoint,
            )
        )
    return request


def _from_wire(request: MembershipRequest) -> MemberChange:
    kind = request.WhichOneof("change")
    if kind == "add":
        add = request.add
        return AddMember(add.peer_address, add.learner, add.name, add.client_endpoint, add.metrics_endpoint)
    if kind == "remove":
        return RemoveMember(request.remove)
    if kind == "promote":
        return PromoteMember(request.promote)
    if kind == "update":
        update = request.update
        return UpdateMember(
            update.id,
            update.name if update.HasField("name") else None,
            update.peer_address if update.HasField("peer_address") else None,
            update.client_endpoint if update.HasField("client_endpoint") else None,
            update.metrics_endpoint if update.HasField("metrics_endpoint") else None,
        )
    raise StatusError(Code.UNIMPLEMENTED, "this replica does not support this membership change; upgrade it first")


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
