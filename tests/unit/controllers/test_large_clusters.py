"""Periodic controllers and floods of writes leave time for requests, however large the cluster is."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.informer import Informer
from controlplane.controllers.cluster.gc import GarbageCollector
from controlplane.controllers.nodes import kubelet_lifecycle, nodelifecycle, nodelifecycle_decide, nodelifecycle_metrics
from controlplane.controllers.workloads.replicaset import ReplicaSetController
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.fakes.socket_pair import socket_client
from tests.fakes.world import world
from tests.unit.api.support import Cluster, config_map
from tests.unit.controllers.nodes.node_leases_support import leader
from tests.unit.controllers.objects import replica_set


async def test_the_node_lifecycle_reads_neither_pods_nor_conditions_while_nothing_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ten runs a second read the zone and the conditions of every node, and every five seconds a run read all pods."""
    async with leader("k1", "k2") as cluster:
        await cluster.add_impatient_pod("k1")
        await cluster.live(10)
        read: list[Node] = []
        listed: set[str] = set()
        list_all = Informer.list
        monkeypatch.setattr(nodelifecycle, "node_is_ready", read.append)
        monkeypatch.setattr(Informer, "list", lambda self: (listed.add(self._resource), list_all(self))[1])
        await cluster.live(10)
        assert read == []
        assert "pods" not in listed


async def test_conditions_and_taints_of_healthy_nodes_are_not_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with leader("k1") as cluster:
        await cluster.add_agent("a1")
        await cluster.live(10)
        computed: list[Node] = []
        monkeypatch.setattr(nodelifecycle_decide, "marked", lambda node, *_, **__: computed.append(node))
        monkeypatch.setattr(kubelet_lifecycle, "wanted_taints", lambda node, **_: computed.append(node))
        await cluster.live(10)
        assert computed == []


async def test_other_tasks_run_while_a_new_garbage_collector_examines_all_objects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with world([GarbageCollector], nodes=0) as w:
        for number in range(600):
            w.api.put(config_map(f"c{number}"))
        await w.settle()
        examined = [0]

        def needs_work(*_: object) -> bool:
            examined[-1] += 1
            return False

        monkeypatch.setattr(GarbageCollector, "_needs_work", needs_work)
        leading = asyncio.create_task(w.lead())
        while not leading.done():
            await asyncio.sleep(0)
            examined.append(0)
        assert sum(examined) >= 600
        assert max(examined) <= 256


async def test_a_large_set_has_a_limited_number_of_writes_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sixteen sets queued thousands of creations in the replica, and every other creation waited behind them."""
    async with world([ReplicaSetController], nodes=0) as w:
        await w.lead()
        create, in_flight = w.api.create, [0]

        async def slow(obj: Any, **options: Any) -> Any:
            in_flight.append(in_flight[-1] + 1)
            await asyncio.sleep(0)
            in_flight.append(in_flight[-1] - 1)
            return await create(obj, **options)

        monkeypatch.setattr(w.api, "create", slow)
        w.api.put(replica_set(127))
        await w.settle()
        assert (len(w.api.all(Pod)), max(in_flight)) == (127, 32)


async def test_the_metrics_of_a_zone_follow_its_nodes() -> None:
    def counts() -> list[float]:
        gauges = nodelifecycle_metrics.NODES, nodelifecycle_metrics.NODES_DOWN
        return [gauge.labels("")._value.get() for gauge in gauges]

    async with leader("k1", "k2", "k3") as cluster:
        await cluster.post("k1", "False")
        await cluster.live(5)
        assert counts() == [3, 1]
        cluster.kubelets.remove("k1")
        await cluster.client.delete(Node, "k1")
        await cluster.live(5)
        assert counts() == [2, 0]


async def test_a_replica_begins_only_a_few_writes_of_its_manager_in_one_iteration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Hundreds of creations ran in a row, and each step of a client's request waited for all of them."""
    cluster = await Cluster().start()
    begun = [0]
    create = cluster.api.create

    async def counted(request: Any) -> Any:
        begun[-1] += 1
        cluster.clock.advance(0.0005)  # the processor time of a creation
        return await create(request)

    monkeypatch.setattr(cluster.api, "create", counted)
    client = socket_client(cluster.api, clock=cluster.clock, rand=SeededRand(1))
    writes = asyncio.gather(*(client.create(config_map(f"c{number}")) for number in range(64)))
    while not writes.done():
        await asyncio.sleep(0)
        begun.append(0)
    assert len(await writes) == 64
    assert max(begun) <= 8
