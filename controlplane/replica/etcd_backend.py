"""Connects the parts of ``controlplane.external_etcd``, for a replica whose store is an existing etcd cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import grpc
from prometheus_client.registry import Collector

from controlplane.api.open_streams import OpenStreams
from controlplane.api.operator_service import replica_status
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.processes.process import Check
from controlplane.base.rand import Rand
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.replicas import too_old
from controlplane.etcd.compaction import PeriodicCompactor
from controlplane.external_etcd import metrics
from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.continuity import Continuity
from controlplane.external_etcd.group import ExternalGroup
from controlplane.external_etcd.kv import RemoteKV
from controlplane.external_etcd.mirror import Mirror
from controlplane.external_etcd.mirrored_kv import MirroredKV, refuses_credentials
from controlplane.external_etcd.replicas import SERVICE_NAME
from controlplane.external_etcd.services import EtcdServices, ExternalOperator
from controlplane.external_etcd.survey import EtcdSurvey
from controlplane.pb.quarterdeck.internal.v1 import peers_pb2, peers_pb2_grpc
from controlplane.pb.quarterdeck.v1 import api_pb2, operator_pb2
from controlplane.recovery.mirror_log import MirrorLog
from controlplane.replica.archive import describe_archive, open_archive
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.etcd_installation import InstallationCopy
from controlplane.replica.refounding import note_served, signs_of_service
from controlplane.transport.tls import Reloader

if TYPE_CHECKING:
    from controlplane.recovery.backups import Backups

#: The time that a failover takes after the failed leader's lease has expired. etcd checks for expired leases twice a
#: second, and then a new leader must be elected.
_FAILOVER_MS: Final = 1_500
_SAVE_EVERY_S: Final = 5.0
_LOOK_S: Final = 0.2
_FULL: Final = ClusterFinding(
    "etcd_full",
    "etcd is full, and refuses writes that add data",
    "Run etcdctl compact REVISION, etcdctl defrag --cluster and etcdctl alarm disarm. If that frees too little, raise "
    "etcd's --quota-backend-bytes",
    critical=True,
    blocks_upgrade=True,
)
_OLD_ADDRESSES: Final = ClusterFinding(
    "etcd_addresses_outdated",
    "etcd has replaced all members that the replicas' settings name, so a restarted replica would not find it",
    "Give the new addresses to `qd store move`, or to --store in a manual setup",
    blocks_upgrade=True,
)
_NOT_COMPACTED: Final = ClusterFinding(
    "etcd_not_compacted",
    "etcd does not let the replicas compact its history, and has not done so itself for hours, so it may fill up",
    "Start its members with --auto-compaction-retention 5m",
)


class ExternalBackend:
    """Implements ``backend.Backend``. Raises ConfigError if a certificate cannot be read."""

    def __init__(
        self, config: ReplicaConfig, store: StoreConfig, *, clock: Clock, rand: Rand, tls: Reloader | None
    ) -> None:
        self._config = config
        self._clock = clock
        self._rand = rand
        self._started_s = clock.monotonic()
        self.failed: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        self._connection = connection = EtcdConnection(store, clock=clock, rand=rand)
        self._remote = remote = RemoteKV(connection, clock=clock, rand=rand)
        self._mirror = mirror = Mirror(connection, remote, clock)
        self._installation = InstallationCopy(config, mirror, lambda: self.group.status().cluster_id, clock)
        self._continuity = Continuity(
            connection, config.own_dir, rand, lambda: mirror.last_change, self._fail, self._installation.repairs,
            lambda cluster_id: asyncio.to_thread(signs_of_service, config, cluster_id),
        )  # fmt: skip
        connection.check = self._continuity.check
        self._survey = EtcdSurvey(connection, remote, clock)
        self._compactor = PeriodicCompactor(remote, clock)
        self.kv = MirroredKV(remote, mirror, clock)
        self.freeze = self.kv.freeze
        self.streams = OpenStreams()
        me = peers_pb2.RosterEntry(
            name=config.name, client_endpoint=config.me.client, metrics_endpoint=config.me.metrics,
            peer_address=config.me.peer, non_voting=config.non_voting, instance=self._continuity.instance,
        )  # fmt: skip
        self.group = ExternalGroup(
            self.kv, remote, self._continuity, me, ttl_s=store.lease_ttl_s, clock=clock, rand=rand, credentials=tls
        )
        self.log = self.recording = MirrorLog(mirror, self.kv, self.group.status, clock)
        self.services: Sequence[str] = (SERVICE_NAME,)
        self.versions: Mapping[str, str] = {}
        self.collectors: Sequence[Collector] = ()
        self.ready_checks: Mapping[str, Check] = {}
        self.live_checks: Mapping[str, Check] = {}
        self.describe: Callable[[operator_pb2.StatusResponse], None] = lambda _: None
        self.status: Callable[[], operator_pb2.StatusResponse] = self._status
        self.log_index: Callable[[], int] | None = None
        self.isolation_ms = store.lease_ttl_s * 1000 + _FAILOVER_MS
        self.has_data = False
        #: The last replica that has led since the last term of this one.
        self._other_leader = ""
        self._backups: Backups | None = None
        self._reading: asyncio.Task[None] | None = None
        self._taking_part: asyncio.Task[None] | None = None

    @property
    def etcd(self) -> StoreConfig | None:
        return self._connection.config

    @etcd.setter
    def etcd(self, store: StoreConfig | None) -> None:
        assert store is not None
        self._connection.config = store
        self._connection.also_use(())
        self._connection.disconnect()

    def routes(self) -> Iterable[Any]:
        return ()

    def history_grows_too_fast(self) -> bool:
        """Return False, because etcd keeps the history on its disk."""
        return False

    def election_reason(self) -> str:
        if not self._other_leader:
            return "it had seen no other leader since its start or its last term"
        if self._other_leader in self.group.replicas.running:
            return f"{self._other_leader} handed over"
        return f"the lease of {self._other_leader} in etcd ended"

    def lost_replicas(self) -> Mapping[str, str]:
        running = self.group.replicas.running
        return {one.name: "its lease in etcd ended" for one in self.group.status().members if one.name not in running}

    def add_services(self, server: grpc.aio.Server) -> None:
        peers_pb2_grpc.add_PeersServicer_to_server(self.group.peers, server)
        EtcdServices(self.kv, self.group, tls=self._config.tls is not None).add_to(server)
        ExternalOperator(self._status, self.log.snapshot_pieces).add_to(server)

    async def start(self) -> None:
        """Load the mirror, because clients would wait for it, and start to take part. If etcd does not serve, this
        continues in the background until it does."""
        self._reading = asyncio.create_task(self._read(), name="mirror")
        self._taking_part = asyncio.create_task(self._take_part(), name="store")
        for task in (self._reading, self._taking_part):
            task.add_done_callback(self._ended)
        if self.freeze.confirm is not None:
            return  # reads need the decision of an interrupted move, which the replica fetches after this start
        while not (self.group.replicas.revision or self._mirror.failure or self.failed.done()):
            await self._clock.sleep(_LOOK_S / 10)

    async def catch_up(self, timeout_ms: int) -> None:
        if not await self._mirror.reach(await self.kv.barrier(timeout_ms)):
            raise StatusError(Code.UNAVAILABLE, f"the copy of etcd's keys is behind: {self._mirror.failure or 'slow'}")

    async def hand_over(self) -> None:
        others = self.group.replicas.running.keys() - {self._config.name}
        if others and self.group.election.held is not None:
            await self.group.election.hand_over(min(others))

    async def stop(self) -> None:
        await _cancel(self._taking_part)
        await self.group.close()

    async def close(self) -> None:
        await _cancel(self._reading)
        await self.kv.close()
        await self._connection.close()
        await self._save_revision()
        await self._installation.save(at_once=True)
        metrics.reset()

    async def begin_term(self, term: int) -> api_pb2.Fence:
        """Return the fence of a term. Winning the election has already written the leader key."""
        self._other_leader = ""
        return self.group.fence(term)

    async def run_leader_tasks(self) -> None:
        """Compact the store regularly, as a kube-apiserver does."""
        await self._compactor.run()

    async def _read(self) -> None:
        await run_until_first(self._mirror.run(), self._survey.run(), self._follow_leader())

    async def _follow_leader(self) -> None:
        while True:
            if (leader := self.group.replicas.leader) is not None and leader.name != self._config.name:
                self._other_leader = leader.name
            await self.group.replicas.change()

    async def _take_part(self) -> None:
        while not await wait_event(self._mirror.loaded, self._clock, _LOOK_S):
            # At the first start, wrong credentials are a mistake in the settings. Later, the replica waits.
            failure = self._mirror.failure
            if failure is not None and refuses_credentials(failure) and not self._continuity.has_run_before:
                raise ConfigError(f"etcd refuses this replica: {failure.message}; check the flags --store-*")
        await asyncio.to_thread(note_served, self._config)
        cluster_id = self.group.status().cluster_id
        backups = open_archive(self._config, self.log, self.recording, self.kv, cluster_id, self._clock, self._rand)
        self._backups = backups
        archive = [backups.run()] if backups else []
        try:
            await run_until_first(self.group.run(), self._keep_saving(), self._installation.run(), *archive)
        finally:
            if backups is not None:
                backups.close()

    async def _keep_saving(self) -> None:
        while True:
            await self._save_revision()
            await self._clock.sleep(_SAVE_EVERY_S if self.group.is_registered else _LOOK_S)

    async def _save_revision(self) -> None:
        if self.group.is_registered:
            await asyncio.to_thread(self._continuity.save)

    def _status(self) -> operator_pb2.StatusResponse:
        """Return the last known status, without sending requests."""
        status = replica_status(self.group.status(), self._clock, self._started_s)
        if self._mirror.failure is not None:
            status.leader, status.ready = "", False
        status.revision, status.keys = self._mirror.revision, self._mirror.keyspace.key_count
        status.size_bytes = max(member.size_bytes for member in self._survey.members)
        status.store_members.extend(self._survey.members)
        status.join_flags.extend(self._config.join_flags())
        status.findings.extend(one.to_message() for one in self._findings())
        describe_archive(self._config.backup, self._backups, status)
        self.describe(status)
        return status

    def _findings(self) -> Iterator[ClusterFinding]:
        if self._remote.is_full:
            yield _FULL
        elif why := self._mirror.failure or self.group.refusal:
            what, remedy = f"{self._config.name} waits for etcd: {why}", "It continues by itself when etcd serves it"
            yield ClusterFinding("etcd_unavailable", what, remedy, blocks_upgrade=True)
        yield from map(too_old, self.group.old_replicas())
        if not any(one.endpoint in self._connection.config.endpoints for one in self._survey.members):
            yield _OLD_ADDRESSES
        if self._compactor.is_overdue and self.log.leads:
            yield _NOT_COMPACTED

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._fail(task.exception() or RuntimeError(f"the task {task.get_name()} has ended"))

    def _fail(self, error: BaseException) -> None:
        if not self.failed.done():
            self.failed.set_result(error)


async def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.wait({task})
