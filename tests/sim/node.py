"""One simulated replica: the production driver, links, log, store and services, as a process in virtual time.

This module simulates the life of the process: start, orderly end, kill, power loss, pause, and a failing disk. The
process contains production code on the simulated loop, network and disk. Only the gRPC server is missing, which
``rpc.py`` replaces.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

from controlplane.base.errors import CorruptStateError, RemovedError, StorageError
from controlplane.base.event_loop.long_steps import LONG_S
from controlplane.base.processes.options import Retention
from controlplane.base.rand import SeededRand
from controlplane.etcd.calls import Caller, LeaderGuard
from controlplane.etcd.compaction import AutoCompactor
from controlplane.etcd.integrity import CorruptMemberError, Integrity
from controlplane.etcd.kv import LocalKV
from controlplane.etcd.restore import LiveRestore
from controlplane.etcd.watch import WatchService
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core, Ready
from controlplane.raft.replica import Replica
from controlplane.raft.timeout_stretching import Processor
from controlplane.raft.types import Member, RaftRole
from controlplane.store.auth import ROOT
from controlplane.store.store import Store
from tests.sim.checks import CheckedStore, Checks
from tests.sim.checks_disk import DiskChecks
from tests.sim.disk import PowerLoss, SimDisk
from tests.sim.loop import SimLoop
from tests.sim.net import SimNet, SimPort
from tests.sim.scheduler import NodeClock, Scheduler

__all__ = ["Breakage", "SimNode", "at_once", "run_now"]


CLUSTER_ID = 1
#: The interval between progress notifications of a watch.
_PROGRESS_EVERY_S = 0.4
#: The interval between two comparisons of state hashes.
_COMPARED_EVERY_S = 0.3


class Breakage:
    """The part that a deliberately broken build omits. The checks must catch each such build."""

    def __init__(
        self,
        *,
        send_before_sync: bool = False,
        read_locally: bool = False,
        checks_disks: bool = True,
        on_start: Callable[[SimNode], None] = lambda node: None,
    ) -> None:
        self.send_before_sync = send_before_sync
        self.read_locally = read_locally
        #: False disables ``checks_disk``, which would catch a missing sync before the check under test can.
        self.checks_disks = checks_disks
        #: Called with every replica before its first step, to break a part of it.
        self.on_start = on_start


async def _at_once[T](operation: Callable[[], T]) -> T:
    return operation()


def run_now[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never waits."""
    try:
        work.send(None)
    except StopIteration as ended:
        return ended.value  # type: ignore[no-any-return]
    raise AssertionError("it waited for something")


def at_once[T](operation: Callable[[], T], /) -> Awaitable[T]:
    return _at_once(operation)


