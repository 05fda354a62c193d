"""The short path of a Lease's renewal stores what an ordinary update does. Only large clusters wait for rounds."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any

import pytest

from controlplane.api.nodes import renewals
from controlplane.api.nodes.renewals import RenewalRounds
from controlplane.base.clock import ManualClock
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.coordination_v1_pb2 import Lease
from controlplane.pb.quarterdeck.v1.api_pb2 import PatchRequest, WriteOptions
from tests.unit.api.support import Cluster
from tests.waiting import settle

NAMESPACE = "kube-node-lease"
INVALID_TIMES = ("2027-02-30T10:00:00.000000Z", "2027-01-04T24:00:00.000000Z")


def moment(seconds: int) -> str:
    return f"2027-01-04T10:{seconds // 60:02}:{seconds % 60:02}.123456Z"


async def create(cluster: Cluster, name: str, spec: dict[str, Any]) -> None:
    meta = {"name": name, "namespace": NAMESPACE}
    manifest = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": meta, "spec": spec}
    await cluster.apply(manifest, field_manager="kubelet")


async def patch(cluster: Cluster, name: str, values: Any, manager: str = "kubelet") -> None:
    request = PatchRequest(resource="leases", namespace=NAMESPACE, name=name, type=PatchRequest.MERGE)
    request.MergeFrom(PatchRequest(patch=json.dumps(values).encode(), options=WriteOptions(field_manager=manager)))
    await cluster.api.patch(request)


async def history(seed: int) -> list[Any]:
    """Write a Lease in random ways, and return each error and each stored value."""
    rand, cluster, seen = random.Random(seed), await Cluster().start(), []
    await create(cluster, "n", {"holderIdentity": "n"} | rand.choice([{}, {"renewTime": moment(0)}]))
    for step in range(1, 20):
        cluster.clock.advance(rand.choice((0, 1, 10)))
        manager = rand.choice(["kubelet"] * 15 + ["other"])
        time = rand.choice([moment(10 * step)] * 8 + [moment(10 * step - 10), moment(1), *INVALID_TIMES])
        spec = {"renewTime": time} | rand.choice([{}] * 8 + [{"leaseDurationSeconds": step % 3}, {"renewTime": None}])
        labels = rand.choice([{}] * 8 + [{"renewTime": str(step)}])
        try:
            if rand.random() < 0.5:
                await patch(
                    cluster, "n", {"spec": spec} | ({"metadata": {"labels": labels}} if labels else {}), manager
                )
            else:
                lease = await cluster.get("leases", "n", NAMESPACE)
                lease.fields.text = json.dumps({"spec": json.loads(lease.fields.text)["spec"] | spec}).encode()
                lease.metadata.labels.update(labels)
                await cluster.update(lease, field_manager=manager)
        except ApiError as error:
            seen.append(error.message)
        stored = await cluster.kv.range(RangeRequest(key=f"/registry/leases/{NAMESPACE}/n".encode()))
        seen.append((stored.kvs[0].mod_revision, stored.kvs[0].value))
    return seen


async def test_random_writes_store_the_same_with_and_without_the_short_path(monkeypatch: pytest.MonkeyPatch) -> None:
    results, with_time = [], renewals._with_time
    monkeypatch.setattr(renewals, "_with_time", lambda *args: results.append(with_time(*args)) or results[-1])
    quick = [await history(seed) for seed in range(15)]
    assert sum(one is not None for one in results) > 50
    monkeypatch.setattr(renewals, "_with_time", lambda *_args: None)
    assert quick == [await history(seed) for seed in range(15)]


@pytest.mark.parametrize(
    ("in_each_round", "interval_s", "waits"), [(25, 10, True), (2, 10, False), (25, 0, False), (25, 13, False)]
)
def test_only_many_renewals_that_are_on_schedule_wait(in_each_round: int, interval_s: int, waits: bool) -> None:
    clock = ManualClock()
    rounds, old = RenewalRounds(clock), Lease(spec={"leaseDurationSeconds": 40})
    new = Lease(spec={"renewTime": {"seconds": interval_s}})
    for _ in range(3):
        clock.advance(0.25)
        waits_s = {rounds.wait_s(old, new) for _ in range(in_each_round)}
    assert waits_s == {0.25 if waits else 0.0}


async def test_the_renewals_of_a_round_are_stored_at_its_end() -> None:
    cluster, names = await Cluster().start(), [f"n{number}" for number in range(6)]
    for name in names:
        await create(cluster, name, {"leaseDurationSeconds": 40, "renewTime": moment(0)})
    for name in names[:3]:
        await patch(cluster, name, {"spec": {"renewTime": moment(10)}})
    cluster.clock.advance(0.25)
    before = cluster.kv.revision
    later = asyncio.gather(*(patch(cluster, name, {"spec": {"renewTime": moment(10)}}) for name in names[3:]))
    await settle(200)
    assert cluster.kv.revision == before
    cluster.clock.advance(0.25)
    await later
    assert cluster.kv.revision == before + 3
