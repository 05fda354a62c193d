"""The console's forecast does a bounded amount of work, and follows the cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.errors import Code
from controlplane.client import UnavailableError
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.console import forecast
from controlplane.scheduler import simulation
from tests.unit.qd.forecast.support import Sketch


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
    task = asyncio.create_task(forecast.ForecastMonitor(Mock(), list, dict, clock).run())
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
    monitor = forecast.ForecastMonitor(Mock(), list, dict, clock)
    task = asyncio.create_task(monitor.run())
    while (view := monitor.view()) is None:
        await clock.sleep(0.001)
    task.cancel()
    await asyncio.wait([task])
    assert (view["nodes"], view["unread"]) == ([], ["the forecast takes more than 0.05 s; run `qd forecast NODE`"])


class Watched:
    """A monitor in virtual time. Its reads take ``read_s``, and then raise ``error`` if there is one."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.up = ["r1", "r2", "r3"]
        self.nodes = {"node-1": "Ready"}
        self.read_s = 0.0
        self.error: Exception | None = None
        self.reads = 0
        self.monitor = forecast.ForecastMonitor(Mock(), self._answers, lambda: dict(self.nodes), self.clock)

    def _answers(self) -> list[ReplicaAnswer]:
        members = [{"name": name} for name in ("r1", "r2", "r3")]
        return [ReplicaAnswer(name, StatusResponse(name=name, members=members)) for name in self.up]

    async def read(self, *_: Any, **__: Any) -> Any:
        self.reads += 1
        error = self.error
        await self.clock.sleep(self.read_s)
        if error is not None:
            raise error
        return Sketch(1).objects

    async def after(self, seconds: float) -> dict[str, Any]:
        """Let time pass, and return the view."""
        for _ in range(round(4 * seconds)):
            self.clock.advance(0.25)
            for _ in range(20):
                await asyncio.sleep(0)
        return self.monitor.view() or {}


@pytest.fixture
async def watched(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Watched]:
    made = Watched()
    monkeypatch.setattr(forecast, "read_objects", made.read)
    monkeypatch.setattr(forecast, "predict_cooperatively", AsyncMock(return_value=forecast.Forecast((), (), ())))
    task = asyncio.create_task(made.monitor.run())
    assert not (await made.after(3))["is_outdated"]
    yield made
    task.cancel()
    await asyncio.wait([task])


async def test_a_slow_forecast_during_an_outage_does_not_delay_the_next_one(watched: Watched) -> None:
    """Regression: the pause was 50 times the last forecast's wall time, so a healthy cluster waited for minutes."""
    watched.up = ["r1"]
    watched.read_s = 9
    assert (await watched.after(0))["is_outdated"]
    assert not (await watched.after(12))["is_outdated"]
    assert (watched.monitor.view(serves=True) or {})["is_outdated"]
    watched.up = ["r1", "r2", "r3"]
    watched.read_s = 0
    assert not (await watched.after(2))["is_outdated"]


async def test_a_read_that_waits_is_given_up_when_a_replica_returns(watched: Watched) -> None:
    watched.up = ["r1", "r2"]
    watched.read_s = 1_000
    await watched.after(2)
    watched.up = ["r1", "r3"]
    watched.read_s = 0
    assert not (await watched.after(3))["is_outdated"]


async def test_an_unanswered_forecast_is_repeated_soon(watched: Watched) -> None:
    watched.error = UnavailableError(Code.UNAVAILABLE, "no leader")
    assert (await watched.after(31))["unread"] == ["no leader"]
    watched.error = None
    assert (await watched.after(5))["unread"] == []


async def test_a_changed_node_renews_the_forecast_and_a_quiet_cluster_is_read_twice_a_minute(watched: Watched) -> None:
    watched.nodes["node-1"] = "NotReady"
    assert (await watched.after(0))["is_outdated"]
    assert not (await watched.after(2))["is_outdated"]
    await watched.after(70)
    assert watched.reads == 4
