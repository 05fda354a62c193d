"""The life of a pod in virtual time: order of containers, phase, stop, adoption."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.storage.pod_sources import NotNowError
from tests.unit.node.pod_bench import Bench, exits, ready
from tests.unit.node.support import make_pod


async def test_init_containers_run_one_after_the_other_before_the_rest(bench: Bench) -> None:
    pod = make_pod("a")
    for name in ("i1", "i2"):
        pod.spec.initContainers.add(name=name, image="host", command=["true"])
    bench.runtime.exit_of = lambda name, attempt: {"i1": 1 if attempt == 0 else 0}.get(name)
    worker = await bench.begin(pod)
    await bench.clock.run_for(1)
    assert [(name, attempt) for name, attempt, _ in bench.runtime.started] == [("i1", 0), ("i1", 1), ("i2", 0)]
    status = worker.status()
    assert status.phase == "Pending"
    assert status.containerStatuses[0].state.waiting.reason == "PodInitializing"
    assert {c.type: c.status for c in status.conditions}["Initialized"] == "False"
    bench.runtime.end("i2-0", 0)
    await bench.clock.run_for(1)
    assert worker.status().phase == "Running"
    assert {c.type: c.status for c in worker.status().conditions}["Initialized"] == "True"


async def test_a_failed_init_container_fails_a_pod_that_never_restarts(bench: Bench) -> None:
    pod = make_pod("a", restart_policy="Never")
    for name in ("i1", "i2"):
        pod.spec.initContainers.add(name=name, image="host", command=["false"])
    bench.runtime.exit_of = lambda name, _a: 1 if name == "i1" else None
    worker = await bench.begin(pod)
    await bench.clock.run_for(1)
    status = worker.status()
    assert status.phase == "Failed"
    assert [name for name, _, _ in bench.runtime.started] == ["i1"]
    waiting = [one.state.waiting.reason for one in (*status.initContainerStatuses[1:], *status.containerStatuses)]
    assert waiting == ["PodInitializing"] * 2


async def test_a_pod_whose_sandbox_was_lost_has_the_address_of_its_next_one(bench: Bench) -> None:
    worker = await bench.begin(make_pod("a"))
    bench.runtime.ip = "10.88.0.7"
    bench.runtime.end("main-0", 137)
    await bench.clock.run_for(1)
    assert [attempt for _, attempt, _ in bench.runtime.started] == [0, 1]
    assert worker.status().podIP == "10.88.0.7"


@pytest.mark.parametrize(("handler", "said"), [(None, "not found"), ("", "has no handler")])
async def test_a_pod_whose_runtime_class_is_no_help_waits_and_says_so(
    bench: Bench, handler: str | None, said: str
) -> None:
    """An empty handler selects the runtime's default, which isolates less."""
    bench.sources.handler = handler
    pod = make_pod("a")
    pod.spec.runtimeClassName = "gvisor"
    worker = await bench.begin(pod)
    await bench.clock.run_for(20)
    why = f'runtimeclass.node.k8s.io "gvisor" {said}'
    waiting = worker.status().containerStatuses[0].state.waiting
    assert (waiting.reason, waiting.message) == ("FailedCreatePodSandBox", why)
    assert bench.events.said == [("Warning", "FailedCreatePodSandBox", f"Failed to create pod sandbox: {why}")]
    assert bench.runtime.started == []


async def test_a_shorter_grace_cuts_a_stop_under_way(bench: Bench) -> None:
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 100
    worker = await bench.begin(pod)
    worker.stop(200)
    await bench.clock.run_for(5)
    worker.stop(0)
    await bench.clock.run_for(1)
    assert worker.observed.stopped
    assert ("main-0", 0) in bench.runtime.stopped


@pytest.mark.parametrize(("grace_s", "ends_at_once"), [(5, False), (0, True)])
async def test_kubectl_has_time_to_watch_the_end_of_a_stateful_sets_pod(
    bench: Bench, grace_s: float, ends_at_once: bool
) -> None:
    """Regression: ``kubectl delete pod`` sometimes waited forever, because it only saw the pod's successor."""
    pod = make_pod("db-0")
    pod.metadata.ownerReferences.add(apiVersion="apps/v1", kind="StatefulSet", name="db", controller=True)
    worker = await bench.begin(pod)
    worker.stop(grace_s)
    await bench.clock.run_for(0.1)
    assert worker.observed.stopped is ends_at_once
    await bench.clock.run_for(0.2)
    assert worker.observed.stopped


