"""The store below a replica's API: either the built-in store, which Raft replicates, or an existing etcd cluster.

The API, sessions, controllers and scheduler are the same with both (:class:`Backend`). This module connects the parts
of the built-in store. ``etcd_backend`` does the same for etcd.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import grpc
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from controlplane.api.open_streams import OpenStreams
from controlplane.api.operator_service import OperatorService
from controlplane.api.replica_group import ReplicaGroup
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import StatusError
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.limits import MIB
from controlplane.base.processes.options import RETENTION_DEFAULT_S, parse_retention
from controlplane.base.processes.process import Check
from controlplane.base.rand import Rand
from controlplane.client.fence import acquire_fence
from controlplane.etcd import service as etcd_service
from controlplane.etcd.cluster import ETCD_VERSION
from controlplane.etcd.compaction import AutoCompactor
from controlplane.etcd.history_limit import HistoryLimiter
from controlplane.etcd.integrity import CorruptMemberError, Integrity
from controlplane.etcd.kv import LocalKV
from controlplane.etcd.metrics import StateMetrics
from controlplane.etcd.restore import LiveRestore
from controlplane.external_etcd.config import StoreConfig
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2, operator_pb2, operator_pb2_grpc
from controlplane.raft.config import RaftConfig, make_members
from controlplane.raft.membership import Founding
from controlplane.raft.replica import Replica
from controlplane.raft.spacing import runnable_s
from controlplane.raft.timeout_stretching import Processor
from controlplane.raft.types import RaftHandle, RaftLogReader
from controlplane.recovery import quarantine
from controlplane.recovery.readability import read_encryption, why_unreadable
from controlplane.recovery.recording import Recording, RecordingStore
from controlplane.replica.archive import describe_archive, open_archive
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.member import is_here, keep_published
from controlplane.replica.peer_metrics import PeerMetrics
from controlplane.replica.refounding import note_served
from controlplane.replica.slow_leader import SlowLeader
from controlplane.replica.stream_guard import StreamGuard
from controlplane.store.kv import Freeze, KVStore
from controlplane.store.store import Alarms, Store
from controlplane.transport.authorization import AuthorizationInterceptor
from controlplane.transport.handlers import FanOutRegistrar, HandlerTable
from controlplane.transport.interceptors import StatusInterceptor
from controlplane.transport.ports.listener import Listener
from controlplane.transport.tls import Reloader, auth_context_of

if TYPE_CHECKING:
    from aiohttp import web

    from controlplane.recovery.backups import Backups

log = logging.getLogger("quarterdeck.backend")

_HAND_OVER_MS: Final = 1_000


class Backend(Protocol):
    """The store and the other replicas, with the parts of a replica's life cycle that depend on them."""

    @property
    def kv(self) -> KVStore: ...

    @property
    def group(self) -> ReplicaGroup: ...

    @property
    def streams(self) -> OpenStreams: ...

    @property
    def log(self) -> RaftLogReader: ...

    @property
    def recording(self) -> Recording: ...

    @property
    def freeze(self) -> Freeze: ...

    @property
    def services(self) -> Sequence[str]:
        """Full names of the gRPC services that :meth:`add_services` adds, for health checks and reflection."""
        ...

    def routes(self) -> Iterable[Any]:
        """Return additional HTTP routes. Not called before ``leader_tasks`` is imported."""
        ...

    @property
    def ready_checks(self) -> Mapping[str, Check]:
        """Additional checks for ``/readyz``."""
        ...

    @property
    def live_checks(self) -> Mapping[str, Check]:
        """Additional checks for ``/livez``."""
        ...

    @property
    def versions(self) -> Mapping[str, str]:
        """Additional fields for ``/version``."""
        ...

    @property
    def collectors(self) -> Sequence[Collector]:
        """The metrics to show while the backend runs."""
        ...

    @property
    def log_index(self) -> Callable[[], int] | None:
        """Returns the index of the last log entry that was applied here. None if this process has no log."""
        ...

    @property
    def isolation_ms(self) -> int:
        """How long a process keeps its agents although it cannot deliver reports to a leader. This is longer than a
        failover."""
        ...

    @property
    def has_data(self) -> bool:
        """Whether the data directory was seen to contain this member's data."""
        ...

    @property
    def failed(self) -> asyncio.Future[BaseException]:
        """Completed when the backend had to stop by itself."""
        ...

    #: How this replica reaches its etcd, or None with the built-in store. New settings apply at once.
    etcd: StoreConfig | None
    #: Adds information about the surrounding process to the status of this replica.
    describe: Callable[[operator_pb2.StatusResponse], None]
    #: Returns the status of this replica.
    status: Callable[[], operator_pb2.StatusResponse]

    def history_grows_too_fast(self) -> bool:
        """Return whether large writes must be slowed down, so that the store's history stays within its limit."""
        ...

    def election_reason(self) -> str:
        """Say why the election that this replica has just won was held."""
        ...

    def lost_replicas(self) -> Mapping[str, str]:
        """Return the names of the replicas that this one misses, each with the reason."""
        ...

    def add_services(self, server: grpc.aio.Server) -> None:
        """Add the gRPC services of the store and for the other replicas."""
        ...

    async def start(self) -> None: ...

    async def catch_up(self, timeout_ms: int) -> None:
        """Return when the watches have every write that was acknowledged before the call. Raises StatusError."""
        ...

    async def hand_over(self) -> None:
        """Let another replica lead, if this one does. Raises StatusError."""
        ...

    async def stop(self) -> None:
        """Hand over leadership, and stop taking part."""
        ...

    async def close(self) -> None:
        """Release all resources, after the last request was answered."""
        ...

    async def begin_term(self, term: int) -> api_pb2.Fence:
        """Fence off the writes of earlier leaders. Return the fence that every write of this term compares."""
        ...

    async def run_leader_tasks(self) -> None:
        """Do the store's work that only the leader does, while this replica leads. Returns when a restore has replaced
        the state and the fence. Then the work for the term must start again."""
        ...


