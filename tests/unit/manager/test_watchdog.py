"""A manager that does no work tells its replica and ends. One that is only slow continues."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.event_loop.cooperative import share_loop
from controlplane.client.fenced import MANAGER_KEY
from controlplane.controllers.manager import ControllerManager
from controlplane.controllers.workloads.replicaset import ReplicaSetController
from controlplane.manager import leases
from controlplane.manager.remote import RemoteKinds
from controlplane.manager.standby import StandbyCaches
from controlplane.manager.watchdog import PendingStep, StalledError, Watchdog
from controlplane.scheduler.scheduler import Scheduler
from tests.unit.api.support import Cluster
from tests.unit.manager.support import ReplicaWithManager

pytestmark = pytest.mark.slow


async def hang(*_arguments) -> None:
    await asyncio.Event().wait()


@asynccontextmanager
async def appointed(cluster: Cluster | None = None):
    replica = ReplicaWithManager(cluster or await Cluster().start())
    running = asyncio.create_task(replica.manager.run())
    await replica.appoint()
    await replica.pass_time(1)
    try:
        yield replica, running
    finally:
        running.cancel()
        await replica.pass_time()


async def reported_stall(replica: ReplicaWithManager, running: asyncio.Task[None]) -> str:
    await replica.pass_time(6)
    assert replica.link.lost.is_set()
    assert not replica.link.healthy
    assert isinstance(running.exception(), StalledError)
    return replica.link.stalled


@pytest.mark.parametrize(
    ("owner", "step"),
    [(RemoteKinds, "load"), (StandbyCaches, "catch_up"), (ControllerManager, "_work"), (Scheduler, "_schedule")],
)
async def test_a_manager_that_never_starts_is_not_at_work_and_stalls(monkeypatch, owner, step):
    monkeypatch.setattr(owner, step, hang)
    async with appointed() as (replica, running):
        assert not replica.link.is_working
        assert "did not run" in await reported_stall(replica, running)


@pytest.mark.parametrize("is_appointed_again", [False, True])
async def test_a_manager_whose_term_does_not_stop_stalls(monkeypatch, is_appointed_again):
    async with appointed() as (replica, running):
        assert replica.link.is_working
        monkeypatch.setattr(ControllerManager, "stop_leading", hang)
        replica.link.appoint(None)
        if is_appointed_again:
            await replica.appoint()
        await replica.pass_time(0.5)
        assert not replica.link.is_working
        assert "did not stop" in await reported_stall(replica, running)


@pytest.mark.parametrize("name", ["controllers", "scheduler"])
async def test_a_manager_whose_workers_have_ended_stalls(name):
    async with appointed() as (replica, running):
        next(task for task in asyncio.all_tasks() if task.get_name() == name).cancel()
        assert "did not run" in await reported_stall(replica, running)


@pytest.fixture
def one_worker_for_two_keys(monkeypatch):
    monkeypatch.setattr(ReplicaSetController, "workers", 1)
    monkeypatch.setattr(ReplicaSetController, "search_keys", lambda _self: ["default/web", "default/other"])


@pytest.mark.usefixtures("one_worker_for_two_keys")
async def test_a_manager_names_the_object_on_which_all_workers_of_a_controller_hang(monkeypatch):
    monkeypatch.setattr(ReplicaSetController, "reconcile", hang)
    async with appointed() as (replica, running):
        assert "replicaset controller hung" in await reported_stall(replica, running)
        assert replica.link.ended_on == "replicaset|default/web"


@pytest.mark.usefixtures("one_worker_for_two_keys")
async def test_workers_that_wait_for_a_slow_webhook_have_not_stalled(monkeypatch):
    cluster = await Cluster().start()
    await ReplicaWithManager(cluster).replica_set(1)
    monkeypatch.setattr(cluster.api, "created", hang)
    async with appointed(cluster) as (replica, _):
        await replica.pass_time(8)
        assert "replicaset" in dict(replica.manager._in_term.blocked_controllers())
        assert replica.link.is_working


@pytest.mark.usefixtures("one_worker_for_two_keys")
async def test_workers_in_a_long_computation_have_not_stalled(monkeypatch):
    async def compute(*_arguments) -> None:
        while True:
            await share_loop()

    monkeypatch.setattr(ReplicaSetController, "reconcile", compute)
    async with appointed() as (replica, _):
        await replica.pass_time(8)
        assert replica.link.is_working


async def test_a_manager_that_waits_for_long_lists_is_starting_and_has_not_stalled(monkeypatch):
    monkeypatch.setattr(ReplicaWithManager, "_list", hang)
    async with appointed() as (replica, _):
        await replica.pass_time(20)
        assert replica.link.healthy
        assert not replica.link.is_working


async def test_a_manager_that_leaves_the_work_to_kubernetes_programs_has_not_stalled(monkeypatch):
    monkeypatch.setattr(leases._Lease, "_foreign_holder", lambda _self, _lease: "host_1")
    async with appointed() as (replica, _):
        await replica.pass_time(8)
        assert replica.link.healthy


async def test_a_manager_stands_by_as_soon_as_the_store_refuses_a_write_of_a_controller():
    async with appointed() as (replica, _):
        await replica.cluster.put_raw(MANAGER_KEY, b"r2")
        await replica.replica_set(1)
        await replica.pass_time(1)
        assert not replica.link.appointment
        await replica.pass_time(7)
        assert replica.link.healthy


@pytest.mark.parametrize(
    ("interval_s", "advances", "stalls"), [(0.5, False, True), (0.5, True, False), (2, False, False)]
)
def test_a_step_stalls_only_if_it_had_processor_time_and_made_no_progress(interval_s, advances, stalls):
    clock = ManualClock()
    watchdog = Watchdog(clock)
    for check in range(20):
        clock.advance(interval_s)
        stalled = watchdog.stalled([PendingStep("it hung", check if advances else 0)])
    assert (stalled is not None) == stalls


def test_a_step_has_more_time_under_a_quota(monkeypatch):
    monkeypatch.setattr("controlplane.manager.watchdog.slow_step_s", lambda _now_s: 1.0)
    clock = ManualClock()
    watchdog = Watchdog(clock)
    began_s = clock.monotonic()
    while not watchdog.stalled([PendingStep("it hung")]):
        clock.advance(0.5)
    assert clock.monotonic() - began_s == 40
