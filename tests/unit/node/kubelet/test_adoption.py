"""A pod cannot tell that its agent was killed or upgraded."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Container, ContainerState, Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments
from node.kubelet.probes import ProbeResult
from node.layout import Layout
from node.runtime.base import ContainerConfig
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import AlwaysHealthy, make_pod

UID = "uid-a"
PROBE = {"handler": {"tcpSocket": {}}, "periodSeconds": 1, "failureThreshold": 30}


async def failing(*_):
    return ProbeResult(ok=False)


def with_awaits(call):
    async def slow(*arguments):
        await asyncio.sleep(0)
        result = await call(*arguments)
        await asyncio.sleep(0)
        return result

    return slow


async def play(folder, policy, failing_name, kill_at):
    """Run a pod, and kill its agent after some turns of the event loop. Return whether the pod had finished by then,
    and what its owner sees in the end."""
    layout = Layout(folder / str(kill_at))
    layout.prepare()
    machine, pod = Machine(layout), make_pod("a", restart_policy=policy or "Never")
    pod.spec.initContainers.add(name="sidecar", image="host", command=["true"], restartPolicy="Always")
    pod.spec.initContainers.add(name="init", image="host", command=["true"])
    if not policy:
        codes = {"operator": "In", "values": [1]}
        pod.spec.containers[0].restartPolicyRules.add(action="RestartAllContainers", exitCodes=codes)
    runtime = machine.runtime
    runtime.exit_of = lambda name, run: None if name == "sidecar" else int((name, run) == (failing_name, 0))
    for name in ("create_container", "start_container", "stop_container"):
        setattr(runtime, name, with_awaits(getattr(runtime, name)))
    machine.pods.assigned(Assignments(full=True, upserts=[pod]))
    for _ in range(kill_at):
        await asyncio.sleep(0)
    was_over = machine.reports[UID].status.phase in ("Succeeded", "Failed") and not machine.pods.running_uids()
    saved = layout.pod_manifest(UID).read_bytes()
    await machine.pods.abandon()
    layout.pod_manifest(UID).write_bytes(saved)  # a killed agent saves nothing more
    await machine.agent_returns()
    await machine.assigned(pod)
    for _ in range(3):
        await machine.clock.run_for(1)
    await machine.pods.abandon()
    status = machine.reports[UID].status
    counts = [one.restartCount for one in (*status.initContainerStatuses, *status.containerStatuses)]
    return was_over, (status.phase, counts, [name for name, _ in machine.starts()])


@pytest.mark.parametrize(
    ("policy", "failing_name", "expected"),
    [
        ("Never", "", ("Succeeded", [0, 0, 0], ["sidecar", "init", "main"])),
        ("Never", "init", ("Failed", [0, 0, 0], ["sidecar", "init"])),
        ("OnFailure", "init", ("Succeeded", [0, 1, 0], ["sidecar", "init", "init", "main"])),
        ("OnFailure", "main", ("Succeeded", [0, 0, 1], ["sidecar", "init", "main", "main"])),
        ("", "main", ("Succeeded", [1, 1, 1], ["sidecar", "init", "main"] * 2)),
    ],
)
async def test_a_kill_at_any_await_changes_no_start_and_no_result(tmp_path, policy, failing_name, expected):
    for kill_at in itertools.count():
        was_over, seen = await play(tmp_path, policy, failing_name, kill_at)
        assert seen == expected, kill_at
        assert kill_at < 200
        if was_over:
            break


@pytest.mark.parametrize("outcome", ["completed", "cancelled"])
async def test_a_start_that_was_under_way_in_the_runtime_gives_one_run(machine, outcome):
    pod, runtime = make_pod("a", restart_policy="Never"), machine.runtime
    machine.pods.assigned(Assignments(full=True, upserts=[pod]))
    await machine.pods.abandon()
    run = await runtime.create_container(UID, ContainerConfig("main", 0, "host", ["true"], {}))
    if outcome == "cancelled":
        runtime.end(run, 128)
        why = "failed to create containerd task: failed to create shim task: context canceled: unknown"
        runtime._infos[run] = replace(runtime.status(run), reason="StartError", message=why)
    await machine.agent_returns()
    if outcome == "completed":
        await runtime.start_container(run)
    await machine.assigned(pod)
    assert (machine.starts(), machine.reports[UID].status.phase) == ([("main", 0)], "Running")


async def test_the_next_agent_continues_the_back_off(machine):
    machine.runtime.exit_of = lambda *_: 1
    await machine.assigned(pod := make_pod("a"))
    await machine.clock.run_for(35)
    before = machine.reports[UID]
    await machine.agent_returns()
    assert machine.reports[UID] == before
    await machine.assigned(pod)
    await machine.clock.run_for(100)
    times = [at_s for _, _, at_s in machine.runtime.started]
    assert [round(b - a) for a, b in itertools.pairwise(times)] == [0, 1, 2, 4, 8, 16, 32, 64]


@pytest.mark.parametrize("failures", [1, 2])
async def test_the_next_agent_reports_the_same_last_state_after_a_restart_of_all_containers(machine, failures):
    pod = make_pod("a")
    pod.spec.containers[0].restartPolicy = "Always"
    codes = {"operator": "In", "values": [42]}
    pod.spec.containers[0].restartPolicyRules.add(action="RestartAllContainers", exitCodes=codes)
    machine.runtime.exit_of = lambda _, run: (42, 1)[run] if run < failures else None
    await machine.assigned(pod)
    await machine.clock.run_for(30)
    before = machine.reports[UID].status
    assert before.containerStatuses[0].lastState.terminated.reason == ("RestartingAllContainers", "Error")[failures - 1]
    await machine.agent_returns()
    await machine.assigned(pod)
    assert machine.reports[UID].status == before


@pytest.mark.parametrize("saved_run", [0, 1])
async def test_a_restart_of_all_containers_marks_only_the_run_that_it_has_ended(machine, saved_run):
    """A container also waits until its next run is saved, or while the next agent cannot reach the sandbox."""
    pod = make_pod("a", restart_policy="Never")
    pod.spec.containers[0].restartPolicy = "Never"
    codes = {"operator": "In", "values": [42]}
    pod.spec.containers[0].restartPolicyRules.add(action="RestartAllContainers", exitCodes=codes)
    machine.runtime.exit_of = lambda _, run: None if run else 42
    await machine.assigned(pod)
    await machine.clock.run_for(30)
    await machine.pods.abandon()
    saved = Pod.FromString(machine.layout.pod_manifest(UID).read_bytes())
    saved.status.containerStatuses[0].containerID = f"process://main-{saved_run}"
    saved.status.containerStatuses[0].state.CopyFrom(ContainerState(waiting={"reason": "ContainerCreating"}))
    machine.layout.pod_manifest(UID).write_bytes(saved.SerializeToString())
    machine.runtime.end("main-1", 0)
    await machine.agent_returns()
    await machine.assigned(pod)
    status = machine.reports[UID].status
    assert (status.phase, len(machine.starts())) == ("Succeeded", 2)
    assert status.containerStatuses[0].lastState.terminated.reason == "RestartingAllContainers"


@pytest.mark.parametrize("probe", ["startupProbe", "readinessProbe"])
async def test_after_an_upgrade_the_results_of_probes_come_from_the_api(machine, monkeypatch, probe):
    pod = make_pod("a")
    pod.spec.containers.add(name="app", image="host", command=["true"], **{probe: PROBE})
    await machine.assigned(pod)
    await machine.clock.run_for(1)
    stored = Pod(metadata=pod.metadata, spec=pod.spec, status=machine.reports[UID].status)
    machine.layout.pod_manifest(UID).write_bytes(pod.SerializeToString())
    monkeypatch.setattr(AlwaysHealthy, "check", failing)
    await machine.agent_returns()
    await machine.assigned(stored)
    assert machine.reports[UID].status == stored.status
    await machine.clock.run_for(60)
    assert machine.runtime.stopped == []
    assert machine.reports[UID].status.containerStatuses[1].ready == (probe == "startupProbe")


@pytest.mark.parametrize(
    ("cause", "phase", "starts"),
    [("probe", "Running", 2), ("image", "Running", 2), ("eviction", "Failed", 1), ("deletion", "Succeeded", 1)],
)
async def test_the_next_agent_knows_why_a_container_was_being_stopped(machine, monkeypatch, cause, phase, starts):
    """A program that exits with 0 on SIGTERM has not finished its Job."""
    pod = make_pod("a", restart_policy="Always" if cause == "deletion" else "OnFailure")
    pod.spec.containers[0].MergeFrom(Container(livenessProbe=PROBE))
    monkeypatch.setattr(machine.runtime, "check_image", lambda _: None)
    await machine.assigned(pod)
    with monkeypatch.context() as patch:
        patch.setattr(machine.runtime, "stop_container", lambda *_: asyncio.Event().wait())
        if cause == "probe":
            patch.setattr(AlwaysHealthy, "check", failing)
        elif cause == "image":
            pod.spec.containers[0].image = "other"
        elif cause == "eviction":
            machine.pods.evict(machine.pods.workers[UID], "too large")
        else:
            pod.metadata.deletionTimestamp.seconds = 1
        await machine.assigned(pod)
        await machine.clock.run_for(35)
        await machine.pods.abandon()
    machine.runtime.end("main-0", 0)
    for _ in range(2):
        await machine.agent_returns()
    await machine.assigned(pod)
    assert (machine.reports[UID].status.phase, len(machine.starts())) == (phase, starts)