def make_backend(
    config: ReplicaConfig,
    *,
    had_data: bool,
    founding: Founding | None,
    clock: Clock,
    rand: Rand,
    tls: Reloader | None = None,
) -> Backend:
    """Create the backend that the configuration selects. Raises ConfigError.

    Args:
        tls: this member's certificate, if it has one.
    """
    if config.store is None:
        return EmbeddedBackend(config, had_data=had_data, founding=founding, clock=clock, rand=rand, tls=tls)
    from controlplane.replica.etcd_backend import ExternalBackend

    return ExternalBackend(config, config.store, clock=clock, rand=rand, tls=tls)


class EmbeddedBackend:
    """A Raft replica with the built-in store. ``had_data``: whether an earlier replica in this process found data in
    the directory."""

    def __init__(
        self,
        config: ReplicaConfig,
        *,
        had_data: bool,
        founding: Founding | None,
        clock: Clock,
        rand: Rand,
        tls: Reloader | None = None,
    ) -> None:
        cluster_id, members = make_members(
            config.cluster_token, ((m.name, m.peer, m.client, m.metrics) for m in config.initial_cluster)
        )
        settings = members
        # Members can be added and removed after the first start. From then on, the data directory determines the
        # members, not the settings.
        if founding is not None:
            cluster_id, members = founding.cluster_id, founding.membership.members
        self._config = config
        self._knows_its_address = bool(config.listen_peer) or is_here(config.me.peer)
        self._clock = clock
        self._cluster_id = cluster_id
        self._rand = rand
        self.store = Store(cluster_id=cluster_id)
        # Snapshots alone need no work for each write. `qd backup enable` may start the recording later.
        self.recording = RecordingStore(self.store, clock, records=bool(config.backup and config.backup.interval_ms))
        self._backups: Backups | None = None
        self.raft = Replica(
            config=RaftConfig.of(
                heartbeat_ms=config.heartbeat_ms,
                election_min_ms=config.election_ms_min,
                election_max_ms=config.election_ms_max,
                snapshot_entries=config.snapshot_entries,
            ),
            cluster_id=cluster_id,
            members=members,
            name=config.name,
            data_dir=config.data_dir,
            state_machine=self.recording,
            create_data_dir=True,
            had_data=had_data,
            member_id=None if founding is None else founding.member_id,
            settings=settings,
            clock=clock,
            rand=rand,
            tls=tls,
            dial=dict(config.dial),
            listen=config.listen_peer or None,
            listener=partial(Listener, admits=config.admits),
            address=config.me.peer if self._knows_its_address else None,
            reserve_bytes=config.disk_reserve_bytes,
            busy_s=runnable_s,
            processor=Processor(runnable_s, slow_step_s),
        )
        self.group = self.log = self.raft
        self.kv = LocalKV(
            self.raft, self.store, clock=clock, rand=rand, election_timeout_ms=config.election_ms_max,
            quota_bytes=config.quota_backend_bytes, request_bytes_max=config.max_request_bytes,
        )  # fmt: skip
        self.freeze = self.kv.freeze
        self.etcd: StoreConfig | None = None
        self.integrity = Integrity(self.kv, self.raft, self.store, clock)
        self.restoring = LiveRestore(
            self.kv, self.raft, self.store, clock, rand, lambda: shutil.disk_usage(config.data_dir).free,
            partial(why_unreadable, read_encryption(config.encryption_provider_config)),
        )  # fmt: skip
        self._clocks = PeerClocks(self.raft, clock)
        self.slow_leader = SlowLeader(self.raft, clock)
        #: Set when a restore has replaced the state.
        self._replaced = asyncio.Event()
        #: Log index of the last restore before this term began.
        self._known_restore = 0
        self.store.leases.listen(lambda _: self._note_replaced())
        retention = parse_retention(config.auto_compaction_mode, config.auto_compaction_retention)
        self.compactor = AutoCompactor(self.kv, clock, self._leads, retention, self.raft)
        self._history = HistoryLimiter(self.kv, self.store, clock, self._leads)
        #: An operator who has asked for more history than the default gets all of it, as in etcd.
        self._limits_history = retention.seconds is not None and retention.seconds <= RETENTION_DEFAULT_S
        self._work: tuple[asyncio.Task[None], ...] = ()
        self._failed: asyncio.Future[BaseException] | None = None
        self.services = etcd_service.SERVICE_NAMES
        self.guard = [AuthorizationInterceptor()] if tls is not None else []
        self.streams = OpenStreams()
        self._gateway_table = HandlerTable([StatusInterceptor(clock), *self.guard, StreamGuard(self.streams)])
        self.versions = {"etcdserver": ETCD_VERSION, "etcdcluster": ETCD_VERSION}
        # The checks have the same names as in etcd.
        self.live_checks: Mapping[str, Check] = {"serializable_read": self._check_local_read}
        self.ready_checks: Mapping[str, Check] = {
            **self.live_checks, "data_corruption": self._check_sound, "non_learner": self._check_voter,
        }  # fmt: skip
        #: Not part of ``/readyz``, because reads still work.
        self.warnings: Mapping[str, Check] = {"NOSPACE": self._check_space}
        self.describe: Callable[[operator_pb2.StatusResponse], None] = lambda _: None
        self._operator = OperatorService(self.raft, self.store, clock, self.restoring, describe=self._describe)
        self.status: Callable[[], operator_pb2.StatusResponse] = self._operator.status
        self.log_index: Callable[[], int] | None = lambda: self.store.applied_index
        self.isolation_ms = 1_500
        self.collectors = (
            StateMetrics(self.store, self.raft, version=ETCD_VERSION, quota_bytes=self.kv.quota_bytes), self._clocks,
            PeerMetrics(self.raft),
        )  # fmt: skip

    def routes(self) -> Iterable[Any]:
        from controlplane.etcd.gateway import Gateway

        return Gateway(self._gateway_table, required_certificate if self.guard else certificate_behind).routes()

    @property
    def has_data(self) -> bool:
        return self.raft.has_data

    @property
    def failed(self) -> asyncio.Future[BaseException]:
        return self._failed or self.raft.failed

    def history_grows_too_fast(self) -> bool:
        return self._history.grows_too_fast

    def election_reason(self) -> str:
        return self.raft.election_reason

    def lost_replicas(self) -> Mapping[str, str]:
        """Leave out the guess about a firewall, which is wrong in the first seconds after a power cut."""
        unreached = {member: why.partition(";")[0] for member, why in self.raft.unreached.items()}
        return {one.name: unreached[one.id] for one in self.raft.status().members if one.name and one.id in unreached}

    def add_services(self, server: grpc.aio.Server) -> None:
        etcd_service.add_services(
            FanOutRegistrar(server, self._gateway_table), self.kv, self.raft, self.store, clock=self._clock,
            election_timeout_ms=self._config.election_ms_max, tls=self._config.tls is not None,
            non_voting=self._config.non_voting,
        )  # fmt: skip
        operator_pb2_grpc.add_OperatorServicer_to_server(self._operator, server)

    async def start(self) -> None:
        """Recover the state, and take part in the cluster. Raises CorruptStateError, StorageError."""
        quarantine.check(self._config.data_dir)
        self._backups = open_archive(
            self._config, self.raft, self.recording, self.kv, self._cluster_id, self._clock, self._rand
        )
        self.kv.start()
        await self.raft.start()
        loop = asyncio.get_running_loop()
        self._failed = loop.create_future()
        self.raft.failed.add_done_callback(self._note_failed)
        self._work = (
            loop.create_task(self.integrity.run(), name="integrity"),
            loop.create_task(self.compactor.run(), name="compactor"),
            *([loop.create_task(self._history.run(), name="history-limit")] if self._limits_history else []),
            loop.create_task(self.kv.sweep(), name="sweep"),
            loop.create_task(self.restoring.run(), name="restoring"),
            loop.create_task(self._clocks.run(), name="peer-clocks"),
            loop.create_task(self._publish(), name="publish"),
            *([loop.create_task(self._backups.run(), name="backups")] if self._backups is not None else []),
        )
        for task in self._work:
            task.add_done_callback(self._note_ended)

    async def _publish(self) -> None:
        await keep_published(self.raft, self._config.me, self._clock, moves=self._knows_its_address)
        await asyncio.to_thread(note_served, self._config)

    def _describe(self, status: operator_pb2.StatusResponse) -> None:
        status.problems.extend(filter(None, (self._check_space(), self._check_sound())))
        status.join_flags.extend(self._config.join_flags())
        status.non_voting = self._config.non_voting and self.raft.is_learner
        if (failover := self.raft.failover) is not None:
            status.last_failover.pause_seconds = failover.pause_s
            status.last_failover.ended_ms = failover.ended_ms
        describe_archive(self._config.backup, self._backups, status)
        self.describe(status)
        unreached = self.raft.unreached
        for member in status.members:
            member.unreached = unreached.get(member.id, "")

    def _check_sound(self) -> str | None:
        return corrupt_problem(self.store.alarms, self.raft.status().member_id)

    def _check_space(self) -> str | None:
        return no_space_problem(self.store, self.kv.quota_bytes)

    def _check_voter(self) -> str | None:
        return (
            "this replica is a learner: it does not vote and serves only some requests"
            if self.raft.is_learner and not self._config.non_voting
            else None
        )

    async def _check_local_read(self) -> str | None:
        try:
            await self.kv.range(rpc_pb2.RangeRequest(key=b"\0", serializable=True, limit=1))
        except StatusError as error:
            return error.message
        return None

    def _leads(self) -> bool:
        status = self.raft.status()
        return status.leader == status.name

    def _note_failed(self, failed: asyncio.Future[BaseException]) -> None:
        if not failed.cancelled():
            self._fail(failed.result())

    def _note_ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, CorruptMemberError):
            quarantine.impose(self._config.data_dir, str(error))
        if error is not None:
            log.critical("event=part-failed part=%s error=%r", task.get_name(), error)
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if self._failed is not None and not self._failed.done():
            self._failed.set_result(error)

    async def catch_up(self, timeout_ms: int) -> None:
        # All replicas apply a large entry at the same time, so no other replica would serve the watches better.
        await self.raft.confirm_commits(timeout_ms=timeout_ms)

    async def hand_over(self) -> None:
        if self._leads():
            await self.raft.transfer_leadership(None, timeout_ms=_HAND_OVER_MS)

    async def stop(self) -> None:
        for task in self._work:
            task.cancel()
        await asyncio.gather(*self._work, return_exceptions=True)
        await self.raft.stop()
        if self._backups is not None:
            self._backups.close()

    async def close(self) -> None:
        await self.kv.stop()

    async def begin_term(self, term: int) -> api_pb2.Fence:
        self._known_restore = self.store.restored_index
        return await acquire_fence(self.kv, name=self._config.name, term=term, clock=self._clock)

    async def run_leader_tasks(self) -> None:
        """Watch the leader's speed until a restore. Compaction is not part of this: a full store refuses the leader
        key, and compaction must still work then, because it frees space."""
        await run_until_first(self._wait_for_restore(), self.slow_leader.run())

    async def _wait_for_restore(self) -> None:
        """Wait for a restore, which replaces all keys including the leader key."""
        while self.store.restored_index == self._known_restore:
            self._replaced.clear()
            await self._replaced.wait()

    def _note_replaced(self) -> None:
        if self.store.restored_index != self._known_restore:
            self._replaced.set()


