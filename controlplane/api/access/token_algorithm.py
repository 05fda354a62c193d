"""Tells replicas of 0.9.0 to sign service account tokens with RS256, as this release always does.

Replicas of 0.9.0 sign with HS256 unless a key in the store says otherwise. Their leader deletes that key if a replica
does not serve the channel for RS256.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.access.token_keys import RS256
from controlplane.api.replica_group import ReplicaGroup
from controlplane.api.stored.objects import ObjectStore, kv_errors, put_op
from controlplane.pb.etcd.rpc_pb2 import RangeRequest

__all__ = ["confirm_rs256", "store_rs256"]

_ALGORITHM_KEY: Final = b"/quarterdeck/token-algorithm"
_CHANNEL: Final = "rs256-tokens"


def confirm_rs256(group: ReplicaGroup) -> None:
    """Serve the channel on which a leader asks whether this replica verifies RS256."""

    async def answer(_peer: str, _payload: bytes) -> bytes:
        return b""

    group.serve(_CHANNEL, answer)


async def store_rs256(store: ObjectStore) -> None:
    """Create the key that names the algorithm, unless it exists. The leader calls this. Raises ApiError."""
    with kv_errors():
        found = await store.kv.range(RangeRequest(key=_ALGORITHM_KEY, serializable=True))
    if not found.kvs:
        await store.commit({_ALGORITHM_KEY: 0}, [put_op(_ALGORITHM_KEY, RS256.encode())])
