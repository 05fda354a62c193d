"""The rebalancer with the other controllers and the scheduler, on the real API in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client import NotFoundError, UnavailableError
from controlplane.client.fenced import FencedClient
from controlplane.controllers.workloads.replicaset_decide import new_pod
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_moves import ENABLED, MOVES_TO, REBALANCE, RECORD, REPLACES, WITH_EMPTY_DIRS
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.rebalance.controller import Rebalancer
from controlplane.rebalance.plan import snapshot_of
from controlplane.rebalance.record import MoveRecord
from tests.fakes.api import FakeApi
from tests.unit.controllers.frozen_caches import with_frozen_caches
from tests.unit.controllers.workload_rig import Fleet, add_node, fleet
from tests.unit.rebalance.support import nodes, workload

WEB = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: host}]}
"""


class Crowd:
    """A Deployment whose pods all run on node-0. New pods do not start while ``is_stuck``."""

    def __init__(self, f: Fleet) -> None:
        self.f = f
        self.is_stuck = False
        self.seen: set[str] = set()
        work = f._work

        async def work_unless_stuck(pod: Pod) -> None:
            self.seen.add(pod.metadata.name)
            if not self.is_stuck or pod.metadata.HasField("deletionTimestamp"):
                await work(pod)

        f._work = work_unless_stuck  # type: ignore[method-assign]

    async def replica_set(self) -> ReplicaSet:
        return max((await self.f.client.list(ReplicaSet)).items, key=lambda one: one.spec.replicas)

    async def request(self, mode: str | None = ENABLED) -> None:
        name, patch = (await self.replica_set()).metadata.name, {"metadata": {"annotations": {REBALANCE: mode}}}
        await self.f.client.patch(ReplicaSet, name, patch, namespace="default")

    async def set_automatic(self) -> None:
        await self.f.client.patch(Namespace, "kube-system", {"metadata": {"annotations": {REBALANCE: ENABLED}}})

    async def counts(self) -> list[int]:
        return sorted(Counter(pod.spec.nodeName for pod in (await self.f.pods()).values()).values())

    async def marks(self) -> list[str]:
        objects: list[Any] = [await self.replica_set(), *(await self.f.pods()).values()]
        return [name for one in objects for name in one.metadata.annotations if name.startswith("quarterdeck")]


@asynccontextmanager
async def crowd(replicas: int = 3, **spec: Any) -> AsyncIterator[Crowd]:
    async with fleet(1, more=[lambda env: Rebalancer(env, lambda: f.scheduler.snapshot())]) as f:
        await f.apply(WEB, replicas=replicas, **spec)
        await f.live(1)
        for name in ("node-1", "node-2"):
            await add_node(f, name)
        yield Crowd(f)


async def test_a_request_spreads_the_pods_and_leaves_no_marks() -> None:
    async with crowd(6) as c:
        await c.request()
        await c.f.live(4)
        assert (await c.counts(), await c.marks(), len(c.seen)) == ([2, 2, 2], [], 10)
        assert (await c.f.client.get(Deployment, "web", namespace="default")).metadata.generation == 1


async def test_the_old_pod_stays_until_the_new_one_is_available_also_under_a_new_leader() -> None:
    async with crowd(2, minReadySeconds=5) as c:
        await c.request()
        await c.f.pass_time(2)
        await c.f.lead()
        await c.f.pass_time(2)
        assert await c.counts() == [1, 2]
        await c.f.pass_time(4)
        assert (await c.counts(), len(c.seen)) == ([1, 1], 3)


async def test_a_withdrawn_request_removes_the_new_pod() -> None:
    async with crowd() as c:
        before, c.is_stuck = set(await c.f.pods()), True
        await c.request()
        await c.f.pass_time(2)
        assert await c.counts() == [1, 3]
        await c.request(None)
        await c.f.pass_time(2)
        assert set(await c.f.pods()) == before


