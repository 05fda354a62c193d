"""The store backend of a control-plane process on an existing etcd cluster: :class:`ExternalBackend`.

:class:`ExternalGroup` has the role that Raft's handle has for a replica with its own store. It manages the process's
presence in the store: it takes a lease, registers in the list of replicas, and takes part in elections. It repeats this
when the lease is lost. It also reports the current processes, the leader and the state of the etcd members, and carries
calls between processes.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import grpc
from prometheus_client.registry import Collector

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.base.process import Check, compiled, version
from controlplane.base.rand import Rand
from controlplane.client.fenced import LEADER_KEY
from controlplane.etcd.compaction import PeriodicCompactor
from controlplane.external.config import StoreConfig
from controlplane.external.connection import RETRIED, EtcdConnection
from controlplane.external.kv import RemoteKV
from controlplane.external.leadership import Election, ReplicaLease
from controlplane.external.replicas import REPLICAS_PREFIX, SERVICE_NAME, ReplicaCalls, ReplicaList
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.quarterdeck.internal.v1 import peers_pb2, peers_pb2_grpc
from controlplane.pb.quarterdeck.v1 import api_pb2, operator_pb2, operator_pb2_grpc
from controlplane.raft.types import LeadershipListener, Member, PeerHandler, RaftStatus
from controlplane.transport.channel import Credentials
from controlplane.transport.tls import Reloader

_log = logging.getLogger("quarterdeck.store")

_SURVEY_EVERY_S: Final = 1.0
_SURVEY_TIMEOUT_MS: Final = 700
_RETRY_S: Final = 0.2
#: The time that a failover takes after the failed leader's lease has expired. etcd checks for expired leases twice a
#: second, and then a new leader must be elected.
_FAILOVER_MS: Final = 1_500


class ExternalBackend:
    """Implements ``server.backend`` with an external etcd. ``client`` and ``metrics`` are this process's addresses, as
    other processes reach them."""

    def __init__(
        self,
        config: StoreConfig,
        *,
        name: str,
        client: str,
        metrics: str,
        clock: Clock,
        rand: Rand,
        tls: Reloader | None = None,
    ) -> None:
        self._clock = clock
        self._connection = EtcdConnection(config, clock=clock, rand=rand)
        self.kv = RemoteKV(self._connection, clock=clock, rand=rand)
        self.group = ExternalGroup(
            self.kv,
            peers_pb2.RosterEntry(name=name, client_endpoint=client, metrics_endpoint=metrics),
            store_endpoints=config.endpoints,
            ttl_s=config.lease_ttl_s,
            clock=clock,
            rand=rand,
            credentials=tls,
        )
        self.services: Sequence[str] = (SERVICE_NAME,)
        self.versions: Mapping[str, str] = {}
        self.collectors: Sequence[Collector] = ()
        self.ready_checks: Mapping[str, Check] = {}
        self.live_checks: Mapping[str, Check] = {}
        self.describe: Callable[[operator_pb2.StatusResponse], None] = lambda _: None
        self._operator = ExternalOperator(self.group, clock, lambda status: self.describe(status))
        self.status: Callable[[], operator_pb2.StatusResponse] = self._operator.status
        self.log_index: Callable[[], int] | None = None
        self.isolation_ms = config.lease_ttl_s * 1000 + _FAILOVER_MS
        self.has_data = False
        self._failed: asyncio.Future[BaseException] | None = None
        self._running: asyncio.Task[None] | None = None

    @property
    def failed(self) -> asyncio.Future[BaseException]:
        if self._failed is None:
            self._failed = asyncio.get_running_loop().create_future()
        return self._failed

    def routes(self) -> Iterable[Any]:
        return ()

    def history_grows_too_fast(self) -> bool:
        """Return False, because etcd keeps the history on its disk."""
        return False

    def add_services(self, server: grpc.aio.Server) -> None:
        """Add the gRPC services of this process. The etcd API is not among them, because clients can use the etcd
        cluster directly."""
        peers_pb2_grpc.add_PeersServicer_to_server(self.group.peers, server)
        operator_pb2_grpc.add_OperatorServicer_to_server(self._operator, server)

    async def start(self) -> None:
        """Start to take part. If etcd cannot be reached, this continues in the background until it can."""
        self._running = asyncio.get_running_loop().create_task(self.group.run(), name="store")
        self._running.add_done_callback(self._ended)

    async def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)
        await self.group.close()

    async def close(self) -> None:
        await self._connection.close()

    async def begin_term(self, term: int) -> api_pb2.Fence:
        """Return the fence of a term. Winning the election has already written the leader key."""
        return self.group.fence(term)

    async def run_leader_tasks(self) -> None:
        """Compact the store regularly, as a kube-apiserver does."""
        await PeriodicCompactor(self.kv, self._clock).run()

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and not self.failed.done():
            self.failed.set_result(task.exception() or RuntimeError("the component that uses the store ended"))


class ExternalGroup:
    """One process among those that share the store. Keep :meth:`run` running, then call :meth:`close`.

    Args:
        me: the entry by which other processes find this one. Its token is created here.
        store_endpoints: the etcd members, whose state is read once a second.
        ttl_s: the TTL of this process's lease.
    """

    def __init__(
        self,
        kv: RemoteKV,
        me: peers_pb2.RosterEntry,
        *,
        store_endpoints: Sequence[str],
        ttl_s: int,
        clock: Clock,
        rand: Rand,
        credentials: Credentials | None = None,
    ) -> None:
        self._kv = kv
        self._clock = clock
        self._entry = peers_pb2.RosterEntry()
        self._entry.CopyFrom(me)
        self._entry.token = rand.token(16)
        self._store_endpoints = store_endpoints
        self._lease = ReplicaLease(kv, ttl_s=ttl_s, clock=clock)
        self._store_members: list[operator_pb2.StoreMember] = []
        self.replicas = ReplicaList(kv, clock)
        self.election = Election(kv, self.replicas, name=me.name, clock=clock)
        self.peers = ReplicaCalls(self.replicas, name=me.name, token=self._entry.token, credentials=credentials)

    async def run(self) -> None:
        """Take part until cancelled.

        Raises:
            StatusError: the store refuses for a reason that waiting does not fix, such as missing permission or no
                space.
        """
        await run_until_first(self.replicas.run(), self._take_part(), self._survey())

    async def close(self) -> None:
        """Leave the group. Call this after :meth:`run` was cancelled. Another process may lead at once."""
        await self._lease.leave()
        await self.peers.close()

    # -- the interface of Raft's handle ----------------------------------------------------------------------------

    def status(self) -> RaftStatus:
        """Return the state of this process. In place of log indexes, it contains the newest revision of the store that
        this process has seen."""
        leader, revision = self.replicas.leader, self._kv.revision
        return RaftStatus(
            name=self._entry.name,
            member_id=_id_of(self._entry.name),
            cluster_id=self._kv.cluster_id,
            role="leader" if self.election.held is not None else "follower",
            leader=leader.name if leader is not None else None,
            term=self.replicas.term,
            commit_index=revision,
            applied_index=revision,
            last_index=revision,
            snapshot_index=0,
            members=tuple(
                Member(_id_of(name), name, "", entry.client_endpoint, entry.metrics_endpoint)
                for name, entry in self.replicas.members.items()
            ),
            ready=self._entry.name in self.replicas.members and any(m.reachable for m in self._store_members),
            pending=self._kv.pending,
        )

    def on_leadership(self, listener: LeadershipListener) -> None:
        """See :meth:`Election.on_leadership`."""
        self.election.on_leadership(listener)

    def serve(self, channel: str, handler: PeerHandler) -> None:
        """See :meth:`ReplicaCalls.serve`."""
        self.peers.serve(channel, handler)

    async def call(self, peer: str, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        """See :meth:`ReplicaCalls.call`."""
        return await self.peers.call(peer, channel, payload, timeout_ms=timeout_ms)

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """Perform a linearizable read without data, and return its revision. Raises StatusError (Unavailable)."""
        request = rpc_pb2.RangeRequest(key=LEADER_KEY, count_only=True)
        return (await self._kv.range(request, timeout_ms=timeout_ms)).header.revision

    # -- additional interface --------------------------------------------------------------------------------------

    @property
    def store_members(self) -> Sequence[operator_pb2.StoreMember]:
        """The state of the etcd members, as last read."""
        return tuple(self._store_members)

    def fence(self, term: int) -> api_pb2.Fence:
        """Return the fence with which every write of that term is compared.

        Raises:
            StatusError: FAILED_PRECONDITION, the term has ended.
        """
        held = self.election.held
        if held is None or held.term != term:
            raise StatusError(Code.FAILED_PRECONDITION, f"term {term} has ended")
        return api_pb2.Fence(key=LEADER_KEY, mod_revision=held.mod_revision)

    # -- internals -------------------------------------------------------------------------------------------------

    async def _take_part(self) -> None:
        while True:
            await self._lease.take()
            await run_until_first(self._keep(), self._appear())
            await self._lease.leave()
            await self._clock.sleep(_RETRY_S)

    async def _keep(self) -> None:
        why = await self._lease.keep()
        _log.warning("event=lease-lost name=%s reason=%s", self._entry.name, why)

    async def _appear(self) -> None:
        key = REPLICAS_PREFIX + self._entry.name.encode()
        value = self._entry.SerializeToString()
        while True:
            try:
                await self._kv.put(rpc_pb2.PutRequest(key=key, value=value, lease=self._lease.id))
                break
            except StatusError as error:
                if error.code is Code.NOT_FOUND:
                    return  # the lease has expired
                if error.code not in RETRIED:
                    raise
                _log.warning("event=not-listed reason=%s", error.message)
                await self._clock.sleep(_RETRY_S)  # writing the same value twice is harmless
        await self.election.stand(self._lease.id)

    async def _survey(self) -> None:
        while True:
            self._store_members = list(await asyncio.gather(*(self._look(e) for e in self._store_endpoints)))
            await self._clock.sleep(_SURVEY_EVERY_S)

    async def _look(self, endpoint: str) -> operator_pb2.StoreMember:
        try:
            found = await self._kv.status(endpoint, timeout_ms=_SURVEY_TIMEOUT_MS)
        except StatusError:
            return operator_pb2.StoreMember(endpoint=endpoint)
        return operator_pb2.StoreMember(
            endpoint=endpoint,
            reachable=True,
            version=found.version,
            leader=found.leader == found.header.member_id,
            raft_term=found.raftTerm,
            size_bytes=found.dbSize,
        )


def _id_of(name: str) -> int:
    """Compute a member id from a name, because these processes have only names."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big")


