"""Keeps the revoked names of a replica equal to those in the store.

Both sides only gain names. So a replica writes back the revocations that a restore has removed from the store.
"""

from __future__ import annotations

import logging
from typing import Final

from controlplane.api.stored.objects import mod_compare, put_op
from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.security.revocations import Revocations
from controlplane.pb.etcd.rpc_pb2 import RangeRequest, TxnRequest
from controlplane.store.kv import KVStore
from controlplane.transport.tls import Reloader

__all__ = ["RevocationFollower"]

log = logging.getLogger("quarterdeck.tls")

_PERIOD_S: Final = 1.0


class RevocationFollower:
    def __init__(self, kv: KVStore, tls: Reloader, clock: Clock) -> None:
        self._kv = kv
        self._tls = tls
        self._clock = clock
        self._authorities = b""
        #: For the key of each authority: its value and this replica's list when they last agreed.
        self._agreed: dict[bytes, tuple[bytes, Revocations] | None] = {}

    async def run(self) -> None:
        """Repeat :meth:`merge` until cancelled."""
        said = ""
        while True:
            try:
                await self.merge()
                said = ""
            except (StatusError, ConfigError) as error:
                if str(error) != said:
                    log.warning("event=revocations_not_merged reason=%r", said := str(error))
            await next_tick(self._clock, _PERIOD_S)

    async def merge(self) -> None:
        """Reading needs no majority. Raises StatusError, and ConfigError if a stored list is damaged."""
        from controlplane.base.security.pki import revocation_keys  # imported late, because only TLS needs cryptography

        tls = self._tls
        if tls.authorities != self._authorities:
            self._authorities, self._agreed = tls.authorities, dict.fromkeys(revocation_keys(tls.authorities))
        writes = []
        for key, agreed in self._agreed.items():
            found = (await self._kv.range(RangeRequest(key=key, serializable=True))).kvs
            value, revision = (found[0].value, found[0].mod_revision) if found else (b"", 0)
            if (value, tls.revocations) == agreed:
                continue
            stored = Revocations.decode(value, f"the key {key.decode()}") if value else Revocations()
            tls.learn(stored)
            await tls.sync_revocations()
            if stored == tls.revocations:
                self._agreed[key] = value, tls.revocations
            else:
                put = put_op(key, tls.revocations.encode())
                writes.append(TxnRequest(compare=[mod_compare(key, revision)], success=[put]))
        for write in writes:
            await self._kv.txn(write)
