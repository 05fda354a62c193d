"""The "poison" fault stores objects that may break controllers. They vary, are the same for equal seeds, and are
deleted by the undo step."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.cluster.cluster import TestCluster
from chaos.faults import fault_named
from chaos.faults.poison import POLICIES, definition, graph, values
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client import EtcdClient, GrpcClient
from controlplane.client.etcd_client import Failed
from controlplane.kube.encoding.unstructured import from_stored
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.testing.cluster import Cluster
from tests.unit.chaos.faults import rig


@pytest.fixture
async def on(tmp_path: Path, quarterdeck: Cluster) -> AsyncIterator[TestCluster]:
    """A real control plane in this process."""
    async with GrpcClient([quarterdeck.endpoint]) as client, EtcdClient([quarterdeck.endpoint]) as kv:
        cluster, _ = rig.cluster(tmp_path, client=client)
        cluster.kv, cluster.clock = kv, SystemClock()
        yield cluster


async def keys(of: TestCluster, token: str) -> list[str]:
    return [key for kv in (await of.kv.get_prefix(b"/registry/")).kvs if token in (key := kv.key.decode())]


async def test_all_of_it_is_stored_and_none_of_it_stays(on: TestCluster) -> None:
    fault = fault_named("poison")
    injection = fault.plan(on, (), {"objects": 12, "definitions": 1, "values": 36}, SeededRand(3))
    token = injection.args["token"]
    facts = await fault.inject(on, injection)
    assert facts == {"poison": {"objects": 12, "definitions": 1, "values": 36}, "bit": True}
    stored = await keys(on, token)
    assert len([key for key in stored if key.startswith(f"/registry/pods/{token}/")]) == 4
    assert (await on.client.list(Pod, namespace="default")).items == []  # the experiment observes the workload
    assert f"/registry/namespaces/{token}" in stored
    for _ in range(2):  # an undo step may run twice
        await fault.undo(on, injection.undo[0])
    assert [key for key in await keys(on, token) if not key.startswith("/registry/events/")] == []


async def test_a_store_that_takes_none_of_it_proves_nothing(on: TestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(key: bytes, value: bytes) -> Failed:
        return Failed(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")

    monkeypatch.setattr(on.kv, "put", refuse)
    fault = fault_named("poison")
    injection = fault.plan(on, (), {"objects": 3, "definitions": 0, "values": 1}, SeededRand(3))
    assert (await fault.inject(on, injection))["bit"] is False


def test_an_ownership_graph_has_circles_and_every_policy() -> None:
    for seed in range(5):
        found = graph(60, SeededRand(seed))
        assert found == graph(60, SeededRand(seed))
        owners = [{owner for owner, _ in one.owners} for one in found]
        assert 0 in owners[0]
        assert (2 in owners[1], 1 in owners[2]) == (True, True)
        assert {one.policy for one in found} == {"", *POLICIES}
        assert {blocks for one in found for _, blocks in one.owners} == {True, False}


def test_a_definition_has_the_size_that_was_asked_for() -> None:
    made = definition("example.com", 100_000, SeededRand(1))
    assert 100_000 <= len(json.dumps(made)) < 102_000


def test_values_are_empty_cut_off_of_another_kind_and_deep() -> None:
    found = values("x", 36, SeededRand(1))
    pods = [value for key, value in found.items() if key.startswith(b"/registry/pods/")]
    assert [value.startswith(b"k8s\0") for value in pods][2:] == [True, True]
    assert b"ConfigMap" in pods[2]
    assert len(pods[3]) > 50_000
    jobs = [value for key, value in found.items() if key.startswith(b"/registry/jobs/")]
    with pytest.raises(ValueError, match="nested deeper"):
        from_stored(jobs[3], "batch/v1", "Job")