class _Administrators:
    """An authorizer that treats every caller as the administrator."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def caller(self, context: Any) -> Caller:
        return self

    async def user(self) -> str | None:
        return ROOT if self._store.auth.enabled else None


class SimNode:
    """A member and its disk. It is ``alive`` between :meth:`start` and :meth:`crash`, and ``serving`` while it accepts
    clients."""

    def __init__(
        self,
        *,
        scheduler: Scheduler,
        net: SimNet,
        checks: Checks,
        disk_checks: DiskChecks,
        config: RaftConfig,
        me: Member,
        members: Sequence[Member],
        sync_s: tuple[float, float],
        breakage: Breakage,
        services: bool = True,
        compared: bool = False,
        busy: bool = False,
        retention: Retention = Retention(),  # noqa: B008 - frozen
    ) -> None:
        self.me = me
        self.name = me.name
        self._members = members
        self._s = scheduler
        self._net = net
        self._checks = checks
        self._disk_checks = disk_checks
        self.config = config
        self.sync_s = sync_s
        #: The duration of disk operations while the disk is slow, also after a restart. None: the disk is not slow.
        self.slow_sync_s: tuple[float, float] | None = None
        self._slowdown = 1.0
        self._slow_step_s = 0.0
        #: The number of messages that were handled during a slow sync, by the replica's role at that time.
        self.during_sync: Counter[RaftRole] = Counter()
        self._breakage = breakage
        self._services = services
        self._compared = compared
        self._busy = busy
        self._retention = retention
        self.disk = SimDisk(SeededRand(scheduler.rand.randint(0, 1 << 30)))
        disk_checks.add(self.name, me.id, lambda: self.disk)
        self.alive = False
        self.serving = False
        #: Whether the replica was told to stop and is still shutting down.
        self.leaving = False
        self.boot = 0
        #: The error with which the replica stopped by itself since its last start.
        self.stopped: BaseException | None = None
        #: Called when the replica stops by itself. By default this is a violation.
        self.on_stop: Callable[[SimNode, BaseException], None] = lambda node, error: scheduler.fail(error)
        #: Called when the disk stops the machine.
        self.on_power_loss: Callable[[SimNode], None] = lambda node: None
        #: Whether the replica was removed from the cluster, and must not start again.
        self.retired = False
        self.loop: SimLoop
        self.clock: NodeClock
        self.replica: Replica
        self.core: Core
        self.machine: CheckedStore
        self.kv: LocalKV
        self.restoring: LiveRestore
        self.watching: WatchService
        self.integrity: Integrity
        #: Callbacks that tell waiting clients about the death of the process.
        self.waiting: dict[int, Callable[[], None]] = {}

    # -- life --------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Recover the state from the disk, and join the cluster."""
        assert not self.alive
        self.boot += 1
        self.stopped = None
        self._s.note("start", self.name)
        self.clock = NodeClock(self._s, self._s.between(1_000, 9_000), self._s.between(0.999, 1.001))
        self.loop = loop = SimLoop(self._s, self.clock, self.name, self._net)
        loop.slowdown = self._slowdown
        loop.operation_s = self._operation_s
        loop.on_power_loss = self.stop_in_power_loss
        if self._breakage.send_before_sync:
            self.disk.sync_later = lambda sync: self._s.after(self._operation_s(), sync)
        self.alive = True
        self._net.started(self.name)
        loop.spawn(self._run)

    async def _run(self) -> None:
        """Start the process as ``app.py`` does, but without its ports."""
        self.machine = CheckedStore(self.name, self._checks, lambda: self._s.now)
        rand = SeededRand(self._s.rand.randint(0, 1 << 30))
        self.replica = replica = Replica(
            config=self.config,
            cluster_id=CLUSTER_ID,
            members=self._members,
            name=self.name,
            member_id=self.me.id,
            data_dir=Path("sim"),
            state_machine=self.machine,
            clock=self.clock,
            rand=rand,
            open_disk=lambda: self.disk,
            listener=SimPort,
            busy_s=self.clock.monotonic if self._busy else None,
            processor=Processor(lambda: self.loop.runnable_s, lambda now_s: self._slow_step_s),
        )
        try:
            self.kv = LocalKV(
                replica,
                self.machine.store,
                clock=self.clock,
                rand=rand,
                election_timeout_ms=self.config.election_max_ms,
                progress_every_s=_PROGRESS_EVERY_S,
            )
            self.restoring = LiveRestore(
                self.kv, replica, self.machine.store, self.clock, rand, lambda: self.disk.capacity_bytes
            )
            self._serve_streams(replica, rand)
            if self._services:
                self.kv.start()
                self.loop.spawn(self.restoring.run)
                self._keep_house(replica)
            await replica.start()
            assert replica._core is not None
            self.core = replica._core
            self._observe_steps()
            if self._breakage.read_locally:
                self._read_locally()
            self._breakage.on_start(self)
            self.serving = True
            replica.on_leadership(self._note_leadership)
            await asyncio.wait([replica.failed])
            raise replica.failed.result()
        except PowerLoss:
            self.stop_in_power_loss()
        except (StorageError, CorruptStateError, RemovedError) as error:
            self.stop_by_itself(error)
        except Exception as error:  # noqa: BLE001 - a bug ends the run
            self._s.fail(error)

    def _serve_streams(self, replica: Replica, rand: SeededRand) -> None:
        """Start the services with streaming calls. Every caller is the administrator, because user permissions have
        clients of their own."""
        store = self.machine.store
        guard = LeaderGuard(replica, self.clock, election_timeout_ms=self.config.election_max_ms)
        authorizer: Any = _Administrators(store)
        self.watching = WatchService(
            self.kv, store, guard, authorizer, self.clock, rand, progress_every_s=_PROGRESS_EVERY_S
        )

    def _keep_house(self, replica: Replica) -> None:
        """Start the other tasks of every replica (``replica/backend.py``)."""
        if self._retention.seconds is not None:
            self.loop.spawn(AutoCompactor(self.kv, self.clock, lambda: self.leads, self._retention).run)
        self.integrity = Integrity(self.kv, replica, self.machine.store, self.clock, every_s=_COMPARED_EVERY_S)
        if self._compared:
            self.loop.spawn(self._compare)

    async def _compare(self) -> None:
        try:
            await self.integrity.run()
        except CorruptMemberError as error:
            self.stop_by_itself(error)

    def stop_by_itself(self, error: BaseException) -> None:
        """Stop the process after a fatal error, and report the error."""
        self._s.note("stopped", self.name, type(error).__name__)
        self.stopped = error
        self.retired = self.retired or isinstance(error, RemovedError)
        self.crash(power=False)
        self.on_stop(self, error)

    def stop_in_power_loss(self) -> None:
        """Stop the machine, because the disk reached the chosen operation."""
        self.disk.stop_at = None
        self.crash(power=True)
        self.on_power_loss(self)

    def _read_locally(self) -> None:
        async def at_once(*, timeout_ms: int) -> int:
            return self.machine.applied_index

        replica: Any = self.replica
        replica.read_barrier = at_once

    def _observe_steps(self) -> None:
        core: Any = self.core
        step, commit_during_sync = core.step, core.commit_during_sync
        boot = self.boot

        def observed() -> Ready:
            ready: Ready = step()
            engine = self.core.engine
            self._checks.stepped(self.name, boot, engine)
            self._disk_checks.committed(self.name, engine)
            sent = len(ready.messages_before_sync) + len(ready.messages)
            self._s.note("turn", self.name, engine.term, engine.last_index, engine.commit_index, sent)
            return ready

        def observed_during_sync(peer_id: int, message: RaftMessage) -> Ready | None:
            ready: Ready | None = commit_during_sync(peer_id, message)
            if ready is not None:
                self.during_sync[self.core.engine.role] += 1
            self._disk_checks.committed(self.name, self.core.engine)
            return ready

        core.step, core.commit_during_sync = observed, observed_during_sync

    def _note_leadership(self, term: int, leading: bool) -> None:
        self._s.note("leading", self.name, term, leading)
        if leading:
            self._checks.leases.leader_began(self._s.now)

    def _operation_s(self) -> float:
        if self.slow_sync_s is not None:
            return self._s.between(*self.slow_sync_s)
        return self._s.between(*self.sync_s) * (20 if self._s.chance(0.01) else 1)

    def crash(self, *, power: bool) -> None:
        """Kill the process, as with kill -9, or cut the machine's power. Unsynced data may be lost."""
        if not self.alive:
            return
        self._s.note("crash", self.name, power)
        self.alive = self.serving = self.leaving = False
        self.boot += 1
        self.loop.kill()
        for operation in self.loop.unfinished():
            if not self._s.chance(0.6):
                break
            # The operation was in progress, so some of its steps happened.
            self.disk.stop_at = len(self.disk.operations) + self._s.rand.randint(0, 3)
            try:
                operation()
            except PowerLoss, StorageError:
                break  # this is the intended interruption
        if power:
            self.disk.power_loss()
        else:
            self.disk.process_died()
        self._net.died(self.name, noticed=not power)
        waiting, self.waiting = self.waiting, {}
        if not power:
            for tell in waiting.values():
                tell()

    def terminate(self, gone: Callable[[], None] = lambda: None) -> None:
        """Stop the process in order, as on SIGTERM, like ``app.py`` does. ``gone`` is called at the end."""
        if not self.serving or self.leaving:
            return
        self.leaving = True
        self._s.note("terminate", self.name)
        self.loop.spawn(lambda: self._leave(gone))

    async def _leave(self, gone: Callable[[], None]) -> None:
        await self.replica.stop()
        if self.replica.failed.done():
            return  # the replica failed meanwhile; the task that waits for the failure reports it
        self.crash(power=False)
        gone()

    def pause(self, seconds: float) -> None:
        """Pause the process, as with SIGSTOP: messages wait, and timers fire late."""
        self._s.note("pause", self.name, seconds)
        if self.leads:
            self._checks.leases.leader_paused(self._s.now, seconds)
        if self.alive:
            self.loop.pause(self._s.now + seconds)

    def throttle(self, cores: float, *, is_quota: bool = True) -> None:
        """Give the process only this share of a core, also after a restart. The process can read a quota, but it does
        not know what other processes or a hypervisor take."""
        self._s.note("throttle", self.name, cores)
        self._slowdown = 1 / cores
        self._slow_step_s = LONG_S / cores if is_quota and cores < 1 else 0.0
        if self.alive:
            self.loop.slowdown = self._slowdown

    # -- control from outside the simulation -------------------------------------------------------------------

    def kick(self) -> None:
        """Wake the replica for another step."""
        self.loop.call_soon(self.replica.kick)

    def monotonic(self) -> float:
        return self.clock.monotonic()

    @property
    def leads(self) -> bool:
        return self.serving and self.core.engine.is_leader
