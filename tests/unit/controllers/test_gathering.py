"""Controllers handle many changes of pods in one reconcile, but do not delay urgent work."""

from __future__ import annotations

import asyncio

from controlplane.base.clock import ManualClock
from controlplane.controllers.gathering import Gathering
from controlplane.controllers.network.endpointslice import EndpointSliceController
from controlplane.controllers.workloads.replicaset import ReplicaSetController
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from tests.fakes.world import World, world
from tests.unit.controllers.loops_support import service
from tests.unit.controllers.objects import replica_set

#: Enough pods for a delay of 12 ms.
PODS = 60


def test_only_a_long_series_of_reconciles_is_delayed_and_never_for_long() -> None:
    clock = ManualClock()
    gathering = Gathering(clock)
    delays = [gathering.plan(f"set-{number}", 3) for number in range(1_000)]
    assert set(delays[:99]) == {0.0}
    assert 0 < delays[110] < delays[120] < delays[-1] == 2.0
    clock.advance(11)
    assert gathering.plan("later", 3) == 0.0


def test_under_load_objects_with_many_ready_pods_wait_longest() -> None:
    gathering = Gathering(ManualClock())
    for number in range(1_000):
        gathering.plan(f"set-{number}", 100)
    assert [gathering.plan("next", 5_000, ready) for ready in (0, 10, 25, 50, 5_000)] == [2.0, 2.0, 5.0, 10.0, 10.0]


async def start_set(w: World) -> None:
    w.kubelet_runs = False
    await w.lead()
    wanted = replica_set(PODS)
    wanted.metadata.ClearField("resourceVersion")
    await w.api.create(wanted)
    await w.api.create(service())
    await w.pass_time(0.5)


async def set_ready(w: World, pod: Pod, status: str) -> None:
    changed = await w.api.get(Pod, pod.metadata.name, namespace="default")
    changed.status.phase, changed.status.podIP = "Running", "127.128.0.1"
    del changed.status.conditions[:]
    changed.status.conditions.add(type="Ready", status=status)
    await w.api.update_status(changed)


def ready_endpoints(w: World) -> int:
    return sum(one.conditions.ready for slice_ in w.api.all(EndpointSlice) for one in slice_.endpoints)


async def test_a_write_does_not_start_the_next_reconcile_of_a_large_set_or_service_at_once() -> None:
    """The event of each status write caused another pass over all pods, and so another write while pods started."""
    async with world([ReplicaSetController, EndpointSliceController]) as w:
        await start_set(w)
        first, *others = w.api.all(Pod)
        await set_ready(w, first, "True")
        await w.settle(10)
        w.api.writes.clear()
        w.clock.advance(0.02)
        for pod in others:  # one in each iteration of the event loop
            await set_ready(w, pod, "True")
            await asyncio.sleep(0)
        await w.pass_time(0.5)
        kinds = [kind for _, kind, _ in w.api.writes]
        assert kinds.count("ReplicaSet") <= 2
        assert kinds.count("EndpointSlice") <= 2
        assert w.api.all(ReplicaSet)[0].status.readyReplicas == ready_endpoints(w) == PODS


async def test_the_shared_rate_delays_neither_the_replacement_of_a_pod_nor_the_removal_of_an_endpoint() -> None:
    async with world([ReplicaSetController, EndpointSliceController]) as w:
        await start_set(w)
        failing, lost, *_ = w.api.all(Pod)
        await set_ready(w, failing, "True")
        await w.pass_time(0.5)
        for controller in w.manager._controllers:
            assert isinstance(controller, ReplicaSetController | EndpointSliceController)
            for number in range(1_000):
                controller._gathering.plan(f"other-{number}", 1)
        await set_ready(w, failing, "False")
        w.api.remove(Pod, lost.metadata.name, "default")
        await w.settle()
        await w.pass_time(0.02, step_s=0.02)
        assert len(w.api.all(Pod)) == PODS
        assert ready_endpoints(w) == 0


async def test_the_shared_rate_does_not_let_a_set_count_a_failing_pod_as_ready() -> None:
    async with world([ReplicaSetController]) as w:
        await start_set(w)
        failing, *_ = w.api.all(Pod)
        await set_ready(w, failing, "True")
        await w.pass_time(0.5)
        assert w.api.all(ReplicaSet)[0].status.readyReplicas == 1
        for number in range(1_000):
            w.manager._controllers[0]._gathering.plan(f"other-{number}", 1)
        await set_ready(w, failing, "False")
        await w.settle()
        await w.pass_time(0.02, step_s=0.02)
        assert w.api.all(ReplicaSet)[0].status.readyReplicas == 0