def certificate_behind(request: web.BaseRequest) -> Mapping[str, Sequence[bytes]]:
    transport = request.transport
    return auth_context_of(transport.get_extra_info("ssl_object") if transport is not None else None)


def required_certificate(request: web.BaseRequest) -> Mapping[str, Sequence[bytes]]:
    """Like :func:`certificate_behind`, but raises PermissionError if the caller has no certificate."""
    found = certificate_behind(request)
    if not found:
        raise PermissionError("a client certificate is required: use --cacert, --cert and --key")
    return found


# -- problems of a serving replica, for `qd status`, /health and /readyz?verbose -------------------------------------


def no_space_problem(store: Store, quota_bytes: int) -> str | None:
    """Describe the alarm NOSPACE while it is raised. ``quota_bytes`` is this replica's quota, 0 if there is none."""
    if not store.alarms.no_space:
        return None
    size = f"{store.size_bytes / MIB:.1f} MiB"
    if quota_bytes and store.size_bytes >= 0.9 * quota_bytes:
        return (
            f"the store is full: {size} of {quota_bytes / MIB:.1f} MiB, and refuses writes that add data. "
            "Give the replicas a larger --quota-backend-bytes (on machines, with --replica-arg), or delete keys that "
            "nobody needs and run etcdctl compact REVISION. Then run etcdctl alarm disarm"
        )
    return (
        f"the store was full, and still refuses writes that add data. It has {size} now; run etcdctl alarm disarm to "
        "accept them again"
    )


