"""The leading replica appoints one healthy manager, and quarantines objects that end managers."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.client.fence import acquire_fence
from controlplane.client.fenced import MANAGER_KEY
from controlplane.kube.errors import FencedError
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, RangeRequest
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import ManagerCall, ManagerOrder, ManagerReport
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.replica.appointment import CHANNEL, QUARANTINE_KEY, Appointer
from controlplane.replica.remote_managers import RemoteManagers
from tests.unit.api.support import Cluster, config_map


class FakeManager:
    """The parts of a ManagerProcess that an Appointer uses."""

    def __init__(self) -> None:
        self.healthy = self.warm = True
        self.lost = asyncio.Event()
        self.appointment = ""
        self.given = None
        self.ended_on = self.ended_in = ""
        self.recovered = ()

    def start_now(self) -> None:
        pass

    def appoint(self, appointment) -> None:
        self.given, self.appointment = appointment, appointment.id if appointment is not None else ""
        self.lost.clear()

    def end(self, on: str = "") -> None:
        """End the manager, which is restarted at once."""
        self.ended_on, self.ended_in = on, self.appointment
        self.appoint(None)
        self.lost.set()


class Site:
    """Three replicas, of which r1 leads."""

    def __init__(self) -> None:
        first = Cluster()
        others = {f"r{n}": Cluster(join=first, name=f"r{n}", seed=n) for n in (2, 3)}
        self.clusters = {"r1": first, **others}
        self.clock = first.clock
        self.managers = {name: FakeManager() for name in self.clusters}
        self.told: list[str] = []
        self.remote = {
            name: RemoteManagers(cluster_id=lambda: "c1", authorities=bytes, clock=self.clock) for name in self.clusters
        }
        self.appointers = {
            name: Appointer(
                self.managers[name],
                one.raft,
                one.kv,
                remote=self.remote[name],
                name=name,
                quarantined=self.tell,
                clock=self.clock,
                rand=SeededRand(name),
            )
            for name, one in self.clusters.items()
        }

    async def tell(self, name: str) -> None:
        self.told.append(name)

    async def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.1)):
            for _ in range(30):
                await asyncio.sleep(0)
            self.clock.advance(0.1)
        for _ in range(30):
            await asyncio.sleep(0)

    def working(self) -> list[str]:
        return [name for name, manager in self.managers.items() if manager.appointment]

    async def stored(self, key: bytes) -> dict:
        found = await self.clusters["r1"].kv.range(RangeRequest(key=key))
        return json.loads(found.kvs[0].value)

    @asynccontextmanager
    async def lead(self, name: str = "r1", term: int = 1):
        fence = await acquire_fence(self.clusters[name].kv, name=name, term=term, clock=self.clock)
        work = asyncio.create_task(self.appointers[name].run(fence))
        await self.pass_time(0.2)
        try:
            yield fence
        finally:
            work.cancel()
            await asyncio.wait({work})


async def test_the_leader_appoints_its_own_manager_first_and_another_one_once_that_is_lost():
    site = Site()
    async with site.lead():
        assert site.working() == ["r1"]
        assert (await site.stored(MANAGER_KEY))["manager"] == "r1"
        first = site.managers["r1"].given
        site.managers["r1"].healthy = False
        await site.pass_time(0.5)
        assert (await site.stored(MANAGER_KEY))["manager"] == "r2"
        assert site.managers["r2"].given.fence.mod_revision > first.fence.mod_revision


async def test_a_lost_manager_is_replaced_without_waiting_for_the_next_check():
    site = Site()
    async with site.lead():
        for lost, successor in (("r1", "r2"), ("r2", "r3")):
            site.managers[lost].healthy = False
            site.managers[lost].end()
            for _ in range(5):
                await site.pass_time(0)
            assert site.working() == [successor]


async def test_a_manager_with_filled_caches_is_preferred_and_a_silent_replica_does_not_delay_it():
    site = Site()
    site.managers["r1"].warm = False
    site.clusters["r2"].raft.serve(CHANNEL, lambda _peer, _payload: asyncio.Event().wait())
    async with site.lead():
        assert site.working() == ["r3"]


async def test_a_manager_stays_while_its_replica_is_slow_and_is_replaced_soon_when_it_freezes_later():
    """Regression: one answer after 700 ms replaced the manager."""
    site = Site()
    site.managers["r1"].warm = False
    delays_s, answer = [], site.appointers["r2"]._answer

    async def answer_late(peer: str, payload: bytes) -> bytes:
        await site.clock.sleep(delays_s.pop(0) if delays_s else 0)
        return await answer(peer, payload)

    site.clusters["r2"].raft.serve(CHANNEL, answer_late)
    async with site.lead():
        first = await site.stored(MANAGER_KEY)
        assert first["manager"] == "r2"
        delays_s += [1.2, 3, 6]
        await site.pass_time(70)
        assert await site.stored(MANAGER_KEY) == first
        delays_s += [1_000] * 9
        await site.pass_time(3)
        assert (await site.stored(MANAGER_KEY))["manager"] == "r3"


async def test_the_leaders_own_manager_is_appointed_if_no_manager_has_filled_its_caches():
    site = Site()
    for manager in site.managers.values():
        manager.warm = False
    async with site.lead():
        assert site.working() == ["r1"]


async def test_writes_of_a_manager_that_was_replaced_or_whose_leader_was_are_refused():
    site = Site()
    api = site.clusters["r1"].api

    async def write(name: str, fence: api_pb2.Fence) -> None:
        options = api_pb2.WriteOptions(fence=fence)
        await api.create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map(name)), options=options))

    await api.bootstrap()
    async with site.lead():
        hung = site.managers["r1"].given.fence
        await write("while-appointed", hung)
        site.managers["r1"].healthy = False
        await site.pass_time(0.5)
        with pytest.raises(FencedError, match="/quarterdeck/manager"):
            await write("woke-up", hung)
        second = site.managers["r2"].given.fence
        await write("second", second)
    # the new leader has a release without managers
    await acquire_fence(site.clusters["r3"].kv, name="r3", term=2, clock=site.clock)
    with pytest.raises(FencedError):
        await write("old-term", second)


async def test_an_object_on_which_two_managers_in_a_row_end_is_quarantined_until_it_is_processed():
    site = Site()
    async with site.lead():
        site.managers["r1"].end(on="job|default/a")
        await site.pass_time(0.5)
        site.managers["r1"].end(on="job|default/b")
        await site.pass_time(0.5)
        assert site.told == []
        site.managers["r1"].end(on="job|default/b")
        await site.pass_time(0.5)
        assert site.told == ["job|default/b"]
        assert list(site.managers["r1"].given.quarantined) == ["job|default/b"]
        assert site.appointers["r1"].quarantined == ("job|default/b",)
    async with site.lead("r2", term=2):  # the next leader also knows the quarantined object
        assert list(site.managers["r2"].given.quarantined) == ["job|default/b"]
        site.managers["r2"].recovered = ("job|default/b",)
        await site.pass_time(0.5)
        assert (await site.stored(QUARANTINE_KEY))["objects"] == []


async def test_managers_that_were_killed_quarantine_nothing():
    site = Site()
    async with site.lead():
        for _ in range(3):
            site.managers["r1"].end()
            await site.pass_time(0.5)
        assert site.told == []
        assert site.working() == ["r1"]


async def test_a_leader_without_any_healthy_manager_waits_for_one():
    site = Site()
    for manager in site.managers.values():
        manager.healthy = False
    async with site.lead():
        await site.pass_time(2)
        assert site.working() == []
        site.managers["r3"].healthy = True
        await site.pass_time(0.5)
        assert site.working() == ["r3"]


async def test_a_leader_whose_key_was_replaced_ends_its_work_without_an_error():
    """A user, a restore or another replica has written the key. The replica either begins its term again or learns that
    it no longer leads. It must not stop."""
    site = Site()
    fence = await acquire_fence(site.clusters["r1"].kv, name="r1", term=1, clock=site.clock)
    work = asyncio.create_task(site.appointers["r1"].run(fence))
    await site.pass_time(0.2)
    await acquire_fence(site.clusters["r2"].kv, name="r2", term=2, clock=site.clock)
    site.managers["r1"].end()
    await site.pass_time(2)
    assert work.done()
    work.result()
    assert site.working() == []


async def test_a_leader_whose_store_does_not_answer_ends_its_work_without_an_error(monkeypatch):
    site = Site()

    async def refuse(_request):
        raise StatusError(Code.UNAVAILABLE, "no leader")

    fence = await acquire_fence(site.clusters["r1"].kv, name="r1", term=1, clock=site.clock)
    monkeypatch.setattr(site.clusters["r1"].kv, "range", refuse)
    work = asyncio.create_task(site.appointers["r1"].run(fence))
    await site.pass_time(2)
    assert work.done()
    work.result()


async def test_the_leaders_own_manager_is_dismissed_when_another_one_is_appointed():
    """The old manager may have been paused, and may wake up. Without the dismissal, it would work until the store
    refuses one of its writes."""
    site = Site()
    async with site.lead():
        site.managers["r1"].healthy = False
        await site.pass_time(0.5)
        assert site.working() == ["r2"]


async def test_a_store_that_is_full_for_long_does_not_fill_the_log(monkeypatch, caplog):
    site = Site()
    kv = site.clusters["r1"].kv
    fence = await acquire_fence(kv, name="r1", term=1, clock=site.clock)

    async def refuse(_request):
        raise StatusError(Code.RESOURCE_EXHAUSTED, "no space")

    monkeypatch.setattr(kv, "txn", refuse)
    work = asyncio.create_task(site.appointers["r1"].run(fence))
    await site.pass_time(5)
    assert caplog.text.count("event=not_written") == 1
    monkeypatch.undo()
    await site.pass_time(0.5)
    assert site.working() == ["r1"]
    work.cancel()
    await asyncio.wait({work})


async def test_a_manager_without_work_is_appointed_anew_after_somebody_has_deleted_its_key():
    site = Site()
    async with site.lead():
        first = site.managers["r1"].given
        await site.clusters["r1"].kv.delete_range(DeleteRangeRequest(key=MANAGER_KEY))
        await site.pass_time(2)
        assert site.managers["r1"].given.fence.mod_revision > first.fence.mod_revision


async def test_a_leader_without_work_notices_that_all_keys_were_deleted():
    """``etcdctl del --prefix ""`` does this. The leader must begin its term again, which recreates the namespaces."""
    site = Site()
    fence = await acquire_fence(site.clusters["r1"].kv, name="r1", term=1, clock=site.clock)
    work = asyncio.create_task(site.appointers["r1"].run(fence))
    await site.pass_time(0.2)
    await site.clusters["r1"].kv.delete_range(DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    await site.pass_time(3)
    assert work.done()
    work.result()


class Alone:
    """A manager without a replica. It reports to r1 until it is killed or hangs."""

    def __init__(self, site: Site, name: str) -> None:
        self.appointment = ""
        self.hangs = self.warming = False
        self.task = asyncio.create_task(self._report(site.remote["r1"], name))

    async def _report(self, replica: RemoteManagers, name: str) -> None:
        while not self.hangs:
            report = ManagerReport(appointment=self.appointment, warming=self.warming).SerializeToString()
            answer = await replica.Call(ManagerCall(manager=name, method="Report", payload=report), None)
            self.appointment = ManagerOrder.FromString(answer.payload).appointment.id


async def test_a_manager_without_a_replica_is_preferred_until_it_is_killed_or_hangs():
    site = Site()
    async with site.lead():
        first, second = Alone(site, "m1/a"), Alone(site, "m2/a")
        await site.pass_time(0.5)
        assert (await site.stored(MANAGER_KEY))["id"] == first.appointment
        assert (site.working(), second.appointment) == ([], "")
        first.task.cancel()
        await site.pass_time(0.5)
        assert (await site.stored(MANAGER_KEY))["id"] == second.appointment
        second.hangs = True
        await site.pass_time(4)
        assert site.working() == ["r1"]


async def test_a_manager_without_a_replica_takes_over_only_when_its_caches_are_filled():
    site = Site()
    async with site.lead():
        alone = Alone(site, "m1/a")
        alone.warming = True
        await site.pass_time(2)
        assert (site.working(), alone.appointment) == (["r1"], "")
        alone.warming = False
        await site.pass_time(1.5)
        assert (site.working(), alone.appointment) == ([], (await site.stored(MANAGER_KEY))["id"])
        alone.task.cancel()


async def test_only_the_leader_accepts_reports_and_only_of_a_limited_number_of_managers():
    site = Site()
    with pytest.raises(StatusError, match="does not lead"):
        await Alone(site, "m/a").task
    async with site.lead():
        with pytest.raises(StatusError, match="NAME/ID"):
            await Alone(site, "r2").task
        accepted = [Alone(site, f"m/{n}") for n in range(16)]
        with pytest.raises(StatusError, match="16 managers are already connected"):
            await Alone(site, "m/last").task
        for manager in accepted:
            manager.task.cancel()
