"""ExternalGroup has the role that Raft's handle has for a replica with its own store.

It manages the process's presence in etcd: it takes a lease, registers in the list of replicas, and takes part in
elections. It repeats this whenever the lease is lost or etcd refuses a step. It also reports the members and the
leader, and carries calls between processes.

A follower holds a call to the leader open. If that call breaks and the leader's port is closed, the follower revokes
the leader's lease, and does not wait until it expires. A mistake costs only an election, because writes are fenced.

A replica does not start beside one whose release is too old. It cannot keep such a replica from registering later, so
it then refuses that replica's calls, and revokes its lease whenever it leads.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from contextlib import suppress
from functools import lru_cache
from typing import Final

from controlplane.api.stored.objects import mod_compare, put_op
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, ConfigError, RemovedError, StatusError, StoreChangedError
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import version
from controlplane.base.rand import Rand
from controlplane.client.fenced import LEADER_KEY
from controlplane.external_etcd.continuity import Continuity
from controlplane.external_etcd.keys import MEMBERS_PREFIX, MOVE_KEY, REPLICAS_PREFIX
from controlplane.external_etcd.kv import RemoteKV
from controlplane.external_etcd.leadership import Election, ReplicaLease
from controlplane.external_etcd.mirrored_kv import MirroredKV
from controlplane.external_etcd.replicas import Leader, ReplicaCalls, ReplicaList
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.quarterdeck.internal.v1 import peers_pb2
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.raft.types import LeadershipListener, Member, PeerHandler, RaftStatus
from controlplane.store.keyspace import prefix_end
from controlplane.transport.channel import Credentials

_log = logging.getLogger("quarterdeck.store")

_RETRY_S: Final = 0.2
_LIVENESS: Final = "liveness"
_HOLD_S: Final = 5.0


class ExternalGroup:
    """One process among those that share the store. Keep :meth:`run` running, then call :meth:`close`.

    Args:
        remote: takes the group's own writes, which continue during a move.
        me: the entry by which other processes find this one. Its token is created here.
        ttl_s: the TTL of this process's lease.
    """

    def __init__(
        self,
        kv: MirroredKV,
        remote: RemoteKV,
        continuity: Continuity,
        me: peers_pb2.RosterEntry,
        *,
        ttl_s: int,
        clock: Clock,
        rand: Rand,
        credentials: Credentials | None = None,
    ) -> None:
        self._kv = kv
        self._remote = remote
        self._continuity = continuity
        self._clock = clock
        self._me = me
        self._entry = peers_pb2.RosterEntry(token=rand.token(16), build=version())
        self._entry.MergeFrom(me)
        self._lease = ReplicaLease(remote, ttl_s=ttl_s, clock=clock)
        #: Why etcd does not let this process take part, or an empty string.
        self.refusal = ""
        self.is_registered = False
        self.replicas = ReplicaList(kv, clock)
        self.election = Election(remote, self.replicas, name=me.name, clock=clock)
        self.peers = ReplicaCalls(self.replicas, name=me.name, token=self._entry.token, credentials=credentials)
        self.serve(_LIVENESS, self._answer_late)

    async def run(self) -> None:
        """Take part until cancelled. Raises RemovedError, StoreChangedError, and ConfigError beside an old replica."""
        await run_until_first(
            self.replicas.run(),
            self._take_part(),
            self._follow_leaders(),
            self._until_removed(),
            self._watch_releases(),
        )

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
            member_id=id_of(self._entry.name),
            cluster_id=self._continuity.record.cluster_id if self._continuity.record else 0,
            role="leader" if self.election.held is not None else "follower",
            leader=leader.name if leader is not None else None,
            term=self.replicas.term,
            commit_index=revision,
            applied_index=revision,
            last_index=revision,
            snapshot_index=0,
            members=tuple(
                Member(id_of(one.name), one.name, one.peer_address, one.client_endpoint, one.metrics_endpoint)
                for one in self.replicas.members
            ),
            ready=bool(self._lease.id) and self.replicas.member(self._me.name) is not None,
            pending=self._remote.pending,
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

    async def refresh(self) -> None:
        """Return when the list of replicas has every change of a member or the leader. Raises StatusError."""
        members = rpc_pb2.RangeRequest(key=LEADER_KEY, range_end=prefix_end(MEMBERS_PREFIX), keys_only=True)
        newest = max((one.mod_revision for one in (await self._kv.range(members)).kvs), default=0)
        while self.replicas.revision < newest:
            await self.replicas.change()

    async def remove(self, name: str) -> None:
        """Remove a member. It stops when it learns of this, even much later. Raises StatusError."""
        if not self.replicas.running.keys() - {name}:
            raise StatusError(Code.FAILED_PRECONDITION, f"{name} is the only running replica, so it cannot be removed")
        instance = self.replicas.registered.get(name, peers_pb2.RosterEntry()).instance
        mark = peers_pb2.RosterEntry(name=name, instance=instance, is_removed=True).SerializeToString()
        await self._kv.put(rpc_pb2.PutRequest(key=MEMBERS_PREFIX + name.encode(), value=mark))

    def old_replicas(self) -> list[str]:
        """Return why running replicas are too old."""
        return [why for one in self._others() if (why := self.replicas.old.why_too_old(one))]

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
            try:
                await self._lease.take()
                await run_until_first(self._keep(), self._register_and_stand())
            except StatusError as error:
                if error.message != self.refusal:
                    _log.warning("event=not-listed reason=%s", error.message)
                self.refusal = error.message
            await self._lease.leave()
            await self._clock.sleep(_RETRY_S)

    async def _keep(self) -> None:
        why = await self._lease.keep()
        _log.warning("event=lease-lost name=%s reason=%s", self._entry.name, why)

    async def _register_and_stand(self) -> None:
        while not self.replicas.revision:
            await self.replicas.change()
        self._check_membership()
        if not self.is_registered:
            await self.replicas.old.ask(self._others())
            if old := self.old_replicas():
                raise ConfigError(old[0])
        name, request = self._me.name.encode(), rpc_pb2.TxnRequest()
        running = rpc_pb2.PutRequest(
            key=REPLICAS_PREFIX + name, value=self._entry.SerializeToString(), lease=self._lease.id
        )
        request.success.add(request_put=running)
        if not self.is_registered or self._me.name not in self.replicas.registered:
            request.success.append(put_op(MEMBERS_PREFIX + name, self._me.SerializeToString()))
            request.compare.append(mod_compare(MOVE_KEY, 0))
        if not (await self._remote.txn(request)).succeeded:
            raise StoreChangedError("a move has begun without this replica")
        self.is_registered, self.refusal = True, ""
        await self.election.stand(self._lease.id)

    def _others(self) -> list[peers_pb2.RosterEntry]:
        return [one for name, one in self.replicas.running.items() if name != self._me.name]

    async def _watch_releases(self) -> None:
        while True:
            if all(one.build for one in self._others()) and not self.old_replicas():
                await self.replicas.change()
                continue
            if self.is_registered:
                await self.replicas.old.ask(self._others())
                await self._depose_old_leader()
            await self._clock.sleep(_RETRY_S)

    async def _depose_old_leader(self) -> None:
        leader = self.replicas.leader
        if leader is not None and (why := self.replicas.old.why_too_old(self.replicas.member(leader.name))):
            _log.error("event=old_leader_deposed reason=%r", why)
            with suppress(StatusError):  # another replica was faster, or the next round tries again
                await self._remote.lease_revoke(rpc_pb2.LeaseRevokeRequest(ID=leader.lease))

    async def _until_removed(self) -> None:
        while True:
            self._check_membership()
            await self.replicas.change()

    def _check_membership(self) -> None:
        """A new replica may take the name of a removed one."""
        name = self._me.name
        entry = self.replicas.registered.get(name, self._me)
        if entry.is_removed and entry.instance == self._me.instance:
            raise RemovedError(
                f"member {name} ({id_of(name):x}) was removed from the cluster for good. To use this machine again, "
                "run `qd join` with a new token. A replica that you start yourself needs an empty data directory"
            )

    async def _follow_leaders(self) -> None:
        while True:
            leader = self.replicas.leader
            if leader is None or leader.name == self._me.name:
                await self.replicas.change()
            else:
                await run_until_first(self._until_replaced(leader), self._revoke_when_dead(leader))

    async def _until_replaced(self, leader: Leader) -> None:
        while self.replicas.leader == leader:
            await self.replicas.change()

    async def _revoke_when_dead(self, leader: Leader) -> None:
        """A port that never answered proves nothing: the leader may be starting, or a firewall may refuse us."""
        has_answered = False
        while True:
            with suppress(StatusError):
                await self.call(
                    leader.name, _LIVENESS, b"hold" if has_answered else b"", timeout_ms=round(2_000 * _HOLD_S)
                )
                has_answered = True
                continue
            entry = self.replicas.member(leader.name)
            if has_answered and entry is not None and await _is_closed(entry.client_endpoint):
                _log.warning("event=leader_gone name=%s term=%d", leader.name, leader.term)
                with suppress(StatusError):  # another follower was faster, or the lease expires by itself
                    await self._remote.lease_revoke(rpc_pb2.LeaseRevokeRequest(ID=leader.lease))
            await self._clock.sleep(_RETRY_S)

    async def _answer_late(self, _peer: str, holds: bytes) -> bytes:
        await self._clock.sleep(_HOLD_S if holds else 0)
        return b""


async def _is_closed(endpoint: str) -> bool:
    try:
        async with asyncio.timeout(1):
            _, writer = await asyncio.open_connection(*split_address(endpoint))
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return False


@lru_cache
def id_of(name: str) -> int:
    """Compute a member id from a name, because these processes have only names."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8], "big")