async def test_a_pod_the_node_ends_is_failed_and_one_that_succeeded_stays_so(bench: Bench) -> None:
    running = await bench.begin(make_pod("a"))
    running.stop(5, failed_reason="NodeShutdown", failed_message="why")
    await bench.clock.run_for(1)
    assert (running.status().phase, running.status().reason) == ("Failed", "NodeShutdown")
    bench.runtime.exit_of = exits(0)
    done = await bench.begin(make_pod("b", restart_policy="Never"))
    await bench.clock.run_for(1)
    done.stop(5, failed_reason="NodeShutdown", failed_message="why")
    await bench.clock.run_for(1)
    assert (done.status().phase, done.status().reason) == ("Succeeded", "")


@pytest.mark.parametrize(("code", "phase"), [(0, "Succeeded"), (143, "Failed")])
async def test_a_pod_that_is_deleted_says_how_it_ended(bench: Bench, code: int, phase: str) -> None:
    """Regression: a deleted pod with a finalizer was shown as running for ever, because its policy would have restarted
    it."""
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 3
    worker = await bench.begin(pod)
    worker.stop(9)
    await bench.clock.settle()
    bench.runtime.end("main-0", code)
    await bench.clock.run_for(10)
    assert worker.observed.stopped
    assert worker.status().phase == phase


@pytest.mark.parametrize("code", [0, 143])
async def test_a_pod_the_node_ends_has_not_failed_before_its_containers_have_ended(bench: Bench, code: int) -> None:
    """Regression: a pod that its node evicted was Failed at once, so a Job that waits for the failure ran two pods at
    the same time."""
    pod = make_pod("a", restart_policy="Never")
    pod.spec.containers.add(name="other", image="host", command=["sleep", "300"])
    for container in pod.spec.containers:
        container.lifecycle.preStop.sleep.seconds = 3
    worker = await bench.begin(pod)
    worker.stop(9, failed_reason="Evicted", failed_message="why", disrupted=True)
    await bench.clock.run_for(1)
    status = worker.status()
    assert (status.phase, status.reason, status.message, ready(worker)) == ("Running", "", "", False)
    assert [c.reason for c in status.conditions if c.type == "DisruptionTarget"] == ["TerminationByKubelet"]
    bench.runtime.end("main-0", code)
    await bench.clock.settle()
    assert worker.status().phase == "Running"
    await bench.clock.run_for(3)
    assert worker.observed.stopped
    assert (worker.status().phase, worker.status().reason, worker.status().message) == ("Failed", "Evicted", "why")


async def test_a_pod_that_has_failed_is_never_said_to_run_again_by_the_next_agent(bench: Bench) -> None:
    pod = make_pod("a")
    first = await bench.begin(pod)
    await first.abandon()
    pod.status.phase, pod.status.reason = "Failed", "Evicted"
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 3
    second = await bench.begin(pod)
    assert (second.status().phase, second.status().reason) == ("Failed", "Evicted")


async def test_a_condition_keeps_its_time_while_its_status_stays(bench: Bench) -> None:
    worker = await bench.begin(make_pod("a"))
    before = {c.type: c.lastTransitionTime.seconds for c in worker.status().conditions}
    await bench.clock.run_for(60)
    assert {c.type: c.lastTransitionTime.seconds for c in worker.status().conditions} == before


async def test_what_runs_is_adopted_before_the_control_plane_has_spoken_and_nothing_is_started_until_then(
    bench: Bench,
) -> None:
    pod = make_pod("a")
    first = await bench.begin(pod)
    await first.abandon()
    bench.runtime.end("main-0", 137)  # the machine went down together with the agent
    second = await bench.begin(pod, confirmed=False)
    await bench.clock.run_for(30)
    assert [(name, attempt) for name, attempt, _ in bench.runtime.started] == [("main", 0)]
    second.confirm()
    await bench.clock.settle()
    assert [(name, attempt) for name, attempt, _ in bench.runtime.started] == [("main", 0), ("main", 1)]


