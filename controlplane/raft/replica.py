"""One running replica. It runs the core's steps on an asyncio loop, with a real log, real links and real time.

The services use :class:`Replica`. Around ``core.Core``, a replica consists of:

* ``ready_loop``, which runs the steps and makes them durable
* ``member_directory``, which follows the current members
* ``member_requests``, which sends membership changes to the leader
* ``snapshot_tasks``, the background tasks that cut, send and receive snapshots

Rules that may surprise:

* Any exception in a step ends the replica, even if only the disk is full. The log then refuses further writes, so
  nothing can be acknowledged. ``Replica.failed`` carries the reason, every waiting caller gets a correct outcome, and
  the other replicas go on.
* A data directory belongs to one member of one cluster. Never start a member with an empty directory under an identity
  that has voted before: replace the member instead. (A new directory looks the same as a lost one.)
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from controlplane.base.clock import Clock, SystemClock, next_tick
from controlplane.base.errors import Code, QuarterdeckError, RemovedError, StatusError, StoppedError, StorageError
from controlplane.base.processes.process import uncollected
from controlplane.base.rand import Rand, SystemRand
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import HelloAck
from controlplane.raft import metrics
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core, Ready
from controlplane.raft.disk import OpenDisk, RealDisk
from controlplane.raft.first_epochs import FirstEpochs, forget_epochs
from controlplane.raft.log import LogOwner
from controlplane.raft.member_directory import MemberDirectory
from controlplane.raft.member_directory import address_of as address_of  # for programs that import it here
from controlplane.raft.member_requests import CHANNEL, MemberChanges
from controlplane.raft.member_requests import ReplicaParts as ReplicaParts  # likewise
from controlplane.raft.membership import Founding, Membership, membership_of, read_founding, write_founding
from controlplane.raft.proposals import decode_batch
from controlplane.raft.ready_loop import ReadyLoop
from controlplane.raft.reserve import REFILL_S, LogReserve
from controlplane.raft.snapshot_tasks import SnapshotTasks
from controlplane.raft.snapshot_transfer import SnapshotTransfer
from controlplane.raft.spacing import Spacing
from controlplane.raft.storage import Storage, create_storage, has_run_before, open_storage, supersede
from controlplane.raft.timeout_stretching import Lateness, Processor
from controlplane.raft.types import (
    Failover,
    LeadershipListener,
    LogTail,
    Member,
    MemberChange,
    NeverSent,
    Outcome,
    PeerHandler,
    RaftStatus,
    SnapshotCut,
    StateMachine,
    UnknownOutcome,
)
from controlplane.transport.peer import PeerAddress, PeerLinks
from controlplane.transport.ports.listener import Listener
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


def _resolve[T](future: asyncio.Future[T], result: T | StatusError) -> None:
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
        cluster_id, members: the cluster and its members, as known at the start (see ``replica.config.make_members``). A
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
        processor: see Lateness. None means that the kernel reports nothing.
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
        processor: Processor | None = None,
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
        #: None unless this replica leads, and its process has seen an earlier term.
        self.failover: Failover | None = None
        self._majority_heard_s = float("-inf")
        self._listeners: list[LeadershipListener] = []
        self._handlers: dict[str, PeerHandler] = {}
        self._open_disk = open_disk or (lambda: RealDisk(self._data_dir, create=self._create_data_dir))
        self._disk: OpenDisk | None = None
        self._reserve = LogReserve(data_dir, reserve_bytes) if reserve_bytes else None
        self._spacing = None if busy_s is None else Spacing(busy_s)
        self._processor = processor or Processor(lambda: 0.0, lambda now_s: 0.0)
        self._measuring: asyncio.Task[None] | None = None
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
        self._has_new_reads = False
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
                forget_epochs(self._disk)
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
            first_epochs = FirstEpochs(self._disk)
            is_still_empty = self._me.id in first_epochs and ref is None and not self._storage.wal.hard_state.term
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
            engine = self._core.engine
            lateness = Lateness(engine.timeouts, self._processor, self._clock, engine.excuse)
            measuring = lateness.run(lambda: self._the_core().recovering, lambda: engine.is_leader)
            self._measuring = asyncio.create_task(measuring, name="raft-lateness")
            known = engine.memberships.active.get(self._me.id) or self._me
            self._links = PeerLinks(
                cluster_id=self._cluster_id,
                me=PeerAddress(self._me.id, self._me.name, self._address or known.peer_address),
                peers=[],
                events=self,
                clock=self._clock,
                rand=self._rand,
                tls=self._tls,
                empty_disk=not ran_before or is_still_empty,
                first_epochs=first_epochs,
                on_outcast=self._on_outcast,
                dial=self._dial,
                listen=self._listen,
                listener=self._listener,
                elsewhere={m.name: m.peer_address for m in self._settings},
                stretch=engine.timeouts.round_trip_s,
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
                send=self._send,
                released=self._released,
                attend=self._snapshot_tasks.attend,
                spacing=self._spacing,
                before_step=lateness.check,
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

    def _send(self, peer_id: int, message: raft_pb2.RaftMessage) -> bool:
        assert self._core is not None
        assert self._links is not None
        timeouts = self._core.engine.timeouts
        if timeouts.delay_ms or timeouts.slow_step_ms:
            message.delay_ms = timeouts.delay_ms
            message.slow_step_ms = timeouts.slow_step_ms
        return self._links.send(peer_id, message)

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
        for task in (self._refilling, self._measuring):
            if task is not None:
                task.cancel()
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
                began_s = max(engine.leader_worked_s, self._majority_heard_s)
                if math.isfinite(began_s):
                    self.failover = Failover(self._clock.monotonic() - began_s, self._clock.wall_ms())
            else:
                self.failover = None
                self._majority_heard_s = engine.majority_heard_s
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
        if ack.disk_lost and self._disk is not None and not self.failed.done():
            # The leader may have sent entries meanwhile. The next start would then not be recognized as empty.
            try:
                supersede(self._disk, f"{peer.name} has reported that this member has lost its log")
            except StorageError as error:
                _log.error("event=refusal_not_saved reason=%r", str(error))
        self._fail(self._directory.refused(peer, ack, self._data_dir))

    # -- PeerEvents --------------------------------------------------------------------------------------------

    def receive(self, peer_id: int, message: raft_pb2.RaftMessage, size_bytes: int) -> None:
        assert self._loop is not None
        if self.failed.done():
            return  # the state may be the result of half a change
        assert self._core is not None
        engine = self._core.engine
        try:
            if peer_id == engine.leader_node:
                engine.timeouts.leaders_slow_step_ms = message.slow_step_ms
            if message.delay_ms and peer_id in engine.voters:
                engine.timeouts.reported(message.delay_ms, self._clock.monotonic())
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

    async def confirm_commits(self, *, timeout_ms: int) -> None:
        await self._read(timeout_ms, waits_for_large_entry=False)

    def unapplied_writes(self, after: int) -> list[tuple[int, bytes]]:
        engine = self._the_core().engine
        entries = engine.entries(max(after, engine.applied_index) + 1, engine.commit_index + 1)
        batches = [(index, decode_batch(command[1:])) for command, index, _ in entries if command[:1] == b"\x00"]
        return [(index, proposal.payload) for index, batch in batches for proposal in batch.proposals]

    async def read_barrier(self, *, timeout_ms: int) -> int:
        return await self._read(timeout_ms, waits_for_large_entry=True)

    async def _read(self, timeout_ms: int, *, waits_for_large_entry: bool) -> int:
        if self._stopping or self._core is None:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: server stopped")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[int] = loop.create_future()
        started = self._clock.monotonic()
        deadline = started + timeout_ms / 1000
        self._core.read(deadline=deadline, done=partial(_resolve, future), waits_for_large_entry=waits_for_large_entry)
        if not self._has_new_reads:
            self._has_new_reads = True
            loop.call_soon(self._advance_reads)
        index = await future
        if self._clock.monotonic() - started > _SLOW_READ_S:
            metrics.SLOW_READ_INDEXES.inc()
        return index

    def _advance_reads(self) -> None:
        """Work on all reads of one iteration of the event loop, so that they share one round of messages."""
        self._has_new_reads = False
        try:
            if self._loop is not None and not self._stopping:
                self._loop.advance_reads()
        except Exception as error:  # noqa: BLE001 - fail-stop, as for an error in a step
            self._fail(error)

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

    async def cut_snapshot(self) -> SnapshotCut:
        if self._snapshots is None or self._stopping:
            raise StoppedError("the replica is not running")
        if self._the_core().engine.applied_index == 0:
            raise StatusError(Code.UNAVAILABLE, "no entry has been applied yet, so no snapshot can be created")
        asked = self._snapshots.ask()
        self.kick()
        return await asked

    def _the_core(self) -> Core:
        if self._core is None:
            raise StoppedError("the replica is not running")
        return self._core
