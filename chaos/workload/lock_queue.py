"""Clients that wait in the server's queue for one lock, as programs do with etcd's ``Lock`` and ``Campaign``.

Like such programs, a client renews one lease for many turns, and waits without a deadline. So a call that hangs, or a
key that nobody releases, blocks the lock for ever. The history gets only the periods in which the lock was held.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

import grpc

from chaos.history import LockHold, Recorder
from chaos.workload.leases import RENEW_EVERY_S, TTL_S, new_lease_id
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.rand import Rand
from controlplane.client import ApiError, EtcdClient
from controlplane.client.etcd_client import Acknowledged
from controlplane.pb.etcd import v3lock_pb2, v3lock_pb2_grpc

__all__ = ["LockWaiter"]

_HOLD_S: Final = 0.2
_REST_S: Final = 0.25


class LockWaiter:
    """Takes turns with the other waiters. After an error, or the end of its lease, it begins with a new lease."""

    def __init__(
        self, number: int, lock: str, client: EtcdClient, recorder: Recorder, clock: Clock, rand: Rand
    ) -> None:
        self._name = f"q{number}"
        self._lock = lock
        self._client = client
        self._recorder = recorder
        self._clock = clock
        self._rand = rand

    async def run(self, stopping: asyncio.Event) -> None:
        """Take turns until ``stopping`` is set."""
        while not stopping.is_set():
            lease = new_lease_id(self._rand)
            if isinstance(await self._client.lease_grant(lease, TTL_S), Acknowledged):
                await run_until_first(self._take_turns(lease), self._renew(lease), stopping.wait())
            await self._clock.sleep(_REST_S)

    async def _renew(self, lease: int) -> None:
        """Return when the server says that the lease has ended."""
        while True:
            await self._clock.sleep(RENEW_EVERY_S)
            with suppress(ApiError):  # the next renewal goes to another replica
                if not (await self._client.lease_keep_alive(lease)).TTL:
                    return

    async def _take_turns(self, lease: int) -> None:
        """Return when a call fails. The loads ``kv`` and ``txn`` judge whether calls may fail."""
        with suppress(grpc.aio.AioRpcError):
            while True:
                held = await self._stub().Lock(v3lock_pb2.LockRequest(name=self._lock.encode(), lease=lease))
                from_ns = self._recorder.now_ns()
                await self._clock.sleep(_HOLD_S)
                until_ns = self._recorder.now_ns()
                self._recorder.hold(LockHold(self._name, self._lock, held.header.revision, lease, from_ns, until_ns))
                await self._stub().Unlock(v3lock_pb2.UnlockRequest(key=held.key))

    def _stub(self) -> Any:
        """Return a stub for one call, because the pool closes the channels of failed replicas."""
        pool = self._client.pool
        return v3lock_pb2_grpc.LockStub(pool.channel(pool.current))