async def test_a_new_pod_that_never_gets_ready_is_given_up_and_not_tried_again_soon() -> None:
    async with crowd(progressDeadlineSeconds=5) as c:
        before, c.is_stuck = set(await c.f.pods()), True
        await c.set_automatic()
        await c.f.pass_time(60)
        await c.f.lead()
        await c.f.pass_time(30)
        assert (set(await c.f.pods()), len(c.seen)) == (before, 4)
        assert "is not ready on node-1 after 5 s" in MoveRecord.of(await c.replica_set()).reason


async def test_a_quota_without_room_for_the_new_pod_ends_the_request() -> None:
    async with crowd() as c:
        await c.f.apply("{apiVersion: v1, kind: ResourceQuota, metadata: {name: q}, spec: {hard: {pods: '3'}}}")
        await c.f.live(1)
        await c.request()
        await c.f.live(1)
        replica_set = await c.replica_set()
        assert "exceeded quota" in MoveRecord.of(replica_set).reason
        assert (REBALANCE in replica_set.metadata.annotations, await c.counts()) == (False, [3])


async def test_the_automatic_mode_is_off_by_default_and_waits_for_nodes_to_settle() -> None:
    async with crowd() as c:
        await c.f.pass_time(45)
        await c.f.client.patch(Node, "node-2", {"spec": {"unschedulable": True}})
        await c.f.client.patch(Node, "node-2", {"spec": {"unschedulable": None}})
        assert await c.counts() == [3]
        await c.set_automatic()
        await c.f.pass_time(25)
        assert await c.counts() == [1, 2]
        await c.f.pass_time(20)
        assert (await c.counts(), len(c.seen)) == ([1, 1, 1], 5)


