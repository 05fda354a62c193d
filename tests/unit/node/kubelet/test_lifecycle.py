"""The kubelet's rules for starts, restarts and the end of a pod, judged by the reported statuses."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain, repeat
from unittest.mock import AsyncMock

import pytest

from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod
from node.kubelet.probes import ProbeResult
from node.rules.pressure import over_storage_limit, requested
from node.rules.resize import protected_bytes
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import AlwaysHealthy, NoSources, make_pod

ALL = "RestartAllContainers"
PROBE = {"handler": {"tcpSocket": {}}, "periodSeconds": 1, "failureThreshold": 2}


class Recording(Machine):
    def __init__(self, layout):
        super().__init__(layout)
        self.statuses = []

    def _report(self, report):
        self.statuses.append(report.status)

    @property
    def is_ready(self):
        return pod_is_ready(Pod(status=self.statuses[-1]))

    async def delete(self, pod):
        pod.metadata.deletionTimestamp.seconds, pod.metadata.deletionGracePeriodSeconds = 1, 60
        await self.assigned(pod)
        await self.clock.run_for(10)


@pytest.fixture
async def machine(layout):
    made = Recording(layout)
    yield made
    await made.pods.abandon()


@pytest.fixture
def fail_probes(monkeypatch):
    async def check(*_):
        return ProbeResult(ok=False)

    return lambda: monkeypatch.setattr(AlwaysHealthy, "check", check)


def add(containers, name, **fields):
    return containers.add(name=name, **{"image": "host", "command": ["true"], **fields})


def with_rule(source, action, operator="In"):
    pod = make_pod("a", restart_policy="Never")
    add(pod.spec.initContainers, "sidecar", restartPolicy="Always")
    add(pod.spec.initContainers, "init")
    add(pod.spec.containers, "other")
    (container,) = (one for one in (*pod.spec.initContainers, *pod.spec.containers) if one.name == source)
    container.restartPolicyRules.add(action=action, exitCodes={"operator": operator, "values": [42]})
    return pod


@pytest.mark.parametrize("source", ["init", "main"])
@pytest.mark.parametrize(("operator", "code", "restarts"), [("In", 42, 1), ("In", 1, 0), ("NotIn", 1, 1)])
async def test_a_matching_rule_overrides_the_restart_policy(machine, source, operator, code, restarts):
    machine.runtime.exit_of = lambda name, run: (
        code if (name, run) == (source, 0) else {"init": 0, "other": 0}.get(name)
    )
    await machine.assigned(with_rule(source, "Restart", operator))
    await machine.clock.run_for(5)
    assert [name for name, run in machine.starts() if run] == [source] * restarts
    assert any(one.phase == "Failed" for one in machine.statuses) != restarts


@pytest.mark.parametrize(("source", "count"), [("sidecar", 1), ("init", 2), ("main", 4)])
async def test_a_rule_restarts_all_containers_in_order(machine, source, count):
    machine.runtime.exit_of = lambda name, run: 42 if (name, run) == (source, 0) else {"init": 0}.get(name)
    await machine.assigned(with_rule(source, ALL))
    await machine.clock.run_for(5)
    order, last = ["sidecar", "init", "main", "other"], machine.statuses[-1]
    assert [name for name, _ in machine.starts()] == order[:count] + order
    for one in [*last.initContainerStatuses, *last.containerStatuses][:count]:
        assert (one.restartCount, one.lastState.terminated.reason) == (1, "RestartingAllContainers")
    assert all(grace_s == 2 for _, grace_s in machine.runtime.stopped)
    assert {one.phase for one in machine.statuses} == {"Pending", "Running"}
    assert machine.is_ready


async def test_restarts_of_all_containers_back_off(machine):
    machine.runtime.exit_of = lambda name, _run: {"init": 42}.get(name)
    await machine.assigned(with_rule("init", ALL))
    await machine.clock.run_for(10)
    assert machine.starts()[-1] == ("init", 4)


async def test_the_next_agent_finishes_a_restart_of_all_containers(machine):
    pod = with_rule("sidecar", ALL)
    await machine.assigned(pod)
    for run, code in (("init-0", 0), ("sidecar-0", 42)):
        machine.runtime.end(run, code)
        await machine.clock.run_for(1)
    await machine.agent_returns()
    await machine.assigned(pod)
    assert machine.starts()[-1] == ("init", 1)
    machine.runtime.end("init-1", 0)
    await machine.clock.run_for(1)
    assert machine.starts()[4:] == [("sidecar", 1), ("init", 1), ("main", 1), ("other", 1)]
    assert {one.phase for one in machine.statuses} == {"Pending", "Running"}


async def test_the_stopped_sidecar_of_a_finished_pod_restarts_nothing(machine):
    pod = with_rule("sidecar", ALL, "NotIn")
    machine.runtime.exit_of = lambda name, _run: None if name == "sidecar" else 0
    for _ in range(2):
        await machine.assigned(pod)
        await machine.clock.run_for(1)
        await machine.agent_returns()
    assert (len(machine.starts()), machine.statuses[-1].phase) == (4, "Succeeded")


async def test_a_post_start_hook_delays_the_next_container_but_a_missing_image_does_not(machine):
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.postStart.sleep.seconds = 12
    add(pod.spec.containers, "broken", image="missing")
    add(pod.spec.containers, "app")
    await machine.assigned(pod)
    await machine.clock.run_for(11)
    assert machine.starts() == [("main", 0)]
    await machine.clock.run_for(2)
    assert machine.starts() == [("main", 0), ("app", 0)]


@pytest.mark.parametrize("cause", ["probe", "exit"])
async def test_a_deleted_pod_runs_all_hooks_and_is_ready_until_a_container_is_not(machine, fail_probes, cause):
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 50
    sidecar = add(pod.spec.initContainers, "sidecar", restartPolicy="Always", readinessProbe=PROBE)
    sidecar.lifecycle.preStop.exec.command.append("drain")
    await machine.assigned(pod)
    await machine.delete(pod)
    assert (machine.is_ready, machine.runtime.commands, machine.runtime.stopped) == (True, [["drain"]], [])
    if cause == "probe":
        fail_probes()
    else:
        machine.runtime.end("sidecar-0", 0)
    await machine.clock.run_for(3)
    assert (machine.is_ready, machine.statuses[-1].phase) == (False, "Running")


@pytest.mark.parametrize(("has_init", "codes"), [(False, [137]), (True, [137, None])])
async def test_a_pod_that_is_deleted_before_its_start_has_failed(machine, has_init, codes):
    pod = make_pod("a")
    (add(pod.spec.initContainers, "init") if has_init else pod.spec.containers[0]).image = "missing"
    await machine.assigned(pod)
    await machine.delete(pod)
    last = machine.statuses[-1]
    states = [one.state for one in (*last.initContainerStatuses, *last.containerStatuses)]
    assert [None if one.HasField("waiting") else one.terminated.exitCode for one in states] == codes
    assert last.phase == "Failed"


@pytest.mark.parametrize("is_upgrade", [False, True])
async def test_the_next_agent_repeats_no_startup_probe(machine, fail_probes, is_upgrade):
    """Regression: it killed a healthy container whose probe passes only during the start."""
    pod = make_pod("a")
    add(pod.spec.containers, "app", startupProbe=PROBE)
    await machine.assigned(pod)
    await machine.clock.run_for(10 if is_upgrade else 1)
    if is_upgrade:
        machine.layout.pod_manifest(pod.metadata.uid).write_bytes(pod.SerializeToString())
    fail_probes()
    machine.statuses.clear()
    await machine.agent_returns()
    assert (machine.is_ready, machine.runtime.stopped) == (True, [])
    assert is_upgrade or all(pod_is_ready(Pod(status=one)) for one in machine.statuses)


async def test_all_conditions_of_the_node_have_the_observed_generation(machine):
    pod = make_pod("a")
    pod.metadata.generation = 2
    pod.status.conditions.add(type="PodScheduled", status="True")
    pod.status.conditions.add(type="example.com/gate", status="True")
    await machine.assigned(pod)
    assert [one.type for one in machine.statuses[-1].conditions if one.observedGeneration != 2] == ["example.com/gate"]


async def test_a_bound_pod_that_is_larger_than_the_node_is_rejected(machine):
    pod = make_pod("a")
    pod.status.conditions.add(type="PodScheduled", status="True")
    pod.spec.containers[0].resources.requests["cpu"].string = "3"
    await machine.assigned(pod)
    assert machine.statuses[-1].reason == "OutOfcpu"


@pytest.mark.parametrize(("qos", "winner"), [("Burstable", "c"), ("Guaranteed", "b")])
async def test_deferred_resizes_are_served_by_class_and_then_by_age(machine, qos, winner):
    pods = {name: make_pod(name) for name in "abc"}
    pods["b"].status.qosClass = qos
    for name, pod in pods.items():
        pod.spec.containers[0].name = name
    for name in "acb":
        pods[name].spec.containers[0].resources.requests["cpu"].string = "2"
        await machine.assigned(*pods.values())
        await machine.clock.run_for(1)
    await machine.assigned(pods["b"], pods["c"])
    await machine.clock.run_for(1)
    assert [run for run, _, _ in machine.runtime.resized] == [f"{winner}-0"]


def test_sidecars_count_for_storage_limits_and_requests():
    pod = make_pod("a")
    for one in (pod.spec.containers[0], add(pod.spec.initContainers, "sidecar", restartPolicy="Always")):
        one.resources.limits["ephemeral-storage"].string = one.resources.requests["memory"].string = "10"
    assert over_storage_limit(pod, {"sidecar": 11}, 11).startswith("Container sidecar exceeded")
    assert [bool(over_storage_limit(pod, {}, used)) for used in (20, 21)] == [False, True]
    assert requested(pod, "memory") == 20


def test_the_oom_score_counts_the_request_of_the_pod_and_protects_sidecars():
    pod = make_pod("a")
    main, sidecar = pod.spec.containers[0], add(pod.spec.initContainers, "sidecar", restartPolicy="Always")
    main.resources.requests["memory"].string, pod.spec.resources.requests["memory"].string = "10", "50"
    assert (protected_bytes(pod, main), protected_bytes(pod, sidecar)) == (30, 30)


@pytest.mark.parametrize(("gid", "is_reported"), [(2**31 - 1, True), (2**31, False)])
async def test_a_user_for_which_the_api_would_refuse_the_status_is_left_out(machine, monkeypatch, gid, is_reported):
    start = machine.runtime.start_container

    async def start_as_user(run):
        return replace(await start(run), user=(1, gid))

    monkeypatch.setattr(machine.runtime, "start_container", start_as_user)
    await machine.assigned(make_pod("a"))
    assert machine.statuses[-1].containerStatuses[0].HasField("user") == is_reported


async def test_containers_start_in_order_after_a_wait_for_a_volume(machine, monkeypatch):
    """The volume appears right after the first container's attempt, so the second container would find it first."""
    monkeypatch.setattr(NoSources, "config_map", AsyncMock(side_effect=chain([None], repeat(ConfigMap()))))
    pod = make_pod("a")
    pod.spec.volumes.add(name="late").volumeSource.configMap.localObjectReference.name = "late"
    add(pod.spec.containers, "second")
    await machine.assigned(pod)
    assert machine.starts() == []
    await machine.clock.run_for(10)
    assert machine.starts() == [("main", 0), ("second", 0)]


