"""The order of steps that stops a container: preStop hook, signal, grace period."""

from __future__ import annotations

import logging

import pytest

from tests.unit.node.pod_bench import Bench, ready
from tests.unit.node.support import make_pod


async def test_stop_runs_the_hook_first_and_takes_its_time_from_the_grace(bench: Bench) -> None:
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 4
    worker = await bench.begin(pod)
    assert ready(worker)
    worker.stop(10)
    await bench.clock.settle()
    assert not ready(worker)
    assert bench.runtime.stopped == []
    await bench.clock.run_for(5)
    assert bench.runtime.stopped == [("main-0", 6.0)]
    assert worker.observed.stopped
    assert worker.status().containerStatuses[0].state.terminated.exitCode == 143


async def test_a_hook_that_takes_all_the_grace_leaves_the_program_two_seconds(bench: Bench) -> None:
    """Regression: the program was killed without ever receiving the stop signal."""
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 60
    worker = await bench.begin(pod)
    worker.stop(5)
    await bench.clock.run_for(6)
    assert bench.runtime.stopped == [("main-0", 2.0)]


async def test_no_grace_at_all_kills_at_once_without_the_hook(bench: Bench) -> None:
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.exec.command.append("true")
    worker = await bench.begin(pod)
    worker.stop(0)
    await bench.clock.run_for(1)
    assert (bench.runtime.stopped, bench.runtime.commands) == ([("main-0", 0)], [])


async def test_a_program_that_outlives_its_grace_period_is_logged_as_killed(
    bench: Bench, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ignore_the_signal(container_id: str, grace_s: float) -> None:
        await bench.clock.sleep(grace_s)
        bench.runtime.end(container_id, 137)

    monkeypatch.setattr(bench.runtime, "stop_container", ignore_the_signal)
    caplog.set_level(logging.WARNING, "quarterdeck.pods")
    pod = make_pod("a")
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 4
    worker = await bench.begin(pod)
    worker.stop(10)
    await bench.clock.run_for(11)
    (line,) = [record.getMessage() for record in caplog.records]
    assert line == (
        "event=container_killed pod=default/a container=main grace_s=10 "
        "reason='it still ran 6.0 s after its stop signal; before that, its preStop hook took 4.0 s'"
    )


async def test_a_program_that_ends_in_time_is_not_logged(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    worker = await bench.begin(make_pod("a"))
    worker.stop(10)
    await bench.clock.run_for(1)
    assert worker.observed.stopped
    assert "container_killed" not in caplog.text
