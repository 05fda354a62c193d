"""Carries out one move, on the replica that ``qd store move`` has called."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final

from controlplane.api.admission.earlier_rules import SINCE_KEY
from controlplane.api.stored.objects import delete_op, mod_compare, put_op
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.limits import MIB, RESTORE_REVISIONS
from controlplane.external_etcd.continuity import record_in
from controlplane.external_etcd.earlier_requests import requests_in_etcd
from controlplane.external_etcd.keys import (
    EARLIER_REQUESTS_KEY,
    MEMBERS_PREFIX,
    MOVE_KEY,
    OWN_RANGES,
    RECORD_KEY,
    STORE_PREFIX,
    check_permissions,
    count_keys,
)
from controlplane.external_etcd.kv import MARKER_TTL_S, RemoteKV
from controlplane.external_etcd.leadership import ReplicaLease
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.peers_pb2 import RosterEntry
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdRecord, MoveRequest, MoveStep, PendingMove, StoreSeed
from controlplane.recovery.mirror_log import lease_ttls
from controlplane.replica.backend import Backend, EmbeddedBackend
from controlplane.replica.moving.participant import CHANNEL
from controlplane.replica.moving.seed import digest_of, moved_keys
from controlplane.store.keyspace import prefix_end

#: If the coordinator dies, the replicas accept writes again after this time.
_LEASE_S: Final = 10
_STEP_MS: Final = 20_000
_SEED_MS: Final = 600_000
_BATCH_KEYS: Final = 90
_BATCH_BYTES: Final = MIB // 2
_REPORT_S: Final = 2.0


def _refused(text: str) -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, text)


class StoreMove:
    """``etcd`` is the destination or the source, with its own revisions. ``say`` reports a step to the user."""

    def __init__(
        self,
        request: MoveRequest,
        move: PendingMove,
        backend: Backend,
        etcd: RemoteKV,
        say: Callable[[str], Awaitable[None]],
        clock: Clock,
    ) -> None:
        self._request = request
        self._move = move
        self._backend = backend
        self._etcd = etcd
        self._say = say
        self._clock = clock
        self._names = self._member_names()
        self._cluster_id = backend.group.status().cluster_id
        self._to_etcd = move.HasField("etcd")
        self._lease = ReplicaLease(etcd, ttl_s=_LEASE_S, clock=clock)

    async def run(self) -> None:
        """Raises StatusError. The cluster has moved all the same if the last step took effect."""
        if self._to_etcd:
            await check_permissions(self._etcd)
        answer = await self._etcd.range(e.RangeRequest(key=RECORD_KEY))
        record, written_at = record_in(answer)
        self._move.etcd_id = answer.header.cluster_id
        members = [RosterEntry.FromString(one) for one in await self._ask_all(MoveStep(check=self._move))]
        if self._to_etcd and self._backend.etcd is not None:
            await self._reconnect(record)
            return
        if old := [one.name for one in members if not one.build]:
            raise _refused(f"upgrade {', '.join(old)} first: up to release 0.10.0, a move may apply a write twice")
        if self._to_etcd:
            await self._check_destination(record if written_at else None)
            record.state, record.cluster_id = EtcdRecord.INCOMPLETE, self._cluster_id
            record.etcd_id = self._move.etcd_id
        elif all(one.non_voting for one in members):
            raise _refused("all replicas have joined with --non-voting, but the built-in store needs one that votes")
        else:
            await self._ask_all(MoveStep(link=StoreSeed(members=members)))
        await self._say(f"etcd and all replicas are ready: {', '.join(self._names)}")
        if self._request.dry_run:
            return
        try:
            await self._lease.take()
            await run_until_first(self._keep_lease(), self._carry_out(record, written_at, members))
        finally:
            with keep_cancellation():
                await self._lease.leave()

    async def _reconnect(self, record: EtcdRecord) -> None:
        if record.state != EtcdRecord.ACTIVE or record.cluster_id != self._cluster_id:
            raise _refused("the cluster uses another etcd: first run `qd store move embedded`")
        await self._say("the cluster already uses this etcd; replicas that have no flag --store take the new settings")
        if not self._request.dry_run:
            await self._ask_all(MoveStep(reconnect=self._move.etcd))

    async def _check_destination(self, record: EtcdRecord | None) -> None:
        """The copy replaces only what an earlier move of this cluster has left in etcd."""
        is_ours = record is not None and record.cluster_id == self._cluster_id and record.state != EtcdRecord.ACTIVE
        if (count := await count_keys(self._etcd, OWN_RANGES)) and not is_ours:
            raise _refused(
                f"this etcd has {count} keys of another cluster below /registry/ and /quarterdeck/: use another etcd, "
                "or delete them with etcdctl"
            )
        if record is not None and record.state == EtcdRecord.RETIRED and not self._request.overwrite:
            raise _refused(
                "this etcd keeps the cluster's state from before its last move: add --overwrite to replace it"
            )
        bounds = [b"\0", *(bound for own in OWN_RANGES for bound in own), b"\0"]
        others = await count_keys(self._backend.kv, zip(bounds[::2], bounds[1::2], strict=True))
        if others and not self._request.leave_other_keys:
            raise _refused(
                f"clients of the etcd API have stored {others} keys outside /registry/ and /quarterdeck/, which do not "
                "move. Copy those that you need (etcdctl make-mirror --prefix), and add --leave-other-keys"
            )

    async def _keep_lease(self) -> None:
        raise _refused(f"the move has lost its lease in etcd: {await self._lease.keep()}")

    async def _carry_out(self, record: EtcdRecord, written_at: int, members: Sequence[RosterEntry]) -> None:
        await self._announce(record, written_at)
        await self._ask_all(MoveStep(freeze=self._move))
        keys, revision = await moved_keys(self._backend.kv)
        await self._say(f"the replicas refuse writes; copying {len(keys)} keys of revision {revision}")
        leases = await lease_ttls(self._backend.kv, keys)
        if self._to_etcd:
            await self._copy(keys, leases)
            await self._copy_request_ids()
            await self._write(*(put_op(MEMBERS_PREFIX + one.name.encode(), one.SerializeToString()) for one in members))
            record.state, record.revision_offset = EtcdRecord.ACTIVE, revision + RESTORE_REVISIONS
            built_in = [await asyncio.to_thread(digest_of, (await moved_keys(self._backend.kv))[0])]
        else:
            record.state = EtcdRecord.RETIRED
            seed = StoreSeed(move_id=self._move.id, revision=revision, leases=leases, members=members)
            seed.requests.CopyFrom(await requests_in_etcd(self._etcd, revision))
            seed.index = revision + RESTORE_REVISIONS
            built_in = await self._ask_all(MoveStep(seed=seed), _SEED_MS)
        in_etcd = await asyncio.to_thread(digest_of, (await moved_keys(self._etcd))[0])
        if set(built_in) != {in_etcd}:
            raise _refused("the copies differ; a late write or another client of etcd may have changed one. Try again")
        await self._say(f"both stores have the same keys and values (SHA-256 {in_etcd.hex()[:12]}); switching")
        if self._member_names() != self._names:
            raise _refused("the replicas of the cluster have changed meanwhile; try again")
        record.move_ids.append(self._move.id)
        await self._write(put_op(RECORD_KEY, record.SerializeToString()), delete_op(MOVE_KEY))

    async def _announce(self, record: EtcdRecord, written_at: int) -> None:
        """Write the move's id. The id of a coordinator that has died is gone when its lease ends."""
        request = e.TxnRequest(compare=[mod_compare(MOVE_KEY, 0), mod_compare(RECORD_KEY, written_at)])
        request.success.add(request_put=e.PutRequest(key=MOVE_KEY, value=self._move.id.encode(), lease=self._lease.id))
        if self._to_etcd or not written_at:
            request.success.append(put_op(RECORD_KEY, record.SerializeToString()))
        for _ in range(_LEASE_S + 2):
            if (await self._etcd.txn(request)).succeeded:
                return
            await self._clock.sleep(1)
        raise _refused("another move or another cluster has begun to use this etcd")

    async def _copy(self, keys: Sequence[KeyValue], leases: Mapping[int, int]) -> None:
        (low, high), objects = OWN_RANGES
        for key, end in ((low, STORE_PREFIX), (prefix_end(STORE_PREFIX), high), objects):
            await self._write(e.RequestOp(request_delete_range=e.DeleteRangeRequest(key=key, range_end=end)))
        ids = {
            old: (await self._etcd.lease_grant(e.LeaseGrantRequest(TTL=max(ttl_s, 60)))).ID
            for old, ttl_s in leases.items()
        }
        copied, reported_s = 0, self._clock.monotonic()
        for batch in _batches(keys):
            puts = (e.PutRequest(key=one.key, value=one.value, lease=ids.get(one.lease, 0)) for one in batch)
            await self._write(*(e.RequestOp(request_put=put) for put in puts))
            copied += len(batch)
            if self._clock.monotonic() - reported_s >= _REPORT_S:
                reported_s = self._clock.monotonic()
                await self._say(f"copied {copied} of {len(keys)} keys")

    async def _copy_request_ids(self) -> None:
        """Call this after the keys were read, so that it misses no write that the copy has."""
        assert isinstance(self._backend, EmbeddedBackend)
        value = self._backend.store.remembered_requests().SerializeToString()
        lease = await self._etcd.lease_grant(e.LeaseGrantRequest(TTL=MARKER_TTL_S))
        await self._write(e.RequestOp(request_put=e.PutRequest(key=EARLIER_REQUESTS_KEY, value=value, lease=lease.ID)))

    async def _write(self, *ops: e.RequestOp) -> None:
        """Write to etcd, but only while this move is open."""
        is_open = e.Compare(key=MOVE_KEY, target=e.Compare.VALUE, value=self._move.id.encode())
        if not (await self._etcd.txn(e.TxnRequest(compare=[is_open], success=ops), timeout_ms=_STEP_MS)).succeeded:
            raise _refused("the move has lost its lease in etcd")

    def _member_names(self) -> list[str]:
        return sorted(one.name or f"{one.id:x}" for one in self._backend.group.status().members)

    async def _ask_all(self, step: MoveStep, timeout_ms: int = _STEP_MS) -> list[bytes]:
        async def ask(name: str) -> bytes:
            try:
                return await self._backend.group.call(name, CHANNEL, step.SerializeToString(), timeout_ms=timeout_ms)
            except StatusError as error:
                advice = {Code.FAILED_PRECONDITION: "", Code.UNIMPLEMENTED: ". Upgrade it first"}.get(
                    error.code, f". Start it, or run `qd member remove {name}`"
                )
                raise _refused(f"replica {name} cannot take part: {error.message}{advice}") from error

        return await asyncio.gather(*map(ask, self._names))


def _batches(keys: Sequence[KeyValue]) -> Iterator[list[KeyValue]]:
    """Keep the order of creation, from which admission learns which objects are older than its rules."""
    batch: list[KeyValue] = []
    size_bytes = 0
    for one in sorted(keys, key=lambda one: one.create_revision):
        size_bytes += one.ByteSize()
        if batch and (len(batch) == _BATCH_KEYS or size_bytes > _BATCH_BYTES or one.key == SINCE_KEY):
            yield batch
            batch, size_bytes = [], one.ByteSize()
        batch.append(one)
    yield batch
