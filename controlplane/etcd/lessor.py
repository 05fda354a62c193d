"""Timers that make leases expire.

The store holds the leases, their TTLs and their keys, and only proposals change them. Only the leader decides when a
lease expires, with its own monotonic clock. A deadline never leaves the process: only remaining seconds are sent to
other replicas.

- A lease never expires early. A new leader starts the timer of every lease with the remaining TTL in the store. This is
  the full TTL, unless a checkpoint has lowered it. A renewal is answered only after a quorum has confirmed that this
  replica still led *after* the renewal. So every later leader starts its timers after the renewal.
- A renewal is not a log entry. Only if a checkpoint has lowered a lease's remaining TTL, the TTL is reset through the
  log before the answer, so that no later leader uses the old value.
- Renewals that arrive together share one request to the leader and one confirmation. A renewal that needs more than
  this, such as a log entry, is then repeated alone, so that it does not delay the others.
- Renewals are answered while a large log entry is applied, unless they need a log entry. A renewal also waits if a
  committed entry that is not applied yet may revoke its lease, because a faster replica may have applied that entry.
- After the leader's process was suspended, or has applied one entry for long, it waits for renewals before it lets any
  lease expire.
- A lease that a restore has rewound (``store.leases``) is not renewed. Its holder is told that it has ended.
- An expiry is a command in the log that contains the leader's term. The store ignores the command of a deposed leader.

Without renewals, a lease may live longer than its TTL after changes of leader. Checkpoints (etcd's LeaseCheckpoint)
limit this additional time.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import Rand
from controlplane.etcd import metrics
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, LeaseExpire
from controlplane.raft.types import Applied, RaftHandle, UnknownOutcome
from controlplane.store.leases import Lease, LeaseChange, LeaseChangeKind, Leases

_log = logging.getLogger("quarterdeck.lessor")

#: Peer channels. Their payloads are etcd's own keep-alive and time-to-live messages.
KEEP_ALIVE_CHANNEL: Final = "lease.keepalive"
TIME_TO_LIVE_CHANNEL: Final = "lease.ttl"
#: Peer channel for many renewals at once. The payloads are lists of 64-bit numbers: ids, and the TTL for each id.
KEEP_ALIVE_BATCH_CHANNEL: Final = "lease.keepalive.batch"
#: In place of a TTL: the renewal must be repeated alone.
_NOT_RENEWED: Final = -1
_RENEWALS_PER_BATCH: Final = 1_000

_TICK_S: Final = 0.2
#: If a tick is this late, the process was suspended, or was busy for a long time.
_LATE_S: Final = 1.0
_LISTEN_S_MAX: Final = 10.0
#: This allows at most 1,000 expiries per second, as in etcd, so that a mass expiry does not delay writes.
_EXPIRIES_PER_TICK: Final = 200
_EXPIRY_RETRY_S: Final = 1.0
_EXPIRY_TIMEOUT_MS: Final = 5_000
_CHECKPOINT_EVERY_S: Final = 60.0
#: A lease with more time left, such as that of a join token, gets a checkpoint only at etcd's interval.
_LONG_LEASE_S: Final = 3_600
_LONG_CHECKPOINT_S: Final = 300.0
_CHECKPOINTS_PER_ENTRY: Final = 1_000
_ASK_AGAIN_S: Final = 0.05


def min_lease_ttl_s(election_timeout_ms: int) -> int:
    """The shortest TTL of a lease. A change of leader alone must not cause a lease to expire while its client renews
    it."""
    return math.ceil(1.5 * election_timeout_ms / 1000)


def remaining_s(lease: Lease) -> int:
    """Seconds left at the last checkpoint, or the full TTL if there was none."""
    return lease.remaining_ttl_s or lease.ttl_s


@dataclass(slots=True)
class _Timers:
    """The timers of one term of leadership. They are all discarded at the end of the term."""

    term: int
    deadlines_s: dict[int, float]
    #: (deadline, id). A renewal changes only ``deadlines_s``. The heap entry is corrected when it reaches the top.
    heap: list[tuple[float, int]]
    expiring: dict[int, asyncio.Task[None]]
    next_checkpoint_s: float
    #: Leases with a pending checkpoint. A renewal of such a lease must be written to the log after the checkpoint.
    lowering: set[int] = field(default_factory=set)
    #: Leases that the committed entries up to ``searched_index`` may revoke. Only unapplied entries are searched.
    revoking: set[int] = field(default_factory=set)
    searched_index: int = 0


@dataclass(slots=True)
class _Batch:
    """Renewals that share one request to the leader."""

    #: The earliest deadline of the callers, in monotonic seconds.
    deadline_s: float
    ids: list[int] = field(default_factory=list)
    #: The TTL for each id, or the error of the request.
    results: list[asyncio.Future[int | StatusError]] = field(default_factory=list)


class Lessor:
    """Lease timers of one replica. Call ``start`` once, and all methods on the replica's event loop."""

    def __init__(self, raft: RaftHandle, leases: Leases, clock: Clock, rand: Rand) -> None:
        self._raft = raft
        self._leases = leases
        self._clock = clock
        self._rand = rand
        self._timers: _Timers | None = None
        self._ticking: asyncio.Task[None] | None = None
        #: The batch that still takes renewals, and the tasks that send batches.
        self._batch: _Batch | None = None
        self._renewing: dict[asyncio.Task[None], None] = {}
        self._stopped = False
        self._unlisten: Callable[[], None] | None = None

    def start(self) -> None:
        """Start to follow leadership, the store's leases and peers' requests. Further calls do nothing. This needs a
        running event loop."""
        if self._unlisten is not None or self._stopped:
            return
        self._unlisten = self._leases.listen(self._on_lease)
        self._raft.serve(KEEP_ALIVE_CHANNEL, self._serve_keep_alive)
        self._raft.serve(KEEP_ALIVE_BATCH_CHANNEL, self._serve_batch)
        self._raft.serve(TIME_TO_LIVE_CHANNEL, self._serve_time_to_live)
        self._raft.on_leadership(self._on_leadership)

    async def stop(self) -> None:
        """Stop all timers permanently. The leases stay in the store."""
        self._stopped = True
        if self._unlisten is not None:
            self._unlisten()
            self._unlisten = None
        tasks = [*self._renewing, *([] if self._timers is None else self._timers.expiring.values())]
        ticking = self._ticking
        self._drop_timers()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *([ticking] if ticking else []), return_exceptions=True)

    # -- requests from the services, on any replica -------------------------------------------------------------

    async def keep_alive(self, lease_id: int, *, timeout_ms: int) -> int:
        """Renew a lease. Returns its TTL in seconds, or 0 if the lease does not exist or is rewound.

        Raises:
            StatusError: Unavailable, if no leader confirmed it in time.
        """
        deadline_s = self._clock.monotonic() + timeout_ms / 1000
        result = await self._join_batch(lease_id, deadline_s)
        if isinstance(result, StatusError):
            # The leader may have changed.
            if self._clock.monotonic() + _ASK_AGAIN_S >= deadline_s:
                raise StatusError(result.code, result.message)
        elif result != _NOT_RENEWED:
            return result
        request = rpc_pb2.LeaseKeepAliveRequest(ID=lease_id)
        answer = await self._ask_leader(KEEP_ALIVE_CHANNEL, request.SerializeToString(), deadline_s)
        return rpc_pb2.LeaseKeepAliveResponse.FromString(answer).TTL

    async def time_to_live(self, lease_id: int, *, timeout_ms: int) -> int:
        """Seconds left, rounded up, or -1 if the lease does not exist.

        Raises:
            StatusError: Unavailable, if no leader answered in time.
        """
        request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease_id)
        deadline_s = self._clock.monotonic() + timeout_ms / 1000
        answer = await self._ask_leader(TIME_TO_LIVE_CHANNEL, request.SerializeToString(), deadline_s)
        return rpc_pb2.LeaseTimeToLiveResponse.FromString(answer).TTL

    def _join_batch(self, lease_id: int, deadline_s: float) -> asyncio.Future[int | StatusError]:
        """Add a renewal to the batch that is sent in the next iteration of the event loop."""
        loop, batch = asyncio.get_running_loop(), self._batch
        if batch is None or len(batch.ids) >= _RENEWALS_PER_BATCH:
            batch = self._batch = _Batch(deadline_s)
            task = loop.create_task(self._send_batch(batch))
            self._renewing[task] = None
            task.add_done_callback(partial(self._batch_ended, batch))
        result: asyncio.Future[int | StatusError] = loop.create_future()
        batch.deadline_s = min(batch.deadline_s, deadline_s)
        batch.ids.append(lease_id)
        batch.results.append(result)
        return result

    async def _send_batch(self, batch: _Batch) -> None:
        if self._batch is batch:
            self._batch = None
        results: Sequence[int | StatusError]
        try:
            results = _unpack(await self._call_leader(KEEP_ALIVE_BATCH_CHANNEL, _pack(batch.ids), batch.deadline_s))
        except StatusError as error:
            results = [error] * len(batch.ids)
        for waiting, result in zip(batch.results, results, strict=True):
            if not waiting.done():
                waiting.set_result(result)

    def _batch_ended(self, batch: _Batch, task: asyncio.Task[None]) -> None:
        """Pass an unexpected end of a batch's task on to the callers, so that none of them waits forever."""
        del self._renewing[task]
        if self._batch is batch:
            self._batch = None
        error = StatusError(Code.UNAVAILABLE, "etcdserver: server stopped") if task.cancelled() else task.exception()
        if error is not None:
            for waiting in batch.results:
                if not waiting.done():
                    waiting.set_exception(error)

    async def _call_leader(self, channel: str, payload: bytes, deadline_s: float) -> bytes:
        leader = self._raft.status().leader
        if leader is None:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: no leader")
        left_ms = int((deadline_s - self._clock.monotonic()) * 1000)
        return await self._raft.call(leader, channel, payload, timeout_ms=max(1, left_ms))

    async def _ask_leader(self, channel: str, payload: bytes, deadline_s: float) -> bytes:
        """Call the leader, and repeat the call while no leader is available."""
        while True:
            try:
                return await self._call_leader(channel, payload, deadline_s)
            except StatusError as error:
                if error.code is not Code.UNAVAILABLE or self._clock.monotonic() + _ASK_AGAIN_S >= deadline_s:
                    raise
            await self._clock.sleep(_ASK_AGAIN_S)

    # -- requests to the leader ----------------------------------------------------------------------------------

    async def _serve_keep_alive(self, peer: str, payload: bytes) -> bytes:
        request = rpc_pb2.LeaseKeepAliveRequest.FromString(payload)
        return rpc_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=await self._renew(request.ID)).SerializeToString()

    async def _serve_batch(self, peer: str, payload: bytes) -> bytes:
        """Renew the leases that need only a quorum's confirmation. :meth:`_renew` handles all other cases."""
        timers, ids = self._leading(), _unpack(payload)
        ttls_s = {
            lease_id: lease.ttl_s
            for lease_id in ids
            if (lease := self._renewable(lease_id)) is not None
            and not (lease.remaining_ttl_s or lease_id in timers.lowering or lease_id in timers.expiring)
        }
        if ttls_s:
            self._restart_timers(timers, ttls_s)
            await self._raft.confirm_commits(timeout_ms=_EXPIRY_TIMEOUT_MS)
            if self._timers is not timers:
                raise StatusError(Code.UNAVAILABLE, "etcdserver: leader changed")
            self._search_revocations(timers)
            self._restart_timers(timers, ttls_s)
        answers = [ttls_s.get(lease_id, _NOT_RENEWED) for lease_id in ids]
        metrics.LEASE_RENEWED.inc(len(answers) - answers.count(_NOT_RENEWED))
        return _pack(answers)

    def _search_revocations(self, timers: _Timers) -> None:
        """Bring ``timers.revoking`` up to date. Each entry is read only once."""
        if timers.revoking and self._raft.status().applied_index >= timers.searched_index:
            timers.revoking.clear()
        for index, payload in self._raft.unapplied_writes(timers.searched_index):
            timers.searched_index = index
            try:
                command = Command.FromString(payload)
            except DecodeError:
                continue  # the store refuses this write
            if command.HasField("lease_revoke"):
                timers.revoking.add(command.lease_revoke.ID)
            elif command.HasField("lease_expire"):
                timers.revoking.add(command.lease_expire.id)
            elif command.HasField("restore_commit"):
                timers.revoking.update(timers.deadlines_s)

    def _restart_timers(self, timers: _Timers, ttls_s: dict[int, int]) -> None:
        """Restart the timers of these leases. Leases that have ended, or may be ending, are removed from ``ttls_s``."""
        now_s = self._clock.monotonic()
        for lease_id, ttl_s in list(ttls_s.items()):
            if self._renewable(lease_id) and lease_id not in timers.revoking and lease_id not in timers.expiring:
                timers.deadlines_s[lease_id] = now_s + ttl_s
            else:
                del ttls_s[lease_id]

    async def _serve_time_to_live(self, peer: str, payload: bytes) -> bytes:
        request = rpc_pb2.LeaseTimeToLiveRequest.FromString(payload)
        timers = await self._confirmed_timers()
        deadline_s = timers.deadlines_s.get(request.ID)
        ttl_s = -1 if deadline_s is None else max(0, math.ceil(deadline_s - self._clock.monotonic()))
        return rpc_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=ttl_s).SerializeToString()

    async def _renew(self, lease_id: int) -> int:
        timers = self._leading()
        expiring = timers.expiring.get(lease_id)
        if expiring is not None:  # the expiry is already in the log: wait for its result
            await asyncio.wait([expiring], timeout=_EXPIRY_TIMEOUT_MS / 1000)
            if lease_id in timers.expiring:
                raise StatusError(Code.UNAVAILABLE, "etcdserver: request timed out")
        if self._renewable(lease_id) is None:
            # The lease is either not applied here yet, or does not exist any more. Only a confirmed leader can tell.
            timers = await self._confirmed_timers()
        lease = self._renewable(lease_id)
        if lease is None or lease_id not in timers.deadlines_s:
            return 0
        timers.deadlines_s[lease_id] = self._clock.monotonic() + lease.ttl_s
        if lease.remaining_ttl_s or lease_id in timers.lowering:
            # 0 resets the remaining time to the full TTL
            await self._checkpoint(timers, [rpc_pb2.LeaseCheckpoint(ID=lease_id, remaining_TTL=0)])
        if await self._confirmed_timers() is not timers:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: leader changed")
        if self._renewable(lease_id) is None:
            return 0  # the lease was revoked or rewound meanwhile
        timers.deadlines_s[lease_id] = self._clock.monotonic() + lease.ttl_s
        metrics.LEASE_RENEWED.inc()
        return lease.ttl_s

    def _renewable(self, lease_id: int) -> Lease | None:
        lease = self._leases.get(lease_id)
        return None if lease is None or lease.is_rewound else lease

    def _leading(self) -> _Timers:
        if self._timers is None:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: no leader")
        return self._timers

    async def _confirmed_timers(self) -> _Timers:
        """Return the timers of this term, after a quorum has confirmed that this replica still led at the time of the
        call."""
        timers = self._leading()
        await self._raft.read_barrier(timeout_ms=_EXPIRY_TIMEOUT_MS)
        if self._timers is not timers:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: leader changed")
        return timers

    # -- leadership and timers -----------------------------------------------------------------------------------

    def _on_leadership(self, term: int, leading: bool) -> None:
        self._drop_timers()
        if not leading or self._stopped:
            return
        timers = _Timers(term, {}, [], {}, self._clock.monotonic() + _CHECKPOINT_EVERY_S)
        self._arm_all(timers)
        self._timers = timers
        self._ticking = asyncio.get_running_loop().create_task(self._tick(timers), name=f"lessor-term-{term}")
        _log.info("event=lessor_started term=%d leases=%d", term, len(timers.deadlines_s))

    def _arm_all(self, timers: _Timers) -> None:
        now_s = self._clock.monotonic()
        timers.deadlines_s = {lease.id: now_s + remaining_s(lease) for lease in self._leases}
        timers.heap = [(deadline_s, lease_id) for lease_id, deadline_s in timers.deadlines_s.items()]
        heapq.heapify(timers.heap)

    def _drop_timers(self) -> None:
        if self._ticking is not None:
            self._ticking.cancel()
        self._ticking = None
        self._timers = None

    def _on_lease(self, change: LeaseChange) -> None:
        timers = self._timers
        if timers is None:
            return
        lease = change.lease
        if lease is None:
            self._arm_all(timers)  # the whole table was replaced
        elif change.kind is LeaseChangeKind.REVOKED:
            timers.deadlines_s.pop(lease.id, None)
        elif change.kind is LeaseChangeKind.GRANTED:
            deadline_s = self._clock.monotonic() + lease.ttl_s
            timers.deadlines_s[lease.id] = deadline_s
            heapq.heappush(timers.heap, (deadline_s, lease.id))

    async def _tick(self, timers: _Timers) -> None:
        listens_until_s = 0.0
        applied_index = 0
        on_time_at_s = self._clock.monotonic()
        while self._timers is timers:
            slept_at_s = self._clock.monotonic()
            await next_tick(self._clock, _TICK_S)
            now_s = self._clock.monotonic()
            status = self._raft.status()
            if status.applied_index != applied_index or status.applied_index >= status.commit_index:
                on_time_at_s = slept_at_s  # no large entry keeps clients waiting
            applied_index = status.applied_index
            late_s = now_s - on_time_at_s - _TICK_S
            if late_s > _LATE_S:
                # Renewals that arrived in that time are not read yet. They may also wait at a follower that stays busy
                # for the same time.
                listens_until_s = max(listens_until_s, now_s + min(late_s, _LISTEN_S_MAX))
            if now_s < listens_until_s:
                continue
            for lease_id in _due(timers, now_s):
                task = asyncio.get_running_loop().create_task(self._expire(timers, lease_id, self._leases.epoch))
                timers.expiring[lease_id] = task
            if now_s >= timers.next_checkpoint_s:
                timers.next_checkpoint_s = now_s + _CHECKPOINT_EVERY_S * (1 + 0.1 * self._rand.random())
                await self._checkpoint_all(timers, now_s)

    async def _expire(self, timers: _Timers, lease_id: int, epoch: int) -> None:
        """Revoke an expired lease of this epoch. While this runs, no renewal of the lease is accepted. So this ends
        only when the outcome of the proposal is known. If the outcome is unknown, the proposal may still be applied,
        and is repeated under the same request id."""
        expire = LeaseExpire(id=lease_id, term=timers.term)
        command = Command(proposed_at_ms=self._clock.wall_ms(), lease_epoch=epoch, lease_expire=expire)
        payload, request_id = command.SerializeToString(), self._rand.token(16)
        try:
            while self._timers is timers:
                outcome = await self._raft.propose(payload, request_id=request_id, timeout_ms=_EXPIRY_TIMEOUT_MS)
                if not isinstance(outcome, UnknownOutcome):
                    break
                _log.warning("event=lease_expiry_unknown lease=%x reason=%r", lease_id, outcome.reason)
                await self._clock.sleep(_EXPIRY_RETRY_S)
        finally:
            timers.expiring.pop(lease_id, None)
            # Try again later if the lease was not revoked and this replica still leads.
            if lease_id in timers.deadlines_s:
                heapq.heappush(timers.heap, (self._clock.monotonic() + _EXPIRY_RETRY_S, lease_id))

    async def _checkpoint_all(self, timers: _Timers, now_s: float) -> None:
        """Write a checkpoint for every lease whose remaining time fell by half an interval since the last one."""
        low: list[rpc_pb2.LeaseCheckpoint] = []
        for lease_id, deadline_s in timers.deadlines_s.items():
            lease = self._leases.get(lease_id)
            left_s = max(1, math.ceil(deadline_s - now_s))
            passed_s_min = _LONG_CHECKPOINT_S if left_s > _LONG_LEASE_S else _CHECKPOINT_EVERY_S / 2
            if lease is not None and remaining_s(lease) - left_s >= passed_s_min:
                low.append(rpc_pb2.LeaseCheckpoint(ID=lease_id, remaining_TTL=left_s))
        for i in range(0, len(low), _CHECKPOINTS_PER_ENTRY):
            part = [c for c in low[i : i + _CHECKPOINTS_PER_ENTRY] if not _renewed(timers, c, now_s)]
            ids = {c.ID for c in part}
            timers.lowering |= ids
            try:
                await self._checkpoint(timers, part)
            except StatusError as error:
                _log.warning("event=lease_checkpoint_failed error=%s", error.message)
            else:
                # After an error, the leases stay marked, because the checkpoint may still be applied.
                timers.lowering -= ids

    async def _checkpoint(self, timers: _Timers, checkpoints: list[rpc_pb2.LeaseCheckpoint]) -> None:
        request = rpc_pb2.LeaseCheckpointRequest(checkpoints=checkpoints)
        await self._propose(
            Command(
                proposed_at_ms=self._clock.wall_ms(),
                leader_term=timers.term,
                lease_epoch=self._leases.epoch,
                lease_checkpoint=request,
            )
        )

    async def _propose(self, command: Command) -> None:
        outcome = await self._raft.propose(
            command.SerializeToString(), request_id=self._rand.token(16), timeout_ms=_EXPIRY_TIMEOUT_MS
        )
        if not isinstance(outcome, Applied):
            _log.info("event=lease_change_failed reason=%r", outcome.reason)
            raise StatusError(Code.UNAVAILABLE, "etcdserver: request timed out")  # clients recognize this exact text


