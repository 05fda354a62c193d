"""Claiming names for machines that have not started yet, in a store with compare-and-swap."""

from __future__ import annotations

from typing import Any

from controlplane.base.rand import SeededRand
from controlplane.client.etcd_client import Acknowledged, Outcome
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.names import PREFIX, TTL_S, claim, release


class Store:
    """A store with one key and its lease. ``rival`` writes the key between a read and the following write."""

    def __init__(self) -> None:
        self.found: kv_pb2.KeyValue | None = None
        self.leases: dict[int, int] = {}
        self.rival = b""

    async def get(self, key: bytes) -> kv_pb2.KeyValue | None:
        before = self.found
        if self.rival:
            self.found = kv_pb2.KeyValue(key=key, value=self.rival, mod_revision=7)
        return before

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        return rpc_pb2.RangeResponse(kvs=[self.found] if self.found else [])

    async def lease_grant(self, lease: int, ttl_s: int) -> Outcome[Any]:
        self.leases[lease] = ttl_s
        return Acknowledged(1, rpc_pb2.LeaseGrantResponse())

    async def txn(self, request: rpc_pb2.TxnRequest) -> Outcome[Any]:
        (compared,), put = request.compare, request.success[0].request_put
        succeeded = compared.mod_revision == (self.found.mod_revision if self.found else 0)
        if succeeded and request.success[0].HasField("request_delete_range"):
            self.found = None
        elif succeeded:
            assert self.leases[put.lease] == TTL_S
            self.found = kv_pb2.KeyValue(key=put.key, value=put.value, mod_revision=compared.mod_revision + 1)
        return Acknowledged(1, rpc_pb2.TxnResponse(succeeded=succeeded))


async def test_a_name_is_one_machines_which_may_ask_again() -> None:
    store, rand = Store(), SeededRand(1)
    assert [await claim(store, "n1", peer, rand=rand) for peer in ("a:1", "a:1", "b:1")] == [True, True, False]
    assert store.found is not None
    assert (store.found.key, store.found.value) == (PREFIX + b"n1", b"a:1")


async def test_of_two_that_ask_at_once_one_gets_it() -> None:
    store = Store()
    store.rival = b"b:1"
    assert not await claim(store, "n1", "a:1", rand=SeededRand(1))


async def test_a_name_is_reserved_only_until_the_cluster_knows_it() -> None:
    """Regression: the replacement of a removed machine was refused for two minutes."""
    store, rand, known = Store(), SeededRand(1), set[str]()

    async def is_known(name: str) -> bool:
        return name in known

    await claim(store, "n1", "a:1", rand=rand)
    await release(store, is_known)
    assert not await claim(store, "n1", "b:1", rand=rand)
    known.add("n1")
    await release(store, is_known)
    assert await claim(store, "n1", "b:1", rand=rand)
