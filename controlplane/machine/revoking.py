"""Reads and extends the revoked names in the cluster's store; see ``base.revocations``."""

from __future__ import annotations

from collections.abc import Collection

from controlplane.base.identity import MEMBER_PREFIX, NODE_PREFIX
from controlplane.base.pki import revocation_keys
from controlplane.base.revocations import Revocations
from controlplane.machine.names import NameKeys, unchanged
from controlplane.machine.tokens import done
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.transport.tls import Reloader

__all__ = ["load_revocations", "names_of_machine", "revoke_names"]


def names_of_machine(name: str) -> list[str]:
    """Return the common names of a machine's replica and of its agent or kubelet."""
    return [MEMBER_PREFIX + name, NODE_PREFIX + name]


async def load_revocations(client: NameKeys, tls: Reloader) -> Revocations:
    """Return all acknowledged revocations. Raises ApiError and ConfigError."""
    known = tls.revocations
    for key in revocation_keys(tls.authorities):
        known |= _decoded(await client.get(key))
    return known


async def revoke_names(client: NameKeys, tls: Reloader, common_names: Collection[str], now_ms: int) -> Revocations:
    """Revoke all present certificates of these names, and return the new list. Raises ApiError and ConfigError."""
    revocations = (await load_revocations(client, tls)).revoking(common_names, now_ms)
    key = revocation_keys(tls.authorities)[0]
    while True:
        found = await client.get(key)
        put = rpc_pb2.PutRequest(key=key, value=(revocations | _decoded(found)).encode())
        request = rpc_pb2.TxnRequest(compare=[unchanged(key, found)], success=[rpc_pb2.RequestOp(request_put=put)])
        if done(await client.txn(request)).response.succeeded:
            return revocations


def _decoded(found: kv_pb2.KeyValue | None) -> Revocations:
    return Revocations() if found is None else Revocations.decode(found.value, f"the key {found.key.decode()}")
