"""The console's forecast does a bounded amount of work."""

from __future__ import annotations

import asyncio
import time
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.base.clock import SystemClock
from controlplane.console import forecast
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.scheduler import simulation
from tests.unit.forecast.support import Sketch
from tests.waiting import eventually


@pytest.fixture
def plans(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """Give the monitor a cluster whose forecast takes two seconds, and record each call of the scheduler."""
    s, calls, real = Sketch(50), list[object](), simulation.Simulation.place
    s.app("web", range(50))

    def plan(*args: Any) -> Any:
        calls.append(args)
        time.sleep(0.02)
        return real(*args)

    monkeypatch.setattr(simulation.Simulation, "place", plan)
    monkeypatch.setattr(forecast, "read_objects", AsyncMock(return_value=s.objects))
    monkeypatch.setattr(forecast, "_FIRST_S", 0)
    return calls


async def test_the_computation_ends_when_the_last_page_closes(plans: list[object]) -> None:
    """Its thread went on, so each visit added a thread, and the console could not exit."""
    clock = SystemClock()
    task = asyncio.create_task(forecast.ForecastMonitor(Mock(), list, clock).run())
    while not plans:
        await clock.sleep(0.001)
    task.cancel()
    await asyncio.wait([task])
    count = len(plans)
    await asyncio.sleep(0.1)
    assert len(plans) == count < 100


@pytest.mark.usefixtures("plans")
async def test_a_forecast_that_takes_too_long_is_reported_as_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forecast, "_COMPUTE_S_MAX", 0.05)
    clock = SystemClock()
    monitor = forecast.ForecastMonitor(Mock(), list, clock)
    task = asyncio.create_task(monitor.run())
    while (view := monitor.view) is None:
        await clock.sleep(0.001)
    task.cancel()
    await asyncio.wait([task])
    assert (view["nodes"], view["unread"]) == ([], ["the forecast takes more than 0.05 s; run `qd forecast NODE`"])


async def test_the_forecast_is_renewed_when_a_replica_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: one late answer counted as a lost replica for 30 s."""
    monkeypatch.setattr(forecast, "read_objects", read := AsyncMock(return_value=Sketch(1).objects))
    monkeypatch.setattr(forecast, "_FIRST_S", 0.001)
    status = StatusResponse(name="r1", members=[{"name": "r1"}, {"name": "r2"}])
    answers = [ReplicaAnswer("r1", status)]
    monitor = forecast.ForecastMonitor(Mock(), lambda: answers, SystemClock())
    task = asyncio.create_task(monitor.run())
    try:
        await eventually(lambda: monitor.view is not None)
        answers.append(ReplicaAnswer("r2", StatusResponse(name="r2")))
        async with asyncio.timeout(20):
            await eventually(lambda: read.call_count == 2)
    finally:
        task.cancel()
        await asyncio.wait([task])
