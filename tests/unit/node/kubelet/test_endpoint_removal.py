"""The stop signal waits until a pod has left the endpoints of its Services."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod


def set_ready(machine: Machine, *uids: str) -> None:
    made = EndpointSlice(metadata={"name": "web-1", "namespace": "default"})
    made.metadata.labels["kubernetes.io/service-name"] = "web"
    for uid in uids:
        made.endpoints.add(targetRef={"uid": uid}, conditions={"ready": True})
    machine.api.put(made)


async def serving(machine: Machine, *, app: str = "web", hook_s: int = 0, publishes_all: bool = False) -> Pod:
    """Run a ready replica beside the Service ``web``."""
    pod = make_pod("a")
    pod.metadata.labels["app"] = app
    pod.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", controller=True)
    if hook_s:
        pod.spec.containers[0].lifecycle.preStop.sleep.seconds = hook_s
    spec = {"selector": {"app": "web"}, "publishNotReadyAddresses": publishes_all}
    machine.api.put(Service(metadata={"name": "web", "namespace": "default"}, spec=spec))
    set_ready(machine, pod.metadata.uid, "other")
    await machine.assigned(pod)
    assert is_ready(machine, pod)
    return pod


async def delete(machine: Machine, pod: Pod, grace_s: int = 30, *, evicts: bool = False) -> None:
    deleted = Pod()
    deleted.CopyFrom(pod)
    deleted.metadata.deletionTimestamp.seconds, deleted.metadata.deletionGracePeriodSeconds = 1, grace_s
    if evicts:
        deleted.status.conditions.add(type="DisruptionTarget", status="True")
    await machine.assigned(deleted)


def is_ready(machine: Machine, pod: Pod) -> bool:
    return pod_is_ready(Pod(status=machine.reports[pod.metadata.uid].status))


async def until_signal_s(machine: Machine) -> float:
    began_s = machine.clock.monotonic()
    await machine.clock.run_for(0)
    while not machine.runtime.stopped and machine.clock.monotonic() - began_s < 60:
        await machine.clock.run_for(0.1)
    return machine.clock.monotonic() - began_s


@pytest.mark.parametrize(("removal_s", "margin_s"), [(0.0, 1.0), (2.0, 2.0), (4.0, 1.0)])
async def test_the_signal_follows_the_removal_by_a_margin_that_grows_in_a_slow_cluster(
    machine: Machine, removal_s: float, margin_s: float
) -> None:
    pod = await serving(machine)
    await delete(machine, pod)
    await machine.clock.run_for(removal_s)
    set_ready(machine, "other")
    assert is_ready(machine, pod)
    assert await until_signal_s(machine) == pytest.approx(margin_s, abs=0.21)
    assert machine.runtime.stopped[0][1] == pytest.approx(30 - removal_s - margin_s, abs=0.21)


@pytest.mark.parametrize(("grace_s", "wait_s"), [(30, 5.0), (4, 2.0), (1, 0.5), (0, 0.0)])
async def test_the_wait_takes_at_most_five_seconds_and_half_of_the_grace_period(
    machine: Machine, grace_s: int, wait_s: float
) -> None:
    await delete(machine, await serving(machine), grace_s)
    assert await until_signal_s(machine) == pytest.approx(wait_s, abs=0.11)


async def test_the_time_of_a_pre_stop_hook_counts(machine: Machine) -> None:
    await delete(machine, await serving(machine, hook_s=3))
    set_ready(machine, "other")
    assert await until_signal_s(machine) == pytest.approx(3, abs=0.11)


@pytest.mark.parametrize("case", ["no Service", "always published", "no replica", "forced", "hard eviction"])
async def test_the_signal_comes_at_once_if_waiting_cannot_help(machine: Machine, case: str) -> None:
    pod = await serving(machine, app="job" if case == "no Service" else "web", publishes_all=case == "always published")
    machine.silent_s = 10.0 if case == "no replica" else 0.0
    if case == "forced":
        machine.pods.assigned(Assignments(removed_uids=[pod.metadata.uid]))
    elif case == "hard eviction":
        machine.pods.evict(machine.pods.workers[pod.metadata.uid], "no memory")
    else:
        await delete(machine, pod)
    assert await until_signal_s(machine) <= 0.1


async def test_a_forced_deletion_ends_the_wait(machine: Machine) -> None:
    pod = await serving(machine)
    await delete(machine, pod)
    await machine.assigned()
    await machine.clock.run_for(0.1)
    assert not machine.pods.workers


async def test_an_evicted_last_endpoint_serves_until_its_replacement_is_ready(machine: Machine) -> None:
    pod = await serving(machine)
    await delete(machine, pod, evicts=True)
    set_ready(machine, "other")
    await machine.clock.run_for(0.2)
    set_ready(machine)  # a drain evicts the pods one after the other
    await machine.clock.run_for(2.5)
    assert (is_ready(machine, pod), machine.runtime.stopped) == (True, [])
    set_ready(machine, "replacement")
    assert await until_signal_s(machine) == pytest.approx(1, abs=0.21)


async def test_an_agent_that_stops_reports_its_pods_as_not_ready_before_it_signals_them(machine: Machine) -> None:
    pod = await serving(machine)
    stopping = asyncio.create_task(machine.pods.shut_down(10))
    await machine.clock.run_for(0.5)
    assert (is_ready(machine, pod), machine.runtime.stopped) == (False, [])
    set_ready(machine, "other")
    assert await until_signal_s(machine) == pytest.approx(1, abs=0.21)
    assert await stopping
