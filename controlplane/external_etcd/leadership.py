"""Elects the leader among control-plane processes that share an etcd cluster.

Each process holds one lease (:class:`ReplicaLease`), and all keys that describe the process are attached to it. The
first process to write ``/quarterdeck/leader`` leads as long as this key exists with its value (:class:`Election`).
Every write of the leader's controllers compares the key's mod revision, as with the built-in store. So a process that
has lost the key without noticing cannot write. The lease only determines how soon another process can lead.

The key ``/quarterdeck/term`` counts the terms. It has no lease. The transaction that takes the leader key also
increments the term, so each leadership has a new term.
"""

from __future__ import annotations

import logging
import math
from typing import Final

from controlplane.api.stored.objects import mod_compare
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.timing.patience import Patience
from controlplane.client.fenced import LEADER_KEY
from controlplane.external_etcd import metrics
from controlplane.external_etcd.connection import RETRIED
from controlplane.external_etcd.keys import REPLICAS_PREFIX, TERM_KEY
from controlplane.external_etcd.replicas import Leader, ReplicaList, leader_of_key, leader_value
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.raft.types import LeadershipListener
from controlplane.store.kv import KVStore

_RENEWALS_PER_TTL: Final = 6
_KEPT_BACK: Final = 0.1
_TTL_S_MAX: Final = 20.0
#: A renewal waits for this many steps of the event loop.
_STEPS: Final = 3
_RETRY_S: Final = 0.2
_REVOKE_TIMEOUT_MS: Final = 1_000
_CAMPAIGN_RETRY_S: Final = 0.1


class ReplicaLease:
    """The lease of one process. Call :meth:`take`, :meth:`keep` and :meth:`leave` in this order, as often as needed.

    The process treats the lease as lost *before* the store can expire it. The time is measured on the process's own
    monotonic clock, from the moment when the last successful renewal was sent. A tenth of the TTL is subtracted as a
    reserve.

    A process with a small quota of processor time asks for a longer TTL. etcd cannot change the TTL of a lease, so a
    new quota takes effect with the next lease.
    """

    def __init__(self, kv: KVStore, *, ttl_s: int, clock: Clock) -> None:
        self._kv = kv
        self._ttl_s = ttl_s
        self._clock = clock
        self._until_s = 0.0
        #: The lease's id, or 0 if there is no lease.
        self.id = 0

    async def take(self) -> None:
        """Wait until the store grants a lease.

        Raises:
            StatusError: the store refuses for a reason that waiting does not fix.
        """
        while not self.id:
            sent_s = self._clock.monotonic()
            patience = Patience(longest_s=_TTL_S_MAX)
            patience.answered(_STEPS * slow_step_s(sent_s), sent_s)
            ttl_s = math.ceil(patience.limit_s(self._ttl_s, sent_s))
            try:
                granted = await self._kv.lease_grant(e.LeaseGrantRequest(TTL=ttl_s))
            except StatusError as error:
                if error.code not in RETRIED:
                    raise
                _log.warning("event=no-lease reason=%s", error.message)
                await self._clock.sleep(_RETRY_S)
            else:
                self.id = granted.ID
                self._held(sent_s, granted.TTL)

    async def keep(self) -> str:
        """Renew the lease until it is lost or may have expired. Return the reason."""
        while True:
            left_s = self._until_s - self._clock.monotonic()
            await self._clock.sleep(min(self._ttl_s / _RENEWALS_PER_TTL, max(0.0, left_s)))
            sent_s = self._clock.monotonic()
            left_ms = int((self._until_s - sent_s) * 1000)
            if left_ms <= 0:
                return "not renewed in time"
            try:
                answer = await self._kv.lease_keep_alive(e.LeaseKeepAliveRequest(ID=self.id), timeout_ms=left_ms)
            except StatusError as error:
                return error.message
            if answer.TTL <= 0:
                return "the lease expired"
            self._held(sent_s, answer.TTL)

    async def leave(self) -> None:
        """Revoke the lease, so that other processes need not wait until it expires. If the store cannot be reached, the
        lease expires later."""
        lease, self.id = self.id, 0
        if not lease:
            return
        try:
            await self._kv.lease_revoke(e.LeaseRevokeRequest(ID=lease), timeout_ms=_REVOKE_TIMEOUT_MS)
        except StatusError as error:
            _log.info("event=lease-left-to-expire reason=%s", error.message)

    def _held(self, sent_s: float, ttl_s: int) -> None:
        self._until_s = sent_s + ttl_s * (1 - _KEPT_BACK)