def with_sidecars(*names: str, restart_policy: str = "Always") -> Pod:
    pod = make_pod("a", restart_policy=restart_policy, grace_s=9)
    for name in names:
        pod.spec.initContainers.add(name=name, image="host", command=["sleep", "9"], restartPolicy="Always")
    return pod


async def test_a_sidecar_runs_beside_the_containers_that_follow_it(bench: Bench) -> None:
    """Regression: an init container with restartPolicy Always left its pod at Init:0/1 for ever."""
    pod = with_sidecars("s1", "s2")
    pod.spec.initContainers[0].startupProbe.handler.tcpSocket.port.intVal = 80
    bench.prober.healthy = False
    worker = await bench.begin(pod)
    await bench.clock.run_for(1)
    assert [name for name, _, _ in bench.runtime.started] == ["s1"]
    bench.prober.healthy = True
    await bench.clock.run_for(1)
    assert [name for name, _, _ in bench.runtime.started] == ["s1", "s2", "main"]
    status = worker.status()
    assert (status.phase, ready(worker), status.initContainerStatuses[0].ready) == ("Running", True, True)


async def test_a_sidecar_is_restarted_whatever_the_pods_policy(bench: Bench) -> None:
    bench.runtime.exit_of = lambda name, attempt: 0 if name == "s1" and attempt == 0 else None
    worker = await bench.begin(with_sidecars("s1", restart_policy="Never"))
    await bench.clock.run_for(2)
    assert worker.status().initContainerStatuses[0].restartCount == 1
    assert ready(worker)


async def test_sidecars_end_after_the_others_the_last_one_first(bench: Bench) -> None:
    worker = await bench.begin(with_sidecars("s1", "s2"))
    worker.stop(9)
    await bench.clock.run_for(1)
    assert [container for container, _ in bench.runtime.stopped] == ["main-0", "s2-0", "s1-0"]
    assert worker.observed.stopped


async def test_a_pod_whose_containers_are_done_ends_its_sidecars_and_has_succeeded(bench: Bench) -> None:
    bench.runtime.exit_of = lambda name, _attempt: 0 if name == "main" else None
    worker = await bench.begin(with_sidecars("s1", "s2", restart_policy="Never"))
    await bench.clock.run_for(1)
    assert [container for container, _ in bench.runtime.stopped] == ["s2-0", "s1-0"]
    assert worker.status().phase == "Succeeded"


async def test_sidecars_are_adopted_with_the_rest(bench: Bench) -> None:
    pod = with_sidecars("s1")
    first = await bench.begin(pod)
    pod.status.CopyFrom(first.status())
    await first.abandon()
    second = await bench.begin(pod, confirmed=False)
    await bench.clock.run_for(5)
    assert [name for name, _, _ in bench.runtime.started] == ["s1", "main"]
    assert ready(second)


async def test_a_pod_ends_at_its_deadline(bench: Bench) -> None:
    """Regression: activeDeadlineSeconds had no effect."""
    pod = make_pod("a", grace_s=3)
    pod.spec.activeDeadlineSeconds = 20
    worker = await bench.begin(pod)
    await bench.clock.run_for(19)
    assert ready(worker)
    await bench.clock.run_for(2)
    status = worker.status()
    assert (status.phase, status.reason) == ("Failed", "DeadlineExceeded")
    assert bench.runtime.stopped == [("main-0", 3.0)]
    pod.status.CopyFrom(status)
    again = await bench.begin(pod)  # another agent adopts the pod
    await bench.clock.run_for(5)
    assert (again.status().reason, len(bench.runtime.started)) == ("DeadlineExceeded", 1)


async def test_a_pod_of_a_job_ends_at_the_deadline_of_its_template(bench: Bench) -> None:
    """Regression: a Job whose template has activeDeadlineSeconds ran its pod for ever, because no controller's pod had
    a deadline."""
    pod = make_pod("a", restart_policy="Never", grace_s=3)
    pod.spec.activeDeadlineSeconds = 20
    pod.metadata.ownerReferences.add(apiVersion="batch/v1", kind="Job", name="sum", controller=True)
    worker = await bench.begin(pod)
    await bench.clock.run_for(19)
    assert ready(worker)
    await bench.clock.run_for(2)
    assert (worker.status().phase, worker.status().reason) == ("Failed", "DeadlineExceeded")


