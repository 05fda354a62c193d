"""The leader chooses the algorithm of new service account tokens, so that every replica can verify them.

It chooses RS256 when every replica has answered that it supports RS256, and returns to HS256 when a replica of an
earlier release appears. If the key in the store has any other value, the leader keeps it. So an administrator can set
HS256 before a downgrade.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from controlplane.api.access.token_keys import ALGORITHM_KEY, RS256
from controlplane.api.replica_group import ReplicaGroup
from controlplane.api.stored.objects import ObjectStore, delete_op, kv_errors, put_op
from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import KVStore

__all__ = ["TokenAlgorithm"]

_log = logging.getLogger("quarterdeck.api")

#: Channel on which a replica answers if it verifies RS256.
_CHANNEL: Final = "rs256-tokens"
_TIMEOUT_MS: Final = 700
_ASK_AGAIN_S: Final = 1.0


class TokenAlgorithm:
    """Chooses the algorithm while this replica leads. Otherwise it tells the leader that this replica supports RS256.

    Args:
        settling_s: how long all replicas must have answered without interruption. This matters if the group does not
            include replicas that are just restarting.
    """

    def __init__(self, kv: KVStore, group: ReplicaGroup, clock: Clock, *, settling_s: float = 0.0) -> None:
        self._store = ObjectStore(kv)
        self._group = group
        self._clock = clock
        self._settling_s = settling_s
        group.serve(_CHANNEL, _answer)

    async def run(self, fence: api_pb2.Fence) -> None:
        """Keep the choice up to date until cancelled. The leader calls this; every write compares its fence."""
        failed_at_s = self._clock.monotonic()
        while True:
            status = self._group.status()
            others = [member.name for member in status.members if member.id != status.member_id]
            codes = set(await asyncio.gather(*map(self._ask, others)))
            if codes - {Code.OK}:
                failed_at_s = self._clock.monotonic()
            try:
                if Code.UNIMPLEMENTED in codes:
                    await self._choose(fence, rs256=False)
                elif codes <= {Code.OK} and self._clock.monotonic() - failed_at_s >= self._settling_s:
                    await self._choose(fence, rs256=True)
            except StatusError as error:  # the next round tries again
                _log.debug("event=token_algorithm_unchanged reason=%s", error.message)
            await next_tick(self._clock, _ASK_AGAIN_S)

    async def _ask(self, name: str) -> Code:
        try:
            await self._group.call(name, _CHANNEL, b"", timeout_ms=_TIMEOUT_MS)
        except StatusError as error:
            return error.code
        return Code.OK

    async def _choose(self, fence: api_pb2.Fence, *, rs256: bool) -> None:
        with kv_errors():
            found = (await self._store.kv.range(RangeRequest(key=ALGORITHM_KEY, serializable=True))).kvs
        if rs256 and not found:
            await self._store.commit({ALGORITHM_KEY: 0}, [put_op(ALGORITHM_KEY, RS256.encode())], fence=fence)
        elif not rs256 and found and found[0].value == RS256.encode():
            await self._store.commit({ALGORITHM_KEY: found[0].mod_revision}, [delete_op(ALGORITHM_KEY)], fence=fence)
        else:
            return
        _log.info("event=token_algorithm algorithm=%s", RS256 if rs256 else "HS256")


async def _answer(_peer: str, _payload: bytes) -> bytes:
    return b""