def _pack(numbers: Sequence[int]) -> bytes:
    return struct.pack(f">{len(numbers)}q", *numbers)


def _unpack(payload: bytes) -> tuple[int, ...]:
    return struct.unpack(f">{len(payload) // 8}q", payload)


def _renewed(timers: _Timers, low: rpc_pb2.LeaseCheckpoint, seen_s: float) -> bool:
    """Whether a lease was renewed or removed since its remaining time was computed."""
    deadline_s = timers.deadlines_s.get(low.ID)
    return deadline_s is None or max(1, math.ceil(deadline_s - seen_s)) != low.remaining_TTL


def _due(timers: _Timers, now_s: float) -> list[int]:
    """The expired leases, at most as many as one tick may handle. Outdated heap entries are corrected."""
    due: dict[int, None] = {}  # a dict, because a lease that was granted again under an old id may be twice in the heap
    heap = timers.heap
    while heap and heap[0][0] <= now_s and len(due) < _EXPIRIES_PER_TICK:
        _, lease_id = heapq.heappop(heap)
        deadline_s = timers.deadlines_s.get(lease_id)
        if deadline_s is None or lease_id in timers.expiring:
            continue
        if deadline_s > now_s:
            heapq.heappush(heap, (deadline_s, lease_id))
        else:
            due[lease_id] = None
    return list(due)
