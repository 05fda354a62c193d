"""Ephemeral containers in virtual time: they run once beside the pod's other containers, and do not affect its
status."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.node.pod_bench import Bench, ready
from tests.unit.node.support import make_pod


def with_debugger(pod: Pod, name: str = "debugger") -> Pod:
    changed = Pod()
    changed.CopyFrom(pod)
    common = changed.spec.ephemeralContainers.add(targetContainerName="main").ephemeralContainerCommon
    common.name, common.image = name, "host"
    common.command.append("sh")
    return changed


async def test_one_that_is_added_runs_once_and_changes_nothing_of_the_pod(bench: Bench) -> None:
    pod = make_pod("a")
    worker = await bench.begin(pod)
    pod = with_debugger(pod)
    worker.update(pod)
    await bench.clock.run_for(1)
    (status,) = worker.status().ephemeralContainerStatuses
    assert (status.name, status.state.HasField("running"), status.ready) == ("debugger", True, False)
    assert worker.container_id("debugger") == "debugger-0"
    bench.runtime.end("debugger-0", 1)
    await bench.clock.run_for(60)
    (status,) = worker.status().ephemeralContainerStatuses
    assert (status.state.terminated.exitCode, status.restartCount) == (1, 0)
    assert (worker.status().phase, ready(worker)) == ("Running", True)
    worker.update(with_debugger(pod, "second"))
    await bench.clock.run_for(1)
    assert [name for name, _, _ in bench.runtime.started] == ["main", "debugger", "second"]


async def test_it_ends_with_the_pod(bench: Bench) -> None:
    pod = make_pod("a", restart_policy="Never")
    worker = await bench.begin(pod)
    worker.update(with_debugger(pod))
    await bench.clock.run_for(1)
    bench.runtime.end("main-0", 0)
    await bench.clock.run_for(1)
    assert worker.status().phase == "Succeeded"
    assert [container for container, _ in bench.runtime.stopped] == ["debugger-0"]
    worker.update(with_debugger(with_debugger(pod), "late"))
    worker.stop(5)
    await bench.clock.run_for(1)
    assert worker.observed.stopped
    assert [name for name, _, _ in bench.runtime.started] == ["main", "debugger"]


async def test_the_next_agent_takes_it_over(bench: Bench) -> None:
    pod = with_debugger(make_pod("a"))
    first = await bench.begin(pod)
    await bench.clock.run_for(1)
    await first.abandon()
    second = await bench.begin(pod)
    await bench.clock.run_for(1)
    assert sorted(name for name, _, _ in bench.runtime.started) == ["debugger", "main"]
    assert second.status().ephemeralContainerStatuses[0].state.HasField("running")


async def test_one_of_an_image_that_is_not_there_waits_and_does_not_keep_the_pod_from_ending(bench: Bench) -> None:
    pod = with_debugger(make_pod("a"))
    pod.spec.ephemeralContainers[0].ephemeralContainerCommon.image = "busybox"
    worker = await bench.begin(pod)
    await bench.clock.run_for(1)
    (status,) = worker.status().ephemeralContainerStatuses
    assert status.state.waiting.reason == worker.waits_for("debugger") == "ErrImageNeverPull"
    worker.stop(5)
    await bench.clock.run_for(1)
    assert worker.observed.stopped
