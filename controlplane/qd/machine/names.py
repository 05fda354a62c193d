"""Reserves names for machines that have not started yet.

The cluster knows a name once a replica or node of that name runs. Until then, a key in the store records which machine
has the name. So two machines never get certificates for the same name, even if they ask different replicas.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

from controlplane.base.rand import Rand
from controlplane.client.etcd_client import Outcome
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.tokens import done, new_lease

__all__ = ["NameKeys", "claim", "release", "reserved_names", "unchanged"]

PREFIX: Final = b"/quarterdeck/join-names/"
#: Longer than a machine needs from receiving its certificate to its first contact with the cluster.
TTL_S: Final = 120


class NameKeys(Protocol):
    """The methods of an etcd client that this module needs."""

    async def get(self, key: bytes) -> kv_pb2.KeyValue | None: ...
    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse: ...
    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[Any]: ...
    async def txn(self, request: rpc_pb2.TxnRequest) -> Outcome[Any]: ...


async def claim(client: NameKeys, name: str, peer: str, *, rand: Rand) -> bool:
    """Reserve a name for the machine with this peer address, for two minutes. Return False if another machine has it.
    Raises ApiError."""
    key = PREFIX + name.encode()
    found = await client.get(key)
    if found is not None and found.value != peer.encode():
        return False
    lease = new_lease(rand)
    done(await client.lease_grant(lease, TTL_S))
    put = rpc_pb2.PutRequest(key=key, value=peer.encode(), lease=lease)
    request = rpc_pb2.TxnRequest(compare=[unchanged(key, found)], success=[rpc_pb2.RequestOp(request_put=put)])
    return bool(done(await client.txn(request)).response.succeeded)


async def reserved_names(client: NameKeys) -> set[str]:
    """Return the names of the machines that are joining. Raises ApiError."""
    return {one.key.removeprefix(PREFIX).decode(errors="replace") for one in (await client.get_prefix(PREFIX)).kvs}


async def release(client: NameKeys, is_known: Callable[[str], Awaitable[bool]]) -> None:
    """End the reservations of names that the cluster knows by now, so that a replacement can have the name as soon as
    the machine is removed. Raises ApiError."""
    for found in (await client.get_prefix(PREFIX)).kvs:
        if await is_known(found.key.removeprefix(PREFIX).decode(errors="replace")):
            delete = rpc_pb2.RequestOp(request_delete_range=rpc_pb2.DeleteRangeRequest(key=found.key))
            done(await client.txn(rpc_pb2.TxnRequest(compare=[unchanged(found.key, found)], success=[delete])))


def unchanged(key: bytes, found: kv_pb2.KeyValue | None) -> rpc_pb2.Compare:
    revision = found.mod_revision if found else 0
    return rpc_pb2.Compare(key=key, target=rpc_pb2.Compare.MOD, result=rpc_pb2.Compare.EQUAL, mod_revision=revision)
