"""The pods of a node: how an agent treats the pods of an earlier agent, before and after it receives its
assignments."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.rand import SeededRand
from controlplane.kube.objects import pod_is_ready
from controlplane.node_views.node_view import NodeView
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node import metrics
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.pod_objects import PodObjects
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import make_pod


async def test_the_probe_series_of_a_deleted_pod_disappear(machine: Machine) -> None:
    def results() -> set[str]:
        samples = (one for family in metrics.PROBES.collect() for one in family.samples)
        return {one.labels["result"] for one in samples if one.labels["pod"] == "probed"}

    pod = make_pod("probed")
    pod.spec.containers[0].readinessProbe.handler.tcpSocket.port.intVal = 80
    await machine.assigned(pod)
    await machine.clock.run_for(10)
    assert results() == {"successful"}
    await machine.assigned()
    await machine.clock.run_for(60)
    assert results() == set()


async def test_a_new_agent_does_not_run_a_dead_pod_again_that_was_replaced_meanwhile(machine: Machine) -> None:
    """Regression: after the machine had gone down, pods ran twice for a moment."""
    await machine.assigned(make_pod("a"))
    machine.runtime.end("main-0", 137)  # went down together with the machine
    await machine.agent_returns()
    assert machine.starts() == [("main", 0)]
    await machine.assigned()  # the pod was deleted while the machine was away
    await machine.clock.run_for(10)
    assert machine.starts() == [("main", 0)]
    assert machine.pods.workers == {}


async def test_a_new_agent_runs_a_dead_pod_again_when_it_is_told_that_it_is_still_its_own(machine: Machine) -> None:
    pod = make_pod("a")
    await machine.assigned(pod)
    machine.runtime.end("main-0", 137)
    await machine.agent_returns()
    await machine.assigned(pod)
    await machine.clock.run_for(10)
    assert machine.starts() == [("main", 0), ("main", 1)]


async def test_a_new_agent_leaves_what_still_runs_alone(machine: Machine) -> None:
    pod = make_pod("a")
    await machine.assigned(pod)
    await machine.agent_returns()
    assert machine.pods.running_uids() == [pod.metadata.uid]
    assert machine.reports[pod.metadata.uid].status.phase == "Running"
    await machine.assigned(pod)
    assert machine.starts() == [("main", 0)]
    assert machine.runtime.stopped == []


async def test_a_limit_that_is_no_size_does_not_end_the_agent(machine: Machine) -> None:
    """Regression: the agent ended. Its pods moved to the next node, and ended that agent too."""
    pod = make_pod("a")
    pod.spec.volumes.add(name="scratch").volumeSource.emptyDir.sizeLimit.string = "much"
    await machine.assigned(pod)
    await machine.pods.housekeep()
    assert machine.reports[pod.metadata.uid].status.phase == "Running"


async def test_a_pod_whose_host_port_is_taken_is_refused(machine: Machine) -> None:
    """Regression: a pod that set its own nodeName ran there, and its port was not reachable."""
    first, second, later = (make_pod(name) for name in ("a", "b", "c"))
    for pod in (first, second, later):
        pod.spec.containers[0].ports.add(containerPort=80, hostPort=8080)
    await machine.assigned(first, second)
    status = machine.reports["uid-b"].status
    assert (machine.reports["uid-a"].status.phase, status.phase, status.reason) == ("Running", "Failed", "NodePorts")
    assert "host port 8080 is used by another pod" in status.message
    first.metadata.deletionTimestamp.seconds = 1
    await machine.assigned(first, second, later)
    assert machine.reports["uid-c"].status.phase == "Running"


async def test_a_pod_whose_volume_outgrows_its_limit_is_evicted(machine: Machine) -> None:
    """Regression: emptyDir.sizeLimit had no effect."""
    pod = make_pod("a")
    pod.spec.volumes.add(name="scratch").volumeSource.emptyDir.sizeLimit.string = "64Ki"
    await machine.assigned(pod)
    (machine.layout.volume(pod.metadata.uid, "scratch") / "small").write_bytes(b"x" * 1000)
    await machine.pods.housekeep()
    assert machine.reports[pod.metadata.uid].status.phase == "Running"
    (machine.layout.volume(pod.metadata.uid, "scratch") / "large").write_bytes(b"x" * 100_000)
    await machine.pods.housekeep()
    await machine.clock.run_for(2)
    status = machine.reports[pod.metadata.uid].status
    assert (status.phase, status.reason) == ("Failed", "Evicted")
    assert status.message == 'Usage of EmptyDir volume "scratch" exceeds the limit "64Ki".'


@pytest.mark.parametrize("has_new_agent", [False, True])
@pytest.mark.parametrize("how", ["evicted", "finished"])
async def test_a_terminated_pod_loses_its_volumes_only_when_its_final_phase_is_stored(machine, how, has_new_agent):
    """Regression: an evicted pod kept its emptyDir and its address until its object was deleted."""
    pod, other = make_pod("a"), make_pod("b")
    other.spec.containers[0].name = "other"  # the fake runtime tells runs apart by their names
    for one in (pod, other):
        one.spec.restartPolicy = "Never"
        one.spec.volumes.add(name="scratch").volumeSource.emptyDir.SetInParent()
    await machine.assigned(pod, other)
    (claim := machine.layout.persistent_volume("claim")).mkdir()
    machine.layout.volume("uid-a", "claim").symlink_to(claim)
    files = [claim / "x", *(machine.layout.volume(uid, "scratch") / "x" for uid in ("uid-a", "uid-b"))]
    for file in files:
        file.touch()

    async def files_left() -> list[bool]:
        await machine.clock.run_for(2)
        await machine.pods.housekeep()
        await asyncio.gather(*machine.pods._releasing.values())
        return [file.exists() for file in files]

    if how == "evicted":
        machine.pods.evict(machine.pods.workers["uid-a"], "too large")
    else:
        machine.runtime.end(machine.pods.workers["uid-a"].container_id(pod.spec.containers[0].name), 0)
    assert await files_left() == [True, True, True]
    pod.status.CopyFrom(final := machine.reports["uid-a"].status)
    await machine.assigned(pod, other)
    if has_new_agent:
        await machine.agent_returns()
        await machine.assigned(pod, other)
    assert await files_left() == [True, False, True]
    assert list(machine.pods._ips._held) == ["uid-b"]
    assert (machine.reports["uid-a"].status.phase, len(machine.starts())) == (final.phase, 2)


async def test_volumes_of_running_pods_are_kept_up_to_date(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    refreshed: list[str] = []

    async def refresh(_: object, pod: Pod, ip: str, sources: object) -> None:
        refreshed.append(pod.metadata.name)
        raise OSError("the disk refuses one pod, and the others go on")

    monkeypatch.setattr(ContainerConfigs, "refresh", refresh)
    await machine.assigned(make_pod("a"), make_pod("b"))
    view = NodeView(None, "node", [], clock=machine.clock, rand=SeededRand(1))
    updates = PodObjects(view, None, machine.clock).run(machine.pods.workers.keys, machine.pods.refresh_volumes, float)
    keeping = asyncio.create_task(updates)
    await machine.clock.run_for(12)
    keeping.cancel()
    assert sorted(refreshed) == ["a", "a", "b", "b"]


async def test_an_agent_that_stops_leaves_pods_that_its_runtime_cannot_end(machine: Machine) -> None:
    """Regression: the agent waited for ever, until somebody killed it."""
    await machine.assigned(make_pod("a", grace_s=2))
    await machine.clock.run_for(2)

    async def hang(*_: object) -> None:
        await asyncio.get_running_loop().create_future()

    machine.runtime.stop_container = hang  # type: ignore[assignment, method-assign]
    machine.runtime.trouble = "container runtime is down"
    stopping = asyncio.create_task(machine.pods.shut_down(10))
    await machine.clock.run_for(30)
    assert stopping.done()
    assert await stopping is False
    assert machine.layout.pod_uids() == ["uid-a"]


async def test_a_new_agent_does_not_run_an_evicted_pod_again_that_its_files_have_as_running(machine: Machine) -> None:
    """The agent died after it had reported the pod as failed, and before a replica sent the pod back as failed."""
    pod = make_pod("a")
    uid = pod.metadata.uid
    await machine.assigned(pod)
    machine.pods.evict(machine.pods.workers[uid], "why")
    await machine.clock.run_for(10)
    failed = Pod(metadata=pod.metadata, spec=pod.spec, status=machine.reports[uid].status)
    assert failed.status.phase == "Failed"
    machine.reports.clear()
    await machine.agent_returns()
    for _ in range(2):
        status = machine.reports[uid].status
        assert (status.phase, status.reason, status.message) == ("Failed", "Evicted", "why")
        await machine.assigned(failed)
        await machine.clock.run_for(10)
    assert machine.starts() == [("main", 0)]


async def test_readiness_follows_a_gate_both_ways(machine: Machine) -> None:
    for value in ("", "True", "False", "True", "Unknown", "True", ""):
        pod = make_pod("a")
        pod.spec.readinessGates.add(conditionType="test/ok")
        if value:
            pod.status.conditions.add(type="test/ok", status=value)
        await machine.assigned(pod)
        assert pod_is_ready(Pod(status=machine.reports["uid-a"].status)) == (value == "True")


@pytest.mark.parametrize("phase", ["Failed", "Succeeded"])
async def test_a_pod_that_another_writer_marks_as_finished_is_stopped_for_good(machine: Machine, phase: str) -> None:
    pod = make_pod("a")
    await machine.assigned(pod)
    pod.status.phase = phase
    await machine.assigned(pod)
    await machine.clock.run_for(60)
    assert machine.pods.running_uids() == []
    await machine.agent_returns()
    await machine.assigned(pod)
    await machine.clock.run_for(60)
    report = machine.reports["uid-a"]
    assert (report.status.phase, report.terminated, machine.starts()) == (phase, False, [("main", 0)])


async def test_a_withdrawn_disruption_does_not_hide_an_eviction_by_the_node(machine: Machine) -> None:
    pod = make_pod("a")
    pod.status.conditions.add(type="DisruptionTarget", status="False")
    await machine.assigned(pod)
    machine.pods.evict(machine.pods.workers["uid-a"], "no memory", disrupted=True)
    conditions = machine.reports["uid-a"].status.conditions
    assert [one.status for one in conditions if one.type == "DisruptionTarget"] == ["True"]