def corrupt_problem(alarms: Alarms, member_id: int) -> str | None:
    """Describe the alarm CORRUPT if it is raised for this member, or if a client raised it."""
    if member_id in alarms.quarantined:
        return (
            "alarm activated: CORRUPT: the state of this replica differs from the state of the other replicas. "
            "Replace this member (qd member remove, add)"
        )
    if alarms.corrupt:
        return "alarm activated: CORRUPT: a client raised it; reads and writes are refused until etcdctl alarm disarm"
    return None


# -- clock differences between the replicas --------------------------------------------------------------------------


CHANNEL: Final = "clock"
_PERIOD_S: Final = 15.0
_TIMEOUT_MS: Final = 1_000
_WALL_MS: Final = struct.Struct("<q")


class PeerClocks:
    """Measures how far the clocks of the other replicas differ from this machine's clock. This is a metrics collector.
    Call :meth:`run` while the replica runs.

    A wrong clock causes failures that seem to have other reasons, especially failures with certificates. The replicas
    ask each other for the time on their own channel. Replicas of releases without this channel are left out.
    """

    def __init__(self, raft: RaftHandle, clock: Clock) -> None:
        self._raft = raft
        self._clock = clock
        self._ahead_s: dict[str, float] = {}
        raft.serve(CHANNEL, self._tell)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. Called by the registry at each scrape."""
        shown = GaugeMetricFamily(
            "quarterdeck_peer_clock_difference_seconds",
            "Seconds by which a peer's clock is ahead of this machine's clock.",
            labels=["peer"],
        )
        for name, ahead_s in self._ahead_s.items():
            shown.add_metric([name], ahead_s)
        yield shown

    async def run(self) -> None:
        """Compare the clocks regularly, until cancelled."""
        while True:
            await self._clock.sleep(_PERIOD_S)
            await self.compare()

    async def compare(self) -> None:
        """Ask every other member once. Members that do not answer are not shown."""
        status = self._raft.status()
        found: dict[str, float] = {}
        for name in (m.name for m in status.members if m.id != status.member_id and m.name):
            asked_ms = self._clock.wall_ms()
            try:
                answer = await self._raft.call(name, CHANNEL, b"", timeout_ms=_TIMEOUT_MS)
            except StatusError:  # the member is down
                continue
            if len(answer) == _WALL_MS.size:
                found[name] = (_WALL_MS.unpack(answer)[0] - (asked_ms + self._clock.wall_ms()) / 2) / 1000
        self._ahead_s = found

    async def _tell(self, _peer: str, _payload: bytes) -> bytes:
        return _WALL_MS.pack(self._clock.wall_ms())