async def test_a_replica_runs_on_past_the_deadline_of_its_template(bench: Bench) -> None:
    """Regression: an upgraded agent ended the replica and each replacement, although the release that accepted the
    template ignored the field."""
    pod = make_pod("a")
    pod.spec.activeDeadlineSeconds = 20
    pod.metadata.ownerReferences.add(kind="ReplicaSet", name="web", controller=True)
    worker = await bench.begin(pod)
    await bench.clock.run_for(60)
    assert ready(worker)


async def test_a_pod_that_was_done_in_time_has_no_deadline(bench: Bench) -> None:
    pod = make_pod("a", restart_policy="Never")
    pod.spec.activeDeadlineSeconds = 20
    bench.runtime.exit_of = exits(0)
    worker = await bench.begin(pod)
    await bench.clock.run_for(30)
    assert (worker.status().phase, worker.observed.stopping) == ("Succeeded", False)
    assert not bench.events.of("DeadlineExceeded")


async def test_a_volume_that_cannot_be_mounted_keeps_the_container_waiting_and_an_event_says_why(bench: Bench) -> None:
    pod = make_pod("a")
    pod.spec.volumes.add(name="disk").volumeSource.csi.driver = "disks.example.com"
    worker = await bench.begin(pod)
    waiting = worker.status().containerStatuses[0].state.waiting
    assert (waiting.reason, "csi (driver disks.example.com)" in waiting.message) == (
        "ContainerCreating",
        True,
    )
    assert bench.events.of("FailedMount") == [waiting.message]


async def test_a_missing_volume_is_reported_before_an_unreadable_variable(bench: Bench) -> None:
    pod = make_pod("a")
    pod.spec.volumes.add(name="keys").volumeSource.secret.secretName = "missing"
    pod.spec.containers[0].volumeMounts.add(name="keys", mountPath="/keys")
    pod.spec.containers[0].envFrom.add().configMapRef.localObjectReference.name = "settings"
    bench.sources.config_map = AsyncMock(side_effect=NotNowError("too many requests"))
    worker = await bench.begin(pod)
    assert worker.status().containerStatuses[0].state.waiting.reason == "ContainerCreating"


async def test_a_pod_is_ready_to_start_containers_until_it_has_ended(bench: Bench) -> None:
    worker = await bench.begin(make_pod("a", restart_policy="Never"))

    def condition() -> str:
        return next(one.status for one in worker.status().conditions if one.type == "PodReadyToStartContainers")

    assert condition() == "True"
    bench.runtime.end("main-0", 0)
    await bench.clock.settle()
    assert condition() == "False"


@pytest.mark.parametrize(
    ("policy", "rebooted", "expected"),
    [
        ("Always", ("i-0", "main-0"), ["i", "main"]),
        ("Always", ("main-0",), ["main"]),  # another agent has repeated the init container since the reboot
        ("Always", (), ["main"]),
        ("OnFailure", ("i-0", "main-0"), ["main"]),
        ("Never", ("i-0", "main-0"), []),
    ],
)
async def test_init_containers_run_again_after_a_reboot(bench: Bench, policy, rebooted, expected) -> None:
    """Regression: they were skipped, although a power cut loses volumes in memory and files that were not synced."""
    pod, runtime = make_pod("a", restart_policy=policy), bench.runtime
    pod.spec.initContainers.add(name="i", image="host", command=["true"])
    runtime.exit_of = lambda name, _attempt: 0 if name == "i" else None
    await (await bench.begin(pod)).abandon()
    runtime.end("main-0", 137)
    for key in rebooted:
        runtime._infos[key] = replace(runtime._infos[key], is_before_reboot=True)
    await bench.begin(pod)
    await bench.clock.run_for(5)
    assert [name for name, _, _ in runtime.started] == ["i", "main", *expected]
