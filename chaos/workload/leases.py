"""Clients that use leases and locks. Leases with keys are renewed for a while and then revoked or left to expire. A
lock is based on a lease, and its holders write with its fencing token.

A lock is a key that is created with the lease of the holder. Its create revision is the fencing token, and every write
that the lock protects compares this token. Sometimes a holder stalls for longer than its lease, like a paused process,
and then tries to write. This write must be refused if another client holds the lock by then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol

from chaos.history import Kind, LockHold, Op, Recorder
from chaos.workload.pace import Process
from chaos.workload.shared import NewestRevisions, RecordedKeys, SharedKeyValue
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client import ApiError
from controlplane.client import etcd_client as etcd
from controlplane.pb.etcd import rpc_pb2

__all__ = ["LeaseClient", "LeaseHolder", "LockUser", "new_lease_id"]

TTL_S: Final = 2
RENEW_EVERY_S: Final = 0.6
_RENEW_TRIES: Final = 3
_KEYS: Final = 3
_REST_S: Final = 0.25
_LEASE_ID_BYTES: Final = 7


def new_lease_id(rand: Rand) -> int:
    return int.from_bytes(rand.token(_LEASE_ID_BYTES)) or 1


class LeaseClient(SharedKeyValue, Protocol):
    """The methods of :class:`~controlplane.client.EtcdClient` that lease holders and lock users use."""

    async def lease_grant(self, lease: int, ttl_s: int) -> etcd.Outcome[rpc_pb2.LeaseGrantResponse]: ...

    async def lease_revoke(self, lease: int) -> etcd.Outcome[rpc_pb2.LeaseRevokeResponse]: ...

    async def lease_keep_alive(self, lease: int) -> rpc_pb2.LeaseKeepAliveResponse: ...


@dataclass(slots=True)
class _Leases:
    """Grants, renews and revokes leases for one process, and records these operations."""

    client: LeaseClient
    process: Process
    part: str
    rand: Rand

    async def grant(self) -> Op:
        """Request a new lease with a new id."""
        lease = new_lease_id(self.rand)
        return await self._do("grant", lease, lambda: self.client.lease_grant(lease, TTL_S), lambda r: int(r.TTL))

    async def revoke(self, lease: int) -> Op:
        """Revoke a lease."""
        return await self._do("revoke", lease, lambda: self.client.lease_revoke(lease), lambda _: 0)

    async def renew(self, lease: int) -> Op:
        """Renew a lease. If a replica does not answer, another one is asked, as clients that depend on a lease do. Each
        attempt is recorded. ``ttl_s`` of the returned record is 0 if the lease no longer exists or no replica answered.
        """
        op = await self._renew(lease)
        for _ in range(_RENEW_TRIES - 1):
            if op.outcome == "info":
                op = await self._renew(lease)
        return op

    async def _renew(self, lease: int) -> Op:

        async def call() -> etcd.Outcome[Any]:
            endpoint = self.client.pool.current
            try:
                response = await self.client.lease_keep_alive(lease)
            except ApiError as error:
                return etcd.Unknown(f"{error.code.name}: {error.message}", endpoint)
            return etcd.Acknowledged(response.header.revision, response, endpoint)

        return await self._do("keepalive", lease, call, lambda r: int(r.TTL))

    async def _do(self, kind: Kind, lease: int, call: Callable[[], Any], ttl_of: Callable[[Any], int]) -> Op:
        asked = Op(
            0, self.process.name, kind, self.client.pool.current, "", 0, 0, "info", part=self.part, lease=lease
        )  # fmt: skip

        def done(op_id: int, call_ns: int, return_ns: int, result: etcd.Outcome[Any]) -> Op:
            op = replace(asked, id=op_id, call_ns=call_ns, return_ns=return_ns, endpoint=result.endpoint)
            if isinstance(result, etcd.Acknowledged):
                return replace(
                    op, outcome="ok", revision=result.revision, ttl_s=ttl_of(result.response),
                    term=result.response.header.raft_term,
                )  # fmt: skip
            if isinstance(result, etcd.Failed):
                return replace(op, outcome="fail", error=f"{result.code.name}: {result.message}")
            return replace(op, error=result.reason)

        return await self.process.recorded(call, done, asked)


class LeaseHolder:
    """Uses one lease after the other, each with a few keys."""

    def __init__(
        self, number: int, prefix: str, client: LeaseClient, newest: NewestRevisions, recorder: Recorder, clock: Clock,
        rand: Rand,
    ) -> None:  # fmt: skip
        self._prefix = f"{prefix}lease/{number}/"
        process = Process(f"l{number}", recorder)
        self._leases = _Leases(client, process, "lease", rand)
        self._keys = RecordedKeys("lease", client, process)
        self._newest = newest
        self._clock = clock
        self._rand = rand
        self._cycle = 0

    async def run(self, stopping: asyncio.Event) -> None:
        """Use leases until ``stopping`` is set."""
        while not stopping.is_set():
            await self.cycle()
            await self._clock.sleep(_REST_S)

    async def cycle(self) -> None:
        """Use one lease from its grant until it is revoked or left to expire."""
        self._cycle += 1
        granted = await self._leases.grant()
        if granted.outcome != "ok":
            return
        for n in range(_KEYS):
            key = f"{self._prefix}{self._cycle}.{n}"
            self._newest.told(await self._keys.put(key, f"{granted.lease:x}-{n}", lease=granted.lease))
        for _ in range(int(self._rand.random() * 5)):
            await self._clock.sleep(RENEW_EVERY_S)
            if not (await self._leases.renew(granted.lease)).ttl_s:
                break
        if self._rand.random() < 0.3:
            await self._leases.revoke(granted.lease)


class LockUser:
    """Takes the same lock repeatedly, and writes while it holds the lock."""

    def __init__(
        self, number: int, prefix: str, client: LeaseClient, newest: NewestRevisions, recorder: Recorder, clock: Clock,
        rand: Rand,
    ) -> None:  # fmt: skip
        self._name = f"k{number}"
        self._lock, self._resource = f"{prefix}lock/0", f"{prefix}lock/0.resource"
        process = Process(self._name, recorder)
        self._process = process
        self._recorder = recorder
        self._leases = _Leases(client, process, "lock", rand)
        self._keys = RecordedKeys("lock", client, process)
        self._newest = newest
        self._clock = clock
        self._rand = rand
        self._sequence = 0

    async def run(self, stopping: asyncio.Event) -> None:
        """Take the lock repeatedly until ``stopping`` is set."""
        while not stopping.is_set():
            await self.turn(stopping)
            await self._clock.sleep(_REST_S * self._rand.random())

    async def turn(self, stopping: asyncio.Event) -> None:
        """Request one lease, and take the lock if it becomes free while the lease lasts."""
        granted = await self._leases.grant()
        if granted.outcome != "ok":
            return
        lease = granted.lease
        self._sequence += 1
        mark = f"{self._name}-{self._sequence}"
        renewed_s = self._clock.monotonic()
        while not stopping.is_set():
            took = await self._keys.txn([(self._lock, "create", 0)], [("put", self._lock, mark, str(lease))])
            self._newest.told(took)
            if took.outcome != "ok" or took.succeeded:
                break
            await self._clock.sleep(_REST_S)
            if self._clock.monotonic() - renewed_s > RENEW_EVERY_S:
                renewed_s = self._clock.monotonic()
                if not (await self._leases.renew(lease)).ttl_s:
                    return
        else:
            await self._leases.revoke(lease)
            return
        if took.outcome == "ok":
            await self._hold(took, lease)
        await self._leases.revoke(lease)

    async def _hold(self, took: Op, lease: int) -> None:
        """Write for a while with the lock. ``took.revision`` is the fencing token."""
        token, began_ns = took.revision, self._recorder.now_ns()
        if self._rand.random() < 0.15:
            await self._clock.sleep(
                TTL_S * 2.0
            )  # the holder stalls, and does not notice that its lease expires meanwhile
        renewed_s = self._clock.monotonic()
        for n in range(1 + int(self._rand.random() * 8)):
            wrote = await self._keys.txn(
                [(self._lock, "create", token)], [("put", self._resource, f"{token}:{self._name}:{n}")]
            )
            self._newest.told(wrote)
            if wrote.outcome != "ok" or not wrote.succeeded:
                break
            await self._clock.sleep(0.1)
            if self._clock.monotonic() - renewed_s > RENEW_EVERY_S:
                renewed_s = self._clock.monotonic()
                if not (await self._leases.renew(lease)).ttl_s:
                    break
        held_until_ns = self._recorder.now_ns()
        self._recorder.hold(LockHold(self._process.name, self._lock, token, lease, began_ns, held_until_ns))
