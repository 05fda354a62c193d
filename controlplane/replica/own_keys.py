"""Keeps the cluster's own private keys encrypted like its Secrets. No user can rewrite these values through the API.

The leader rewrites each value that is plain or has an older encryption key. Release 0.9.0 cannot read encrypted ones.
So plain values stay plain until every replica has answered, and any replica decrypts them when one of 0.9.0 appears.

Invariant: a rewrite never changes a key's content, because it compares the revision that it has read. A value is
deleted only if it cannot be decrypted and the owner has declared its encryption key lost. A new one is then created.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from typing import Final

from controlplane.api.replica_group import ReplicaGroup
from controlplane.api.stored.encryption_at_rest import OWN_KEYS, PLAIN, ClosedError, Encryption, key_name_of
from controlplane.api.stored.objects import delete_op, mod_compare, put_op
from controlplane.api.stored.storage import prefix_end
from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.replica.encryption_keys import KeyCheck
from controlplane.store.kv import KVStore

__all__ = ["OwnKeyEncryption"]

log = logging.getLogger("quarterdeck.app")

#: A replica answers on this channel if it can read the encrypted values.
_CHANNEL: Final = "encrypted-own-keys"
_TIMEOUT_MS: Final = 700
_LOOK_S: Final = 1.0


class OwnKeyEncryption:
    """The part of one replica. ``kv`` is the store without decryption."""

    def __init__(self, kv: KVStore, encryption: Encryption, group: ReplicaGroup, clock: Clock) -> None:
        self._kv = kv
        self._encryption = encryption
        self._group = group
        self._clock = clock
        group.serve(_CHANNEL, _answer)

    async def run(self, check: KeyCheck) -> None:
        """Repeat :meth:`update` once the check has passed. Return if the cluster has nothing to do with encryption."""
        await check.passed.wait()
        while self._encryption.fingerprints() or check.lost:
            try:
                await self.update(check.lost)
            except StatusError as error:  # the next round tries again
                log.debug("event=own_keys_unchanged reason=%r", error.message)
            await next_tick(self._clock, _LOOK_S)

    async def update(self, lost: Collection[str]) -> None:
        """Bring each value into the form that it should have now. Raises StatusError."""
        answers = await self._ask_others()
        for prefix in OWN_KEYS:
            request = etcd.RangeRequest(key=prefix, range_end=prefix_end(prefix), serializable=True)
            for stored in (await self._kv.range(request)).kvs:
                if (change := self._change_of(stored, answers, lost)) is None:
                    continue
                write = etcd.TxnRequest(compare=[mod_compare(stored.key, stored.mod_revision)], success=[change])
                if (await self._kv.txn(write)).succeeded:
                    now = key_name_of(change.request_put.value) if change.HasField("request_put") else "deleted"
                    log.info("event=own_key_rewritten key=%r now=%r", stored.key, now)

    def _change_of(self, stored: KeyValue, answers: set[Code], lost: Collection[str]) -> etcd.RequestOp | None:
        name = key_name_of(stored.value)
        try:
            plain, is_stale = self._encryption.open(stored.key, stored.value)
        except ClosedError:
            return delete_op(stored.key) if name in lost else None
        if Code.UNIMPLEMENTED in answers:
            return put_op(stored.key, plain) if name != PLAIN else None
        # Only the leader decides, because the replicas prefer different keys while the owner changes them.
        if is_stale and self._group.status().role == "leader" and (name != PLAIN or answers <= {Code.OK}):
            return put_op(stored.key, self._encryption.seal(stored.key, plain))
        return None

    async def _ask_others(self) -> set[Code]:
        status = self._group.status()
        return set(await asyncio.gather(*(self._ask(one.name) for one in status.members if one.id != status.member_id)))

    async def _ask(self, name: str) -> Code:
        try:
            await self._group.call(name, _CHANNEL, b"", timeout_ms=_TIMEOUT_MS)
        except StatusError as error:
            return error.code
        return Code.OK


async def _answer(_peer: str, _payload: bytes) -> bytes:
    return b""
