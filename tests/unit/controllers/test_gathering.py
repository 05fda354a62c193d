"""Controllers handle many changes of pods in one reconcile, but do not delay urgent work."""

from __future__ import annotations

import asyncio

import pytest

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


def test_only_soon_after_a_slow_write_each_ready_pod_adds_to_the_delay() -> None:
    clock = ManualClock()
    gathering = Gathering(clock)
    gathering.note_write(30)
    assert [gathering.plan("set", 3, ready) for ready in (0, 1, 25, 5_000)] == [0.0, 0.2, 5.0, 10.0]
    gathering.note_write(0.01)
    assert gathering.plan("set", 3, 25) == 0.0
    gathering.note_write(30)
    clock.advance(11)
    assert gathering.plan("set", 3, 25) == 0.0


async def start_set(w: World) -> None:
    w.kubelet_runs = False
    await w.lead()
    wanted = replica_set(PODS)
    wanted.metadata.ClearField("resourceVersion")
    await w.api.create(wanted)
    await w.api.create(service())
    await w.pass_time(0.5)


async def set_ready(w: World, pod: Pod, status: str, address: str = "127.128.0.1") -> None:
    changed = await w.api.get(Pod, pod.metadata.name, namespace="default")
    changed.status.phase, changed.status.podIP = "Running", address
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


async def start_with_slow_writes(w: World, monkeypatch: pytest.MonkeyPatch) -> list[Pod]:
    """Return the pods of a Service. All but the first are ready, and the last write of its slice was slow."""
    await start_set(w)
    _, second, *others = pods = w.api.all(Pod)
    for pod in others:
        await set_ready(w, pod, "True")
    await w.pass_time(0.5)
    update = w.api.update

    async def slow_update(changed, **options):
        await w.clock.sleep(0.25)
        return await update(changed, **options)

    monkeypatch.setattr(w.api, "update", slow_update)
    await set_ready(w, second, "True")
    await w.pass_time(1)
    return pods


async def test_slow_writes_delay_a_new_endpoint_of_a_large_service(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world([ReplicaSetController, EndpointSliceController]) as w:
        late, *_ = await start_with_slow_writes(w, monkeypatch)
        await set_ready(w, late, "True")
        await w.pass_time(3)
        assert ready_endpoints(w) == PODS - 1
        await w.pass_time(8)
        assert ready_endpoints(w) == PODS


async def test_slow_writes_do_not_delay_the_first_endpoint_after_all_have_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with world([ReplicaSetController, EndpointSliceController]) as w:
        first, *others = await start_with_slow_writes(w, monkeypatch)
        for pod in others:
            await set_ready(w, pod, "False")
        await w.pass_time(1)
        assert ready_endpoints(w) == 0
        await set_ready(w, first, "True")
        await w.pass_time(1)
        assert ready_endpoints(w) == 1


async def test_slow_writes_do_not_keep_the_old_address_of_a_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    async with world([ReplicaSetController, EndpointSliceController]) as w:
        *_, moved = await start_with_slow_writes(w, monkeypatch)
        await set_ready(w, moved, "True", "127.128.0.2")
        await w.pass_time(1)
        endpoints = [one for slice_ in w.api.all(EndpointSlice) for one in slice_.endpoints]
        assert ["127.128.0.2"] in [one.addresses for one in endpoints]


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