class Election:
    """Takes part in elections and notifies listeners of the results. The listeners do the leader's work."""

    def __init__(self, kv: KVStore, replicas: ReplicaList, *, name: str, clock: Clock) -> None:
        self._kv = kv
        self._replicas = replicas
        self._name = name
        self._clock = clock
        self._listeners: list[LeadershipListener] = []
        #: The leadership that this process holds, or None if it does not lead.
        self.held: Leader | None = None

    def on_leadership(self, listener: LeadershipListener) -> None:
        """Register a listener. It is called with (term, True) when this process becomes the leader, and with (term,
        False) when it stops leading."""
        self._listeners.append(listener)
        if self.held is not None:
            listener(self.held.term, True)

    async def stand(self, lease: int) -> None:
        """Campaign whenever there is no leader, and lead after a won election. Runs until cancelled or until the lease
        has expired.

        Raises:
            StatusError: the store refuses for a reason that waiting does not fix.
        """
        while True:
            leader = self._replicas.leader
            # A key without a lease comes from a snapshot of the built-in store, and would never expire.
            if not self._replicas.revision or (leader is not None and leader.lease not in (0, lease)):
                await self._replicas.change()
                continue
            try:
                won = await self._campaign(lease)
            except StatusError as error:
                if error.code is Code.NOT_FOUND:
                    return  # the lease has expired
                if error.code not in RETRIED:
                    raise
                _log.warning("event=campaign-failed reason=%s", error.message)
                await self._clock.sleep(_CAMPAIGN_RETRY_S)
                continue
            if won is None:
                await self._clock.sleep(_CAMPAIGN_RETRY_S)  # another process was faster; the list will show it soon
                continue
            await self._lead(won)

    async def _campaign(self, lease: int) -> Leader | None:
        """Attempt to take the leader key once. Return None if another process holds it or was faster."""
        found = next(map(leader_of_key, (await self._kv.range(e.RangeRequest(key=LEADER_KEY))).kvs), None)
        if found is not None and found.lease:
            return found if found.lease == lease else None  # if ours, an earlier attempt won, or it was handed over
        return await self._replace(found, self._name, lease)

    async def hand_over(self, name: str) -> None:
        """Make another running replica the leader. Raises StatusError."""
        held = self.held
        running = (await self._kv.range(e.RangeRequest(key=REPLICAS_PREFIX + name.encode()))).kvs
        if not running:
            raise StatusError(Code.FAILED_PRECONDITION, f"replica {name} does not run, so it cannot lead")
        if held is None or await self._replace(held, name, running[0].lease) is None:
            raise StatusError(Code.FAILED_PRECONDITION, "etcdserver: not leader")

    async def _replace(self, former: Leader | None, name: str, lease: int) -> Leader | None:
        """Begin a term, unless the leader key has changed since it was read."""
        terms = (await self._kv.range(e.RangeRequest(key=TERM_KEY))).kvs
        counted = terms[0].version if terms else 0
        term = counted + 1
        written = await self._kv.txn(
            e.TxnRequest(
                compare=[
                    mod_compare(LEADER_KEY, former.mod_revision if former else 0),
                    e.Compare(key=TERM_KEY, target=e.Compare.VERSION, result=e.Compare.EQUAL, version=counted),
                ],
                success=[_put(LEADER_KEY, leader_value(name, term), lease), _put(TERM_KEY, str(term).encode(), 0)],
            )
        )
        return Leader(name, term, written.header.revision, lease) if written.succeeded else None

    async def _lead(self, won: Leader) -> None:
        """Lead until another process holds the key, the key is gone, or the task is cancelled."""
        _log.info("event=elected name=%s term=%d fence=%d", self._name, won.term, won.mod_revision)
        self.held = won
        metrics.LEADING.set(1)
        self._announce(won.term, leading=True)
        try:
            # The list says nothing about this leadership until it has reached the revision of this process's own write.
            while self._replicas.revision < won.mod_revision or self._holds(won):
                await self._replicas.change()
        finally:
            _log.info("event=deposed name=%s term=%d", self._name, won.term)
            self.held = None
            metrics.LEADING.set(0)
            self._announce(won.term, leading=False)

    def _holds(self, won: Leader) -> bool:
        leader = self._replicas.leader
        return leader is not None and leader.mod_revision == won.mod_revision

    def _announce(self, term: int, *, leading: bool) -> None:
        for listener in self._listeners:
            listener(term, leading)


_log = logging.getLogger("quarterdeck.store")


def _put(key: bytes, value: bytes, lease: int) -> e.RequestOp:
    return e.RequestOp(request_put=e.PutRequest(key=key, value=value, lease=lease))
