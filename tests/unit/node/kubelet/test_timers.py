"""The time limits of a pod neither start again with a new agent nor end early after a jump of the clock."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.probes import ProbeResult
from node.kubelet.timers import PodTimers
from tests.unit.node.support import AlwaysHealthy, make_pod
from tests.unit.node.virtual import VirtualClock

UID = "uid-a"
DAY_S = 86_400
JUMPS = pytest.mark.parametrize("jump_s", [0, DAY_S, -DAY_S])


async def disturb(machine, pod: Pod, jump_s: float) -> None:
    """Change the wall clock, and replace the agent twice. This takes 20 s."""
    machine.clock.jump(jump_s)
    for _ in range(2):
        await machine.agent_returns()
        await machine.assigned(pod)


@pytest.fixture
def failing_probes(monkeypatch):
    async def failing(*_):
        return ProbeResult(ok=False)

    monkeypatch.setattr(AlwaysHealthy, "check", failing)


@pytest.fixture
def kill_times(machine):
    """Make containers ignore their stop signal. The list gets the monotonic time of each SIGKILL."""
    times = []

    async def stop(container_id, grace_s):
        await machine.clock.sleep(grace_s)
        times.append(machine.clock.monotonic())
        machine.runtime.end(container_id, 137)

    machine.runtime.stop_container = stop
    return times


@JUMPS
@pytest.mark.parametrize("is_set_later", [False, True])
async def test_a_deadline_counts_from_the_start_of_the_pod(machine, jump_s, is_set_later):
    pod, with_deadline = make_pod("a"), make_pod("a")
    with_deadline.spec.activeDeadlineSeconds = 200
    await machine.assigned(pod if is_set_later else with_deadline)
    await disturb(machine, with_deadline, jump_s)
    await machine.clock.run_for(179)
    assert machine.reports[UID].status.phase == "Running"
    await machine.clock.run_for(2)
    assert machine.reports[UID].status.reason == "DeadlineExceeded"


@JUMPS
async def test_the_grace_period_of_a_deleted_pod_continues(machine, kill_times, jump_s):
    await machine.assigned(make_pod("a"))
    deleted = make_pod("a")
    deleted.metadata.deletionTimestamp.seconds = 1
    deleted.metadata.deletionGracePeriodSeconds = 60
    began_s = machine.clock.monotonic()
    await machine.assigned(deleted)
    await disturb(machine, deleted, jump_s)
    await machine.clock.run_for(100)
    assert kill_times == [pytest.approx(began_s + 60)]


async def test_an_eviction_that_no_agent_continues_does_not_shorten_a_later_stop(machine, kill_times):
    await machine.assigned(make_pod("a", restart_policy="Always"))
    for _ in range(2):
        await machine.agent_returns()
        began_s = machine.clock.monotonic()
        machine.pods.evict(machine.pods.workers[UID], "low memory", grace_s=60)
        await machine.clock.run_for(30)
    await machine.clock.run_for(100)
    assert kill_times == [pytest.approx(began_s + 60)]


@JUMPS
async def test_the_delay_and_the_grace_period_of_a_probe_continue(machine, failing_probes, kill_times, jump_s):
    pod = make_pod("a", restart_policy="Never")
    probe = pod.spec.containers[0].livenessProbe
    probe.handler.tcpSocket.SetInParent()
    probe.initialDelaySeconds = 50
    probe.failureThreshold = 1
    probe.terminationGracePeriodSeconds = 40
    began_s = machine.clock.monotonic()
    await machine.assigned(pod)
    await disturb(machine, pod, jump_s)
    await machine.clock.run_for(35)
    await disturb(machine, pod, jump_s)
    await machine.clock.run_for(100)
    assert kill_times == [pytest.approx(began_s + 90)]


async def test_a_container_that_a_probe_has_stopped_restarts_after_the_clock_was_set_back(machine, failing_probes):
    async def stop(container_id, grace_s):
        machine.clock.jump(-DAY_S)
        machine.runtime.end(container_id, 0)
        await asyncio.sleep(0)

    machine.runtime.stop_container = stop
    pod = make_pod("a", restart_policy="OnFailure")
    pod.spec.containers[0].livenessProbe.handler.tcpSocket.SetInParent()
    await machine.assigned(pod)
    await machine.clock.run_for(40)
    assert machine.starts() == [("main", 0), ("main", 1)]


@JUMPS
async def test_a_back_off_continues(machine, jump_s):
    machine.runtime.exit_of = lambda *_: 1
    await machine.assigned(pod := make_pod("a"))
    await machine.clock.run_for(35)
    await disturb(machine, pod, jump_s)
    await machine.clock.run_for(10)
    times = [at_s for _, _, at_s in machine.runtime.started]
    assert times[-1] - times[-2] == 32


@pytest.mark.parametrize(("uptime_s", "by_wall_s", "elapsed_s"), [(30, DAY_S, 40), (DAY_S, 20, 30), (30, -DAY_S, 10)])
def test_after_a_reboot_a_timer_adds_only_the_time_that_both_clocks_confirm(tmp_path, uptime_s, by_wall_s, elapsed_s):
    clock = VirtualClock(start_s=5)
    timers = PodTimers(clock, tmp_path / "timers", "first boot")
    timers.elapsed_s("active")
    clock.advance(10)
    timers.save()
    after_reboot = VirtualClock(start_s=uptime_s)
    after_reboot.jump((clock.wall_ms() - after_reboot.wall_ms()) / 1000 + by_wall_s)
    assert PodTimers(after_reboot, tmp_path / "timers", "second boot").elapsed_s("active", since_ms=1) == elapsed_s


@pytest.mark.parametrize("text", ["", "{}", '{"boot_id": "", "saved_s": 0, "timers": [["past", "", "x"]]}'])
def test_without_a_saved_timer_only_a_time_in_the_past_counts(tmp_path, text):
    clock = VirtualClock()
    (tmp_path / "timers").write_text(text)
    timers = PodTimers(clock, tmp_path / "timers")
    assert timers.elapsed_s("past", since_ms=clock.wall_ms() - 7_000) == 7
    assert timers.elapsed_s("future", since_ms=clock.wall_ms() + 1000 * DAY_S) == 0
    clock.advance(3)
    assert timers.elapsed_s("future") == 3
