"""The one lock for upgrades, rotations, moves of the store, restores, removals and restarts.

Invariant: a command begins a step only after a transaction has confirmed that it holds the lock.

The lock is a key with a lease. If its command dies, other operations wait for the end of the lease, because the last
step may still take effect. Only the same operation on the same host continues at once. Unfinished work has a second
key without a lease, which blocks nothing: a paused rotation, for example, may need a removal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, Self

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, QuarterdeckError, StatusError
from controlplane.base.rand import Rand
from controlplane.client import EtcdClient
from controlplane.client.etcd_client import Failed
from controlplane.diagnosis.maintenance import (
    LOCK_KEY,
    LOCK_TTL_S,
    MaintenanceKind,
    MaintenanceRecord,
    MaintenanceState,
)
from controlplane.local.procfs import has_ended
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest
from controlplane.qd.machine.names import unchanged
from controlplane.qd.machine.tokens import done, new_lease

__all__ = ["LockHeldError", "MaintenanceError", "MaintenanceLock", "read_maintenance"]

_RENEW_S: Final = 10.0
_POLL_S: Final = 0.5
#: A playbook starts these operations on all machines at once, so they wait for each other.
_QUEUED: Final = frozenset({MaintenanceKind.REMOVAL, MaintenanceKind.RESTART})
_QUEUE_S: Final = 300.0
#: The store is full or damaged, or this user may not use the etcd API. The operation may be the repair.
_UNLOCKABLE: Final = frozenset(
    {Code.RESOURCE_EXHAUSTED, Code.DATA_LOSS, Code.PERMISSION_DENIED, Code.UNAUTHENTICATED, Code.INVALID_ARGUMENT}
)


class MaintenanceError(QuarterdeckError):
    """An operation was refused or has stopped. The message says what to do."""


class LockHeldError(MaintenanceError):
    """Another command holds the lock."""

    def __init__(self, holder: MaintenanceRecord) -> None:
        resume = f"; to continue it: {holder.remedy}" if holder.id else ""
        super().__init__(
            f"nothing was changed, because only one maintenance operation may run at a time: {holder}. Try again when "
            f"it has ended. If it was interrupted, its lock expires within {LOCK_TTL_S} s{resume}"
        )


async def read_maintenance(store: EtcdClient) -> MaintenanceState:
    """Raises ApiError."""
    return MaintenanceState.of(await store.get_prefix(LOCK_KEY))


class MaintenanceLock:
    """Holds the lock as a context manager. A block that ends without an exception has finished the work.

    All methods raise MaintenanceError and ApiError. ``report`` adds a line to the timeline.

    Attributes:
        queue_s: how long a removal or a restart waits for the others.
        before: the state in which the lock was taken.
        is_finished: set this if a failure leaves nothing to continue.
        must_expire: set this if a step goes on without the command. The lock then lasts as if the command had died.
    """

    def __init__(
        self,
        store: EtcdClient,
        record: MaintenanceRecord,
        *,
        say: Callable[[str], None],
        report: Callable[[str], Awaitable[None]],
        clock: Clock,
        rand: Rand,
    ) -> None:
        self.record = replace(record, id=rand.token(8).hex(), since_ms=clock.wall_ms(), step="check the cluster")
        self.queue_s = _QUEUE_S
        self.before = MaintenanceState()
        self.is_finished = False
        self.must_expire = False
        self._store = store
        self._say = say
        self._report = report
        self._clock = clock
        self._rand = rand
        self._has_begun = False
        self._renewing: asyncio.Task[None] | None = None

    @property
    def earlier_run(self) -> MaintenanceRecord | None:
        """The record of this operation if an earlier command has left it unfinished."""
        return self.before.unfinished_work(self.record.kind, self.record.subject)

    async def check_free(self) -> None:
        """Raise LockHeldError if another command holds the lock, and change nothing."""
        if (holder := self._rival(await read_maintenance(self._store))) is not None:
            raise LockHeldError(holder)

    def _rival(self, state: MaintenanceState) -> MaintenanceRecord | None:
        holder = state.holder
        return None if holder is None or (holder.key == self.record.key and has_ended(holder.process)) else holder

    async def __aenter__(self) -> Self:
        try:
            await self._take()
        except StatusError as error:
            if error.code not in _UNLOCKABLE or "too many requests" in error.message:
                raise
            self._say(f"warning: cannot take the maintenance lock ({error.message}); start no other maintenance now")
        else:
            self._renewing = asyncio.create_task(self._renew())
        return self

    async def _take(self) -> None:
        deadline_s, awaited = self._clock.monotonic() + self.queue_s, ""
        while True:
            self.before = state = await read_maintenance(self._store)
            if (holder := self._rival(state)) is None:
                self.record = replace(self.record, cluster=state.cluster)
                done(await self._store.lease_grant(lease := new_lease(self._rand), LOCK_TTL_S))
                if await self._commit(state, [self._put(LOCK_KEY, lease)]):
                    return
            elif not {holder.kind, self.record.kind} <= _QUEUED or self._clock.monotonic() >= deadline_s:
                raise LockHeldError(holder)
            elif holder.id != awaited:
                awaited = holder.id
                self._say(f"waiting for the maintenance lock: {holder}")
            await self._clock.sleep(_POLL_S)

    async def step(self, name: str, *, must_finish: bool = True) -> None:
        """Record the next step. With ``must_finish``, the work counts as unfinished if the command ends early."""
        self.record = replace(self.record, step=name)
        if not self._has_begun:
            self._has_begun = True
            await self._report(f"{'resumed' if self.earlier_run else 'began'} `{self.record.command}`")
        while self._renewing is not None:
            state = await read_maintenance(self._store)
            if (lease := self._own_lease(state)) is None:
                raise MaintenanceError(
                    "this command has lost the maintenance lock, probably because it was suspended or cut off: run "
                    f"`{self.record.command}` again"
                )
            if await self._commit(state, [self._put(LOCK_KEY, lease), *[self._put(self.record.key)] * must_finish]):
                return

    async def first_change(self, change: Awaitable[None]) -> None:
        """Await the request with which the work begins. If the cluster refuses it, nothing is left to continue."""
        try:
            await change
        except StatusError as error:
            self.is_finished = not error.unknown_outcome
            raise

    async def _renew(self) -> None:
        """Read the lease's id each time, because a move of the store changes it."""
        while True:
            await self._clock.sleep(_RENEW_S)
            with suppress(StatusError):  # without a leader no lease expires, and the next step notices a lost lock
                if (lease := self._own_lease(await read_maintenance(self._store))) is not None:
                    await self._store.lease_keep_alive(lease)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.is_finished |= kind is None
        if self._renewing is not None:
            self._renewing.cancel()
            try:
                await self._release(has_succeeded=kind is None)
            except StatusError as error:
                self._say(
                    f"the maintenance lock expires in {LOCK_TTL_S} s, because its release failed: {error.message}"
                )
        if self._has_begun:
            command = f"`{self.record.command}`"
            await self._report(f"finished {command}" if kind is None else f"stopped {command} at: {self.record.step}")

    async def _release(self, *, has_succeeded: bool) -> None:
        state = await read_maintenance(self._store)
        is_own = self._own_lease(state) is not None
        if is_own and not has_succeeded and not self._has_begun and (killed := self.before.stored) is not None:
            back = PutRequest(key=LOCK_KEY, value=killed.value, lease=killed.lease)
            if await self._commit(state, [RequestOp(request_put=back)]):  # its last step may still take effect
                return
        keys = [LOCK_KEY] if is_own and not self.must_expire else []
        left = state.unfinished_work(self.record.kind, self.record.subject)
        if self.is_finished and left is not None and (is_own or left.id == self.record.id):
            keys.append(left.key)
        if has_succeeded and is_own and self.record.kind == MaintenanceKind.REMOVAL:  # nobody can finish their upgrades
            keys += [
                one.key
                for one in state.unfinished
                if one.kind == MaintenanceKind.UPGRADE and one.subject in self.record.machines
            ]
        if keys:
            await self._commit(state, [RequestOp(request_delete_range=DeleteRangeRequest(key=key)) for key in keys])

    def _own_lease(self, state: MaintenanceState) -> int | None:
        return state.stored.lease if state.stored and state.holder and state.holder.id == self.record.id else None

    def _put(self, key: bytes, lease: int = 0) -> RequestOp:
        return RequestOp(request_put=PutRequest(key=key, value=self.record.encode().encode(), lease=lease))

    async def _commit(self, state: MaintenanceState, ops: list[RequestOp]) -> bool:
        request = TxnRequest(compare=[unchanged(LOCK_KEY, state.stored)], success=ops)
        outcome = await self._store.txn(request)
        has_lost_lease = isinstance(outcome, Failed) and outcome.code is Code.NOT_FOUND  # in a move or a restore
        return not has_lost_lease and bool(done(outcome).response.succeeded)