@pytest.mark.parametrize("seed", range(4))
async def test_no_ready_pod_is_deleted_without_a_ready_surplus_under_random_faults(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rand, violations, create, delete = SeededRand(seed), [], FencedClient.create, FencedClient.delete

    async def unreliable_create(client: FencedClient, obj: Any) -> Any:
        outcome = rand.randint(0, 7) if REPLACES in obj.metadata.annotations else 2
        created = await create(client, obj) if outcome else None
        if outcome < 2:
            raise UnavailableError(Code.UNAVAILABLE, "no answer", unknown_outcome=True)
        return created

    async def checked_delete(client: FencedClient, kind: Any, name: str, **options: Any) -> Any:
        """Evictions from dead nodes have a disruption, and are no work of the rebalancer."""
        if kind is Pod and options.get("disruption") is None:
            pods = c.f.caches.of(Pod).list()
            ready = [p.metadata.name for p in pods if pod_is_ready(p) and not p.metadata.HasField("deletionTimestamp")]
            if name in ready and len(ready) <= c.f.caches.of(ReplicaSet).list()[0].spec.replicas:
                violations.append(name)
        return await delete(client, kind, name, **options)

    monkeypatch.setattr(FencedClient, "create", unreliable_create)
    monkeypatch.setattr(FencedClient, "delete", checked_delete)
    async with crowd(9, minReadySeconds=seed % 2) as c:
        f = c.f
        for _ in range(150):
            node = f"node-{rand.randint(0, 2)}"
            for _ in range(150):  # no controller can allow for a fault that comes between its decision and its write
                await asyncio.sleep(0)
            match rand.randint(0, 24):
                case 0 | 1 | 2 | 3:
                    await c.request()
                case 4:
                    await c.request(None)
                case 5 | 6:
                    await f.lead()
                case 7 | 8:
                    c.is_stuck = rand.randint(0, 2) == 0
                case 9:
                    await f.client.patch(Node, node, {"spec": {"unschedulable": rand.randint(0, 2) == 0}})
                case 10:
                    f.silent = set() if f.silent else {node}
                case 11:
                    pods = sorted(await f.pods())
                    with suppress(NotFoundError):
                        await f.client.delete(Pod, pods[rand.randint(0, len(pods) - 1)], namespace="default")
                case 12:
                    await f.apply(WEB, replicas=rand.randint(6, 12), minReadySeconds=seed % 2)
            await f.pass_time(0.5)
        c.is_stuck, f.silent = False, set()
        monkeypatch.setattr(FencedClient, "create", create)
        for number in range(3):
            await f.client.patch(Node, f"node-{number}", {"spec": {"unschedulable": None}})
        await f.pass_time(35)
        replica_set = await c.replica_set()
        await f.client.patch(
            ReplicaSet, replica_set.metadata.name, {"metadata": {"annotations": None}}, namespace="default"
        )
        await f.live(0.5)
        await c.request()
        await f.pass_time(25)
        counts = await c.counts()
        assert (violations, await c.marks(), len(counts), sum(counts)) == ([], [], 3, replica_set.spec.replicas)
        assert counts[-1] - counts[0] <= 1
        assert f.events.reasons().count("Rebalancing") >= 3


EMPTY_DIR = "volumes: [{name: d, emptyDir: {}}]"


def crowded(annotations: dict[str, str], pod_spec: str = "") -> FakeApi:
    """A cluster with two nodes, of which n0 has both pods of a ReplicaSet with these annotations."""
    api, web = FakeApi(), workload([2, 0], pod_spec)
    web.deployment.status.observedGeneration = 1
    web.replica_set.metadata.ownerReferences[0].uid = api.put(web.deployment).metadata.uid
    web.replica_set.metadata.annotations.update(annotations)
    for one in (*nodes(2), web.replica_set, *web.pods):
        api.put(one)
    return api


async def reconcile(api: FakeApi, after_s: float = 0) -> None:
    rebalancer = await with_frozen_caches(
        api, lambda env: Rebalancer(env, lambda: snapshot_of(api.all(Node), api.all(Pod)))
    )
    api.clock.advance(after_s)
    await rebalancer.reconcile(f"default/{api.all(ReplicaSet)[0].metadata.name}")


def is_moving(api: FakeApi) -> bool:
    return any(REPLACES in pod.metadata.annotations for pod in api.all(Pod))


@pytest.mark.quick
@pytest.mark.parametrize(("mode", "moves"), [(ENABLED, False), (WITH_EMPTY_DIRS, True)])
async def test_a_pod_with_an_empty_dir_moves_only_if_the_request_allows_its_loss(mode: str, moves: bool) -> None:
    api = crowded({REBALANCE: mode}, EMPTY_DIR)
    await reconcile(api)
    assert is_moving(api) == moves


@pytest.mark.quick
@pytest.mark.parametrize(("mode", "moves"), [("false", False), (ENABLED, True)])
async def test_an_unknown_mode_moves_no_pod(mode: str, moves: bool) -> None:
    api = crowded({REBALANCE: mode})
    await reconcile(api)
    assert is_moving(api) == moves


@pytest.mark.quick
@pytest.mark.parametrize(("after_s", "moves"), [(599, False), (600, True)])
async def test_no_pod_moves_during_the_pause_after_a_failure(after_s: int, moves: bool) -> None:
    record = MoveRecord().with_failure("it crashes", ManualClock().wall_ms() // 1000)
    api = crowded({REBALANCE: ENABLED, RECORD: record.encode()})
    await reconcile(api, after_s)
    assert is_moving(api) == moves


@pytest.mark.quick
@pytest.mark.parametrize(("after_s", "moves"), [(29, False), (31, True)])
async def test_the_automatic_mode_moves_no_pod_to_a_node_that_has_just_become_ready(after_s: int, moves: bool) -> None:
    api = crowded({})
    api.put(Namespace(metadata={"name": "kube-system", "annotations": {REBALANCE: ENABLED}}))
    await reconcile(api, after_s)
    assert is_moving(api) == moves


@pytest.mark.quick
@pytest.mark.parametrize(("after_s", "failures"), [(600, 0), (601, 1)])
async def test_a_move_fails_if_the_new_pod_is_not_ready_at_the_progress_deadline(after_s: int, failures: int) -> None:
    api = crowded({REBALANCE: ENABLED})
    new = new_pod(api.all(ReplicaSet)[0], "new")
    new.metadata.annotations.update({REPLACES: "web-0-0", MOVES_TO: "n1"})
    api.put(new)
    await reconcile(api, after_s)
    assert MoveRecord.of(api.all(ReplicaSet)[0]).failures == failures
