"""The leader moves objects from the keys of earlier releases to those that Kubernetes uses. See ``places`` for how
readers find objects in the meantime.

Each object moves in a nested transaction of its own, which fails if the object has changed since it was read. One write
carries several of them. The move may be interrupted at any time; the next leader continues it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from controlplane.api.kinds import BUILT_IN
from controlplane.api.registry import Kind
from controlplane.api.replica_group import ReplicaGroup
from controlplane.api.stored import storage
from controlplane.api.stored.objects import delete_op, fenced, mod_compare, put_op
from controlplane.api.stored.places import LAYOUT_KEY, MOVED, MOVING
from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import OBJECT_BYTES_MAX
from controlplane.kube.errors import FencedError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import KVStore

__all__ = ["Relocation"]

log = logging.getLogger("quarterdeck.api")

#: A leader of 0.9.0 moves no object until every replica has answered on these channels.
_CHANNELS: Final = ("both-places", "snapshot-before-relocation")
_RETRY_S: Final = 5.0
_CLOSED: Final = "its value cannot be opened"
#: Limits of one write: large enough to move thousands of nodes in a second, small enough that other writes hardly wait.
_OBJECTS_AT_ONCE: Final = 32
_BYTES_AT_ONCE: Final = 256 * 1024
_KINDS: Final = tuple(kind for kind in BUILT_IN if kind.old_prefix)


class Relocation:
    """Moves the objects while this replica leads."""

    def __init__(self, kv: KVStore, group: ReplicaGroup, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        for channel in _CHANNELS:
            group.serve(channel, _answer)

    async def run(self, fence: api_pb2.Fence) -> None:
        """Move all objects that have old keys, then wait to be cancelled. The leader calls it; every write compares its
        fence."""
        while True:
            try:
                await self._run(fence)
                break
            except FencedError:
                break
            except StatusError as error:  # a later attempt is enough: until then, readers look at both keys
                log.warning("event=relocation_failed reason=%s", error.message)
            await self._clock.sleep(_RETRY_S)
        await asyncio.get_running_loop().create_future()

    async def _run(self, fence: api_pb2.Fence) -> None:
        layout = (await self._kv.range(etcd.RangeRequest(key=LAYOUT_KEY))).kvs
        # A client may have written to old keys since then. Readers see such objects only after they are moved, so the
        # layout stays as it is.
        all_had_moved = bool(layout) and layout[0].value == MOVED
        if not layout:
            await self._write([put_op(LAYOUT_KEY, MOVING)], fence)
        moved = 0
        closed: list[bytes] = []
        for kind in _KINDS:
            stuck: dict[bytes, str] = {}
            # No new objects get old keys now. But an object that changes during its move needs another round.
            while keys := [key for key in await self._old_keys(kind) if key not in stuck]:
                for start in range(0, len(keys), _OBJECTS_AT_ONCE):
                    stuck |= await self._move(kind, keys[start : start + _OBJECTS_AT_ONCE], fence)
                moved += len(keys)
            for key, why in stuck.items():
                log.error("event=not_relocated key=%r reason=%s", key, why)
            moved -= len(stuck)
            closed += [key for key, why in stuck.items() if why == _CLOSED]
        if closed:  # with the right keys, these values are objects again; until then, readers look at both keys
            raise StatusError(Code.FAILED_PRECONDITION, f"{len(closed)} encrypted values cannot be decrypted")
        if not all_had_moved:
            await self._write([put_op(LAYOUT_KEY, MOVED)], fence)
        if moved or not all_had_moved:
            log.info("event=relocated objects=%d", moved)

    async def _old_keys(self, kind: Kind) -> list[bytes]:
        prefix = storage.old_prefix_of(kind)
        request = etcd.RangeRequest(key=prefix, range_end=storage.prefix_end(prefix), keys_only=True)
        keys = [kv.key for kv in (await self._kv.range(request)).kvs]
        # Clients of the etcd API may write any key here. Keys that cannot belong to an object stay.
        return [
            key for key in keys if storage.is_at_old_place(kind, key)
            and key == storage.old_key_of(kind, *storage.name_in_key(kind, key))
        ]  # fmt: skip

    async def _move(self, kind: Kind, keys: Sequence[bytes], fence: api_pb2.Fence) -> dict[bytes, str]:
        """Move the objects that have not changed in the meantime. Returns the keys that cannot be moved, with the
        reasons."""
        stuck: dict[bytes, str] = {}
        some: list[KeyValue] = []
        reads = [self._kv.range(etcd.RangeRequest(key=key, serializable=True)) for key in keys]
        for key, read in zip(keys, await asyncio.gather(*reads), strict=True):
            for kv in read.kvs:
                # The encryption depends on the key, so the value cannot be copied.
                if kv.value.startswith(storage.ENCRYPTED):
                    stuck[key] = _CLOSED
                elif len(kv.value) > OBJECT_BYTES_MAX:
                    stuck[key] = "too large for an object"
                else:
                    some.append(kv)
            if key == keys[-1] or sum(len(kv.value) for kv in some) >= _BYTES_AT_ONCE:
                answer = await self._write([_move_op(kind, kv) for kv in some], fence)
                for kv, done in zip(some, answer.responses, strict=True):
                    if not done.response_txn.succeeded and done.response_txn.responses[0].response_range.kvs:
                        stuck[kv.key] = "another object has its new key"
                some = []
        return stuck

    async def _write(self, ops: Sequence[etcd.RequestOp], fence: api_pb2.Fence) -> etcd.TxnResponse:
        answer = await self._kv.txn(etcd.TxnRequest(compare=[mod_compare(fence.key, fence.mod_revision)], success=ops))
        if not answer.succeeded:
            raise fenced(fence)
        return answer


async def _answer(_peer: str, _payload: bytes) -> bytes:
    return b""


def _move_op(kind: Kind, kv: KeyValue) -> etcd.RequestOp:
    new_key = storage.storage_key(kind, *storage.name_in_key(kind, kv.key))
    put = etcd.RequestOp(request_put=etcd.PutRequest(key=new_key, value=kv.value, lease=kv.lease))
    look = etcd.RequestOp(request_range=etcd.RangeRequest(key=new_key, keys_only=True))
    unchanged = [mod_compare(kv.key, kv.mod_revision), mod_compare(new_key, 0)]
    move = etcd.TxnRequest(compare=unchanged, success=[delete_op(kv.key), put], failure=[look])
    return etcd.RequestOp(request_txn=move)