class ExternalOperator(operator_pb2_grpc.OperatorServicer):
    """The operator service of a control-plane process that uses an external etcd. Operations that only the store can
    perform are refused, with a message that says how to perform them in etcd."""

    def __init__(
        self,
        group: ExternalGroup,
        clock: Clock,
        describe: Callable[[operator_pb2.StatusResponse], None] = lambda _: None,
    ) -> None:
        self._describe = describe
        self._group = group
        self._clock = clock
        self._started_s = clock.monotonic()

    async def Status(  # noqa: N802 - grpc's name; its types want both styles at once
        self, request: operator_pb2.StatusRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> operator_pb2.StatusResponse:
        """Return the last known status, without sending requests. Key counts and state hashes are available only from
        etcd."""
        return self.status()

    def status(self) -> operator_pb2.StatusResponse:
        """The answer to ``Status``."""
        status, store = self._group.status(), self._group.store_members
        answer = operator_pb2.StatusResponse(
            name=status.name,
            member_id=status.member_id,
            cluster_id=status.cluster_id,
            role=status.role,
            leader=status.leader or "",
            term=status.term,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            revision=status.commit_index,
            members=[
                operator_pb2.MemberStatus(
                    name=member.name,
                    id=member.id,
                    client_endpoint=member.client_endpoint,
                    metrics_endpoint=member.metrics_endpoint,
                )
                for member in status.members
            ],
            ready=status.ready and status.leader is not None,
            size_bytes=max((member.size_bytes for member in store), default=0),
            version=f"v{version()}",
            compiled=compiled(),
            pid=os.getpid(),
            uptime_seconds=self._clock.monotonic() - self._started_s,
            store_members=store,
        )
        self._describe(answer)
        return answer

    async def Snapshot(  # noqa: N802 - as above
        self, request: operator_pb2.SnapshotRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncIterator[operator_pb2.SnapshotChunk]:
        """Refused, because the state is in etcd."""
        endpoints = ",".join(member.endpoint for member in self._group.store_members)
        raise StatusError(
            Code.FAILED_PRECONDITION,
            "the state is in an external etcd cluster; take the snapshot there, with etcdctl --endpoints "
            f"{endpoints or 'HOST:PORT'} snapshot save FILE",
        )
        yield operator_pb2.SnapshotChunk()  # makes this method a generator

    async def Restore(  # noqa: N802 - as above
        self, request: operator_pb2.RestoreRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> operator_pb2.RestoreResponse:
        """Refused, because the state is in etcd. Raises StatusError."""
        raise StatusError(
            Code.UNIMPLEMENTED,
            "the state is in an external etcd cluster; restore the snapshot there, with etcdctl snapshot restore "
            "(qd local restore)",
        )

    async def CutSnapshot(  # noqa: N802 - as above
        self, request: operator_pb2.CutSnapshotRequest, context: grpc.aio.ServicerContext[Any, Any]
    ) -> operator_pb2.CutSnapshotResponse:
        """Refused, because the log is in etcd. Raises StatusError."""
        raise StatusError(
            Code.UNIMPLEMENTED,
            "the state is in an external etcd cluster, which creates its own snapshots (--snapshot-count)",
        )
