"""Problems of nodes and pods. The console's tests check how pods are grouped."""

from __future__ import annotations

from chaos.owner.advice import read_advice
from controlplane.diagnosis.workload import CrashOnsets, of_nodes, of_pods, of_replaced_nodes
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import crashing, pod

START_S = 1_700_000_000


def restarting(restarts: int, at_s: int, *, is_running: bool, ran_s: int = 1) -> Pod:
    """A pod without probes, whose container ended at this time. It is Ready whenever the container runs."""
    made = pod("web", "node-1", ready=is_running)
    made.metadata.uid, made.status.startTime.seconds = "uid", START_S
    made.status.conditions[0].lastTransitionTime.seconds = at_s
    status = made.status.containerStatuses.add(name="app", restartCount=restarts, ready=is_running)
    ended = status.lastState.terminated
    ended.exitCode, ended.startedAt.seconds, ended.finishedAt.seconds = 1, at_s - ran_s, at_s
    if is_running:
        status.state.running.startedAt.seconds = at_s
    else:
        status.state.waiting.reason = "CrashLoopBackOff"
    return made


def test_a_broken_pod_network_is_a_problem_of_a_ready_node_and_a_cordon_is_none() -> None:
    """Regression: `qd status` showed nothing while pods could not reach each other."""
    degraded = node("m1")
    degraded.spec.unschedulable = True
    condition = degraded.status.conditions.add(type="PodNetworkDegraded", status="False", message="UDP is dropped")
    assert list(of_nodes([degraded])) == []
    condition.status = "True"
    (found,) = of_nodes([degraded])
    assert str(found).startswith("Node m1: PodNetworkDegraded: UDP is dropped. Run `qd doctor`")
    assert not found.blocks_upgrade


def test_the_remedy_for_a_silent_agent_names_the_command_that_starts_it() -> None:
    silent = node("m4")
    silent.status.conditions.add(type="Suspect", status="True")
    (found,) = of_nodes([silent])
    assert [one.line for one in read_advice(str(found), "m4")] == ["server"]


def test_a_node_is_unknown_while_a_pod_waits_for_the_volumes_of_a_replaced_machine() -> None:
    """Regression: `qd status --check` passed for some seconds after a reinstalled machine had lost its volumes."""
    machine, waiting, now_ms = node("m1"), pod("db", "m1", ready=False), (START_S + 2) * 1000
    waiting.metadata.creationTimestamp.seconds = START_S
    machine.metadata.creationTimestamp.seconds = START_S + 1
    assert list(of_replaced_nodes([machine], [waiting], now_ms)) == []
    waiting.spec.volumes.add(name="data").volumeSource.persistentVolumeClaim.claimName = "data"
    for nodes in ([], [machine]):
        assert [one.about for one in of_replaced_nodes(nodes, [waiting], now_ms)] == ["Node m1"]
    later_ms = now_ms + 60_000
    assert (len(of_pods([waiting], later_ms)), list(of_replaced_nodes([machine], [waiting], later_ms))) == (1, [])
    machine.metadata.creationTimestamp.seconds = START_S - 1
    assert list(of_replaced_nodes([machine], [waiting], now_ms)) == []


def test_a_node_that_was_added_for_a_waiting_pod_is_not_unknown() -> None:
    """Regression: the node counted as replaced whenever that pod was not ready."""
    machine, waiting = node("m1"), pod("db", "m1", ready=False)
    waiting.spec.volumes.add(name="data").volumeSource.persistentVolumeClaim.claimName = "data"
    waiting.metadata.creationTimestamp.seconds = START_S
    machine.metadata.creationTimestamp.seconds = START_S + 1
    waiting.status.conditions.add(type="PodScheduled", status="True", lastTransitionTime={"seconds": START_S + 1})
    assert list(of_replaced_nodes([machine], [waiting], (START_S + 2) * 1000)) == []


def test_a_crashing_pod_is_a_problem_also_in_the_moment_in_which_it_runs() -> None:
    """Regression: it counted as Running."""
    looping = restarting(3, START_S + 60, is_running=True)
    (found,) = of_pods([looping], (START_S + 61) * 1000)
    assert (found.cause, found.status) == ("pod_crashing", "CrashLoopBackOff")
    assert of_pods([looping], (START_S + 120) * 1000) == []
    assert of_pods([restarting(3, START_S + 9_000, is_running=True, ran_s=3_000)], (START_S + 9_001) * 1000) == []


def test_a_pod_terminated_by_a_node_shutdown_gives_no_finding() -> None:
    ended = crashing("web-1", "node-1", owner="web", at_s=START_S)
    ended.status.phase = "Failed"
    assert len(of_pods([ended], START_S * 1000)) == 1
    ended.status.reason = "Terminated"
    assert of_pods([ended], START_S * 1000) == []


def test_since_of_a_pod_that_has_always_crashed_is_its_start() -> None:
    """Regression: "since" moved with each restart."""
    for restarts, age_s in ((1, 3), (3, 75), (20, 4_800)):
        (found,) = of_pods([restarting(restarts, START_S + age_s, is_running=False)], (START_S + age_s + 1) * 1000)
        assert found.since_ms == START_S * 1000


def test_since_of_an_old_pod_stays_at_its_first_crash_until_it_runs_for_a_while() -> None:
    onsets, first_s = CrashOnsets(), START_S + 86_400

    def since(looping: Pod, now_s: int) -> list[int | None]:
        return [one.since_ms for one in of_pods([looping], now_s * 1000, onsets.update([looping], now_s * 1000))]

    for restarts, after_s, is_running in ((1, 0, False), (2, 20, True), (2, 21, False), (3, 60, False)):
        at_s = first_s + after_s
        assert since(restarting(restarts, at_s, is_running=is_running), at_s) == [first_s * 1000]
    assert since(restarting(4, first_s + 100, is_running=True), first_s + 200) == []
    assert since(restarting(4, first_s + 900, is_running=False), first_s + 900) == [(first_s + 900) * 1000]


def test_a_pod_may_start_as_slowly_as_its_probes_allow() -> None:
    slow = pod("java", "node-1", ready=False)
    slow.status.phase, slow.status.startTime.seconds = "Running", START_S
    slow.status.conditions[0].lastTransitionTime.seconds = START_S
    assert len(of_pods([slow], (START_S + 200) * 1000)) == 1
    probe = slow.spec.containers.add(name="app").startupProbe
    probe.periodSeconds, probe.failureThreshold = 10, 30
    assert of_pods([slow], (START_S + 200) * 1000) == []
    assert [one.cause for one in of_pods([slow], (START_S + 400) * 1000)] == ["pod_not_ready"]


def test_a_pod_with_a_scheduling_gate_gives_no_finding() -> None:
    gated = Pod()
    gated.metadata.creationTimestamp.seconds = START_S
    gated.status.conditions.add(type="PodScheduled", status="False", reason="SchedulingGated")
    assert of_pods([gated], (START_S + 3_600) * 1000) == []
