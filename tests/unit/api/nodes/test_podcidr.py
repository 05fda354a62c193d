"""PodCIDRs on a real store: each node keeps its own range, and only the ranges of deleted nodes are reused."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.api.nodes.podcidr import PODCIDR_PREFIX, PodCIDRs
from controlplane.base.errors import Code
from controlplane.etcd.kv import LocalKV
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft


def cidrs(cluster_cidr: str) -> PodCIDRs:
    store = Store(cluster_id=FakeRaft.CLUSTER_ID)
    return PodCIDRs(LocalKV(FakeRaft(store), store), cluster_cidr)


async def everybody(name: str) -> bool:
    return True


async def nobody(name: str) -> bool:
    return False


async def test_a_claim_outlives_the_node_object() -> None:
    pool = cidrs("127.128.0.0/16")
    assert await pool.claim("n1", everybody) == "127.128.1.0/24"
    assert await pool.claim("n2", everybody) == "127.128.2.0/24"
    assert await pool.claim("n1", nobody) == "127.128.1.0/24"


async def test_ranges_of_deleted_nodes_are_reused_when_all_ranges_are_claimed() -> None:
    pool = cidrs("127.128.0.0/22")
    for name in ("n1", "n2", "n3"):
        await pool.claim(name, everybody)

    async def all_but_n2(name: str) -> bool:
        return name != "n2"

    assert await pool.claim("n4", all_but_n2) == "127.128.2.0/24"
    with pytest.raises(ApiError, match="no pod range is left for node 'n5': all 3 /24 ranges") as caught:
        await pool.claim("n5", everybody)
    assert caught.value.code is Code.RESOURCE_EXHAUSTED


class SlowStore(LocalKV):
    """Counts transactions, and lets other tasks run before each one."""

    transactions = 0

    async def txn(self, *args: Any, **kwargs: Any) -> Any:
        self.transactions += 1
        await asyncio.sleep(0)
        return await super().txn(*args, **kwargs)


def replicas(count: int, cluster_cidr: str) -> tuple[SlowStore, list[PodCIDRs]]:
    store = Store(cluster_id=FakeRaft.CLUSTER_ID)
    kv = SlowStore(FakeRaft(store), store)
    return kv, [PodCIDRs(kv, cluster_cidr) for _ in range(count)]


async def test_nodes_that_join_together_try_each_range_once_on_each_replica() -> None:
    """All nodes competed for the first free range, so the number of transactions grew with the square of theirs."""
    kv, pools = replicas(3, "10.0.0.0/8")
    ranges = await asyncio.gather(*(pools[i % 3].claim(f"n{i}", everybody) for i in range(300)))
    assert set(ranges) == {f"10.{i // 256}.{i % 256}.0/24" for i in range(1, 301)}
    assert kv.transactions <= 3 * 300


async def test_a_node_that_joins_through_two_replicas_at_once_gets_one_range() -> None:
    _, pools = replicas(2, "10.0.0.0/8")
    assert await asyncio.gather(*(pool.claim("n1", everybody) for pool in (*pools, *pools))) == ["10.0.1.0/24"] * 4


async def test_more_nodes_than_ranges_that_join_together_use_up_all_ranges() -> None:
    _, (pool,) = replicas(1, "10.0.0.0/22")
    results = await asyncio.gather(*(pool.claim(f"n{i}", everybody) for i in range(5)), return_exceptions=True)
    assert results[:3] == ["10.0.1.0/24", "10.0.2.0/24", "10.0.3.0/24"]
    assert all(isinstance(result, ApiError) and result.reason == "NoPodCIDR" for result in results[3:])


async def test_a_cluster_range_with_room_for_one_node_is_given_to_that_node() -> None:
    assert await cidrs("127.128.7.0/24").claim("n1", everybody) == "127.128.7.0/24"


async def test_a_claim_reads_only_the_claims_that_are_new_to_its_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each claim read all others, so thousands of agents needed minutes to register."""
    pool, read = cidrs("127.128.0.0/16"), []
    other, plain = PodCIDRs(pool._kv, "127.128.0.0/16"), pool._kv.range

    async def counted(request: Any) -> Any:
        read.extend((response := await plain(request)).kvs)
        return response

    monkeypatch.setattr(pool._kv, "range", counted)
    ranges = [await one.claim(f"n{number}", everybody) for number, one in enumerate([pool, other] * 50)]
    assert (len(set(ranges)), await pool.claim("n99", everybody)) == (100, ranges[99])
    assert len(read) <= 200
    await pool._kv.delete_range(DeleteRangeRequest(key=f"{PODCIDR_PREFIX}{ranges[3]}".encode()))
    assert [await pool.claim(name, everybody) for name in ("new", "n3")] == [ranges[3], "127.128.101.0/24"]
