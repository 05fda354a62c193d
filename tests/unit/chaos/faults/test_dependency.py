"""The trial of a dependency judges the recovery of a simulated caller, in virtual time."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from chaos.cluster.observe import ObservedPod
from chaos.cluster.target import TargetUrl
from chaos.cluster.undo import DeviationError, ImpossibleError
from chaos.faults import dependency
from chaos.workload.urls import UrlUser
from controlplane.base.rand import SeededRand
from node.faults.orders import CallTally, FaultOrder
from tests.fakes.api import FakeApi
from tests.unit.chaos.fakes import JumpingClock

WEB, ERROR, SILENT = "shop/deployment/web", "status 503", "no answer within 2 s"


class Caller:
    """``before`` and ``after`` give the error of a request before and after a fault. With ``start_s``, each fault
    restarts the container, which is Ready that much later. ``stalls`` answers of the proxies come late."""

    def __init__(self) -> None:
        self.before: Callable[[], str] = str
        self.after: Callable[[], str] = str
        self.clock, self.start_s, self.stalls = JumpingClock(), 0, 0
        self._faults, self._calls, self._healed_s = 0, 0, 0.0

    @property
    def since_fault_s(self) -> float:
        return self.clock.monotonic() - self._healed_s

    @asynccontextmanager
    async def lease(self, _local: object, _clock: object, order: FaultOrder, _caller: str) -> AsyncIterator[Caller]:
        self._calls = 0
        yield self
        if order.effect != "watch":
            self._faults, self._healed_s = self._faults + 1, self.clock.monotonic()

    async def total(self) -> CallTally:
        self.clock.advance(2 if self.stalls > 0 else 0)
        self.stalls, self._calls = self.stalls - 1, self._calls + 1
        return CallTally(opened=self._calls, gave_up_s=1)

    async def failure(self) -> str:
        return self.after() if self._faults else self.before()

    def views(self) -> list[ObservedPod]:
        restarts = self._faults if self.start_s else 0
        is_ready = not restarts or self.since_fault_s >= self.start_s
        return [ObservedPod("uid", "web-1", "node-1", restarts, is_ready, deleting=False, workload=WEB)]

    async def recovery_s(self) -> float:
        cluster: Any = SimpleNamespace(
            clock=self.clock, pods=self, local=None, rand=SeededRand(1), client=FakeApi(), say=Mock(),
            driver=Mock(pod_processes=lambda: {"uid": []}), target=SimpleNamespace(urls=[TargetUrl("http://web/")]),
        )  # fmt: skip
        fault = dependency.DependencyLoss()
        injection = fault.plan(cluster, (), {"service": "shop/db", "callers": [WEB]}, cluster.rand)
        await fault.inject(cluster, injection)
        return float((await fault.proof(cluster, injection))["dependency"]["recovery_s"])


@pytest.fixture
def caller(monkeypatch: pytest.MonkeyPatch) -> Caller:
    made = Caller()
    monkeypatch.setattr(dependency, "FaultLease", made.lease)
    monkeypatch.setattr(UrlUser, "failure", made.failure)
    return made


async def test_the_recovery_lasts_until_a_circuit_breaker_closes(caller: Caller) -> None:
    caller.after = lambda: ERROR if caller.since_fault_s < 20 else ""
    assert await caller.recovery_s() == 20


async def test_a_slow_start_after_a_crash_is_a_recovery(caller: Caller) -> None:
    caller.start_s = 45
    assert await caller.recovery_s() == 45


async def test_a_restarted_caller_that_never_becomes_ready_fails(caller: Caller) -> None:
    caller.start_s = 10_000
    with pytest.raises(DeviationError, match="web-1 was not Ready"):
        await caller.recovery_s()


@pytest.mark.parametrize("seed", range(3))
async def test_one_stuck_replica_of_three_fails(caller: Caller, seed: int) -> None:
    rand = random.Random(seed)
    caller.after = lambda: rand.choice([ERROR, "", ""])
    with pytest.raises(DeviationError, match="still failed"):
        await caller.recovery_s()


@pytest.mark.parametrize("share", [0.02, 0.1, 0.2])
async def test_errors_that_also_occur_without_a_fault_do_not_prevent_a_recovery(caller: Caller, share: float) -> None:
    rand = random.Random(1)
    caller.before = caller.after = lambda: ERROR if rand.random() < share else ""
    assert await caller.recovery_s() < 30


@pytest.mark.parametrize(
    ("error", "share", "stalls", "outcome"),
    [
        pytest.param(SILENT, None, 0, DeviationError, id="sleeps"),
        pytest.param(SILENT, 0.5, 0, DeviationError, id="spins-beside-busy-loops"),
        pytest.param(ERROR, 0.01, 8, DeviationError, id="answers-on-a-busy-host"),
        pytest.param(SILENT, 0.01, 0, ImpossibleError, id="starves"),
        pytest.param(ERROR, None, 1000, ImpossibleError, id="proxies-stall"),
    ],
)
async def test_a_busy_host_excuses_only_a_caller_that_it_starves(
    caller: Caller,
    monkeypatch: pytest.MonkeyPatch,
    error: str,
    share: float | None,
    stalls: int,
    outcome: type[Exception],
) -> None:
    monkeypatch.setattr(dependency, "_runnable", lambda _: {7: share * caller.since_fault_s} if share else {})
    caller.after, caller.stalls = lambda: error, stalls
    with pytest.raises(outcome):
        await caller.recovery_s()


def test_a_running_process_is_sampled_and_an_ended_one_is_not() -> None:
    cluster = Mock(driver=Mock(pod_processes=lambda: {"uid": [2**30, os.getpid()]}))
    assert dependency._runnable(cluster).keys() & {2**30, os.getpid()} == {os.getpid()}