@pytest.mark.parametrize(("grace_s", "hooks"), [(0, []), (1, [["drain"]])])
async def test_an_unhealthy_container_always_gets_a_signal_but_its_hook_needs_a_grace_period(
    machine, fail_probes, grace_s, hooks
):
    pod = make_pod("a", restart_policy="Never", grace_s=grace_s)
    add(pod.spec.containers, "app", livenessProbe=PROBE).lifecycle.preStop.exec.command.append("drain")
    fail_probes()
    await machine.assigned(pod)
    await machine.clock.run_for(5)
    assert (machine.runtime.stopped, machine.runtime.commands) == ([("app-0", 2)], hooks)


async def test_a_pod_stays_initialized_if_its_sidecar_crashes_before_the_main_container_starts(machine):
    pod = make_pod("a", image="missing")
    add(pod.spec.initContainers, "sidecar", restartPolicy="Always")
    await machine.assigned(pod)
    machine.statuses.clear()
    machine.runtime.exit_of = lambda *_: 1
    machine.runtime.end("sidecar-0", 1)
    await machine.clock.run_for(5)
    assert {c.status for one in machine.statuses for c in one.conditions if c.type == "Initialized"} == {"True"}


async def test_a_probe_that_fails_after_a_success_does_not_run_the_container_again(machine, fail_probes):
    """A busy runtime reports an exit only seconds later."""
    pod, runtime = make_pod("a", restart_policy="OnFailure"), machine.runtime
    pod.spec.containers[0].MergeFrom(type(pod.spec.containers[0])(livenessProbe=PROBE | {"failureThreshold": 4}))
    await machine.assigned(pod)
    exited_ms = machine.clock.wall_ms()

    async def notice_the_exit(container_id, _grace_s):
        runtime.end(container_id, 0)
        runtime._infos[container_id] = replace(runtime.status(container_id), finished_at_ms=exited_ms)

    runtime.stop_container = notice_the_exit
    fail_probes()
    await machine.clock.run_for(10)
    assert (machine.starts(), machine.statuses[-1].phase) == ([("main", 0)], "Succeeded")
