"""The console's regular test write, and that the console reads and writes nothing while nobody watches. The tests use
virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client import ApiError, ListResult, NotFoundError, UnavailableError
from controlplane.client.endpoints import EndpointPool
from controlplane.client.interface import WatchEvent, WatchType
from controlplane.diagnosis import cloud
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.console.history import ConsoleHistory
from controlplane.qd.console.live import LiveSections
from controlplane.qd.console.workload import Selection
from controlplane.qd.console.writer import LEASE, NAME
from tests.fakes.api import FakeApi
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import FakeMachine, FakeReplicas, pod, service


class Cluster:
    """An API and the state of a console, on a clock that the test advances."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.api = FakeApi(self.clock)
        self.replicas, self.machine = FakeReplicas(), FakeMachine()
        self.live = LiveSections(
            self.api, self.replicas, ConsoleHistory(), machine=self.machine and self.machine.view, namespace="default",
            clock=self.clock,
            rand=SeededRand(1),
        )  # fmt: skip

    async def pass_s(self, seconds: float) -> None:
        for _ in range(round(seconds * 10)):
            self.clock.advance(0.1)
            for _ in range(20):  # lets the tasks that woke do their work
                await asyncio.sleep(0)

    @property
    def written(self) -> int:
        return sum(kind == "Lease" for _, kind, _ in self.api.writes)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    made = Cluster()
    running = asyncio.create_task(made.live.run())
    yield made
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_writes_are_made_while_somebody_looks_and_their_object_goes_with_the_last(cluster: Cluster) -> None:
    await cluster.pass_s(2)
    assert cluster.written == 0
    with cluster.live.watched():
        await cluster.pass_s(2)
        assert 18 <= cluster.written <= 24
        assert cluster.api.peek(LEASE.as_type, NAME, "default") is not None
        assert cluster.live.sections()["serving"]["serves"] is True
    await cluster.pass_s(8)
    assert cluster.api.peek(LEASE.as_type, NAME, "default") is None
    written = cluster.written
    await cluster.pass_s(5)
    assert cluster.written == written

    cluster.api.put(node("node-1"))
    await cluster.pass_s(1)
    assert cluster.live.sections()["nodes"]["rows"] == []
    with cluster.live.watched():
        await cluster.pass_s(2)
        assert [row["name"] for row in cluster.live.sections()["nodes"]["rows"]] == ["node-1"]
        assert cluster.written > written


async def test_a_page_that_is_loaded_again_finds_everything_going_on(cluster: Cluster) -> None:
    with cluster.live.watched():
        await cluster.pass_s(1)
    await cluster.pass_s(2)
    with cluster.live.watched():
        await cluster.pass_s(10)
        assert cluster.api.peek(LEASE.as_type, NAME, "default") is not None
        longest_s = cluster.live.sections()["serving"]["longest_s"]
        assert longest_s == pytest.approx(0.1, abs=0.01)


async def test_after_the_last_of_several_pages_nothing_is_written(cluster: Cluster) -> None:
    for _ in range(2):
        with cluster.live.watched():
            await cluster.pass_s(1)
    await cluster.pass_s(6)
    written = cluster.written
    await cluster.pass_s(3)
    assert cluster.written == written


async def test_a_time_without_answers_is_the_longest_pause(cluster: Cluster) -> None:
    with cluster.live.watched():
        await cluster.pass_s(1)
        cluster.api.fail_next("patch", UnavailableError(Code.UNAVAILABLE, "no leader"), times=20)
        await cluster.pass_s(1.5)
        serving = cluster.live.sections()["serving"]
        assert serving["serves"] is False
        assert serving["waiting_s"] >= 1.4
        await cluster.pass_s(2)
        serving = cluster.live.sections()["serving"]
        assert serving["serves"] is True
        assert serving["longest_s"] == pytest.approx(2.1, abs=0.11)


async def test_who_may_not_write_is_told_so_and_asked_for_nothing_more_for_a_while(cluster: Cluster) -> None:
    cluster.api.fail_next("patch", ApiError(Code.PERMISSION_DENIED, "you may not"), times=1)
    with cluster.live.watched():
        await cluster.pass_s(3)
        serving = cluster.live.sections()["serving"]
        assert (serving["refused"], serving["serves"], cluster.written) == ("you may not", None, 0)
        await cluster.pass_s(4)
        serving = cluster.live.sections()["serving"]
        assert (serving["refused"], serving["serves"]) == ("", True)


async def test_a_full_store_does_not_serve_and_two_consoles_share_their_object(cluster: Cluster) -> None:
    with cluster.live.watched():
        await cluster.pass_s(1)
        cluster.api.fail_next("patch", ApiError(Code.RESOURCE_EXHAUSTED, "no space"), times=15)
        await cluster.pass_s(1.2)
        serving = cluster.live.sections()["serving"]
        assert (serving["refused"], serving["serves"]) == ("", False)
        await cluster.pass_s(1)
        cluster.api.fail_next("patch", NotFoundError(Code.NOT_FOUND, "deleted by the other"), times=1)
        await cluster.pass_s(0.5)
        serving = cluster.live.sections()["serving"]
        assert (serving["refused"], serving["serves"]) == ("", True)


async def test_a_failing_cloud_provider_is_a_problem(cluster: Cluster) -> None:
    status = ConfigMap(data={cloud.PROBLEM: "cloud.yaml has a typo"})
    status.metadata.name, status.metadata.namespace = cloud.NAME, cloud.NAMESPACE
    cluster.api.put(status)
    with cluster.live.watched():
        await cluster.pass_s(1)
        assert "cloud.yaml has a typo" in [row["reason"] for row in cluster.live.sections()["problems"]["rows"]]


class OneNamespace(FakeApi):
    """An API whose user may read only the namespace ``team``, and neither nodes nor namespaces."""

    async def list(self, kind: type[ObjT], *, namespace: str = "", **said: Any) -> ListResult[ObjT]:
        if namespace != "team":
            raise ApiError(Code.PERMISSION_DENIED, f"{info_of(kind).kind}: alice may not")
        return await super().list(kind, namespace=namespace, **said)


async def test_a_user_with_a_role_in_one_namespace_sees_it_once_it_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the page reported that there are no pods."""
    monkeypatch.setattr("tests.unit.qd.console.test_live.FakeApi", OneNamespace)
    cluster = Cluster()
    for namespace in ("team", "secret"):
        made = pod("web-1", "node-1")
        made.metadata.namespace = namespace
        cluster.api.put(made)
    running = asyncio.create_task(cluster.live.run())
    with cluster.live.watched():
        await cluster.pass_s(1)
        found = cluster.live.sections()
        assert found["access"]["refused"]["pods"] == "Pod: alice may not"
        assert found["nodes"]["pods"] == 0
        cluster.live.sections(Selection("team"))
        await cluster.pass_s(1)
        found = cluster.live.sections()
        assert (found["access"]["limited"], found["access"]["namespaces"]) == (True, ["team"])
        assert set(found["access"]["refused"]) == {"namespaces", "nodes"}
        (row,) = found["nodes"]["rows"]
        assert [each["name"] for each in row["pods"]["rows"]] == ["team/web-1"]
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


class CutOff(FakeApi):
    """An API whose first replica is isolated: its watches stay open and send nothing."""

    is_cut_off = True

    @asynccontextmanager
    async def watch(self, kind: type[ObjT], **said: Any) -> AsyncIterator[AsyncIterator[WatchEvent[ObjT]]]:
        async def silence() -> AsyncIterator[WatchEvent[ObjT]]:
            await asyncio.Event().wait()
            yield WatchEvent(WatchType.BOOKMARK, None, "0")

        if self.is_cut_off:
            yield silence()
        else:
            async with super().watch(kind, **said) as events:
                yield events


async def test_objects_do_not_stay_old_when_the_replica_that_is_watched_is_cut_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tests.unit.qd.console.test_live.FakeApi", CutOff)
    cluster = Cluster()
    running = asyncio.create_task(cluster.live.run())
    with cluster.live.watched():
        await cluster.pass_s(1)
        cluster.api.put(node("node-1"))
        assert isinstance(cluster.api, CutOff)
        cluster.api.is_cut_off = False
        await cluster.pass_s(16)
        assert [row["name"] for row in cluster.live.sections()["nodes"]["rows"]] == ["node-1"]
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_applications_are_not_judged_by_a_cut_off_replica_while_another_one_takes_the_writes(monkeypatch):
    """Regression: the watches stayed on the first replica, and the answer stayed Yes for up to 15 s."""
    monkeypatch.setattr("tests.unit.qd.console.test_live.FakeApi", CutOff)
    monkeypatch.setattr(CutOff, "pool", EndpointPool(["a", "b"], rand=SeededRand(1), first="a"), raising=False)
    cluster = Cluster()
    for one in (node("node-1"), *service("web", "web-1")):
        cluster.api.put(one)
    running = asyncio.create_task(cluster.live.run())
    with cluster.live.watched():
        await cluster.pass_s(1)
        assert cluster.live.sections()["applications"]["serve"] == "yes"
        cluster.api.put(service("web")[1])
        cluster.api.is_cut_off = False
        cluster.api.pool.failed("a")
        await cluster.pass_s(1)
        assert cluster.live.sections()["applications"]["serve"] != "yes"
        await cluster.pass_s(3)
        assert cluster.live.sections()["access"]["as_of_ms"] is None
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("may_write", [False, True])
async def test_a_named_leader_does_not_prove_that_the_objects_are_current(cluster, monkeypatch, may_write, is_frozen):
    """Regression: a user who may only read saw Yes as long as the replicas' status named a leader."""

    async def unanswered(*_, **__):
        await cluster.clock.sleep(60 if is_frozen else 0.1)
        raise UnavailableError(Code.UNAVAILABLE, "no leader")

    for one in (node("node-1"), *service("web", "web-1")):
        cluster.api.put(one)
    if not may_write:
        cluster.api.fail_next("patch", ApiError(Code.PERMISSION_DENIED, "you may not"), times=9)
    with cluster.live.watched():
        await cluster.pass_s(4)
        assert cluster.live.sections()["applications"]["serve"] == "yes"
        monkeypatch.setattr(cluster.api, "list", unanswered)
        await cluster.pass_s(2.5)
        assert cluster.live.sections()["applications"]["serve"] == "unknown"
        assert not cluster.live.sections()["serving"]["reads"]


async def test_without_a_majority_objects_are_as_of_the_last_write(cluster: Cluster) -> None:
    """Regression: a node that had died since the last write was shown as Ready."""
    for one in (node("node-1"), *service("web", "web-1")):
        cluster.api.put(one)
    assert cluster.live.sections()["applications"]["serve"] == "unknown"
    with cluster.live.watched():
        await cluster.pass_s(1)
        assert cluster.live.sections()["access"]["as_of_ms"] is None
        assert cluster.live.sections()["applications"]["serve"] == "yes"
        last_ms = cluster.clock.wall_ms()
        cluster.replicas.answer("r1", leader=None)
        cluster.api.fail_next("patch", UnavailableError(Code.UNAVAILABLE, "no leader"), times=40)
        await cluster.pass_s(3.5)
        assert abs(cluster.live.sections()["access"]["as_of_ms"] - last_ms) <= 2_000
        assert cluster.live.sections()["applications"]["serve"] == "unknown"
        await cluster.pass_s(2)
        assert cluster.live.sections()["access"]["as_of_ms"] is None


async def test_it_is_unknown_whether_applications_serve_while_no_controller_runs(cluster: Cluster) -> None:
    """Regression: the answer stayed Yes, although nothing would have noticed the death of a node."""
    for one in (node("node-1"), *service("web", "web-1")):
        cluster.api.put(one)

    def serve_without_the_manager_of(name: str) -> str:
        cluster.replicas.latest = [ReplicaAnswer(name, StatusResponse(name=name, manager="down"))]
        return str(cluster.live.sections()["applications"]["serve"])

    with cluster.live.watched():
        await cluster.pass_s(1)
        assert [serve_without_the_manager_of(name) for name in ("r1", "r2")] == ["yes", "unknown"]
        cluster.replicas.answer("r1", "r2", "r3", leader=None)
        cluster.replicas.view["external"] = True  # etcd answers the writes even without an elected replica
        assert cluster.live.sections()["applications"]["serve"] == "unknown"


async def test_a_service_is_not_down_because_its_endpoints_may_be_read_only_in_another_namespace(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    unrestricted = cluster.api.list

    async def restricted(kind: Any, *, namespace: str = "", **options: Any) -> Any:
        if info_of(kind).resource == "endpointslices" and namespace != "default":
            raise ApiError(Code.PERMISSION_DENIED, "forbidden")
        return await unrestricted(kind, namespace=namespace, **options)

    monkeypatch.setattr(cluster.api, "list", restricted)
    other, _ = service("db")
    other.metadata.namespace, other.spec.selector["app"] = "team", "db"
    for one in (*service("web", "web-1"), other):
        cluster.api.put(one)
    with cluster.live.watched():
        await cluster.pass_s(1)
        assert cluster.live.sections()["applications"]["why"] == "You may not read the endpoints of team/db."
        assert cluster.live.sections(Selection("default"))["applications"]["serve"] == "yes"


async def test_a_process_that_died_while_nobody_looked_did_not_die_when_the_page_opened(cluster: Cluster) -> None:
    with cluster.live.watched():
        await cluster.pass_s(1)
        cluster.machine.processes["r3"] = "stopped"
        await cluster.pass_s(1)
    await cluster.pass_s(8)
    cluster.machine.processes["r1"] = "stopped"
    with cluster.live.watched():
        await cluster.pass_s(1)
        assert [mark["what"] for mark in cluster.live.sections()["curves"]["marks"]] == ["r3 stopped"]


async def test_a_cluster_whose_majority_is_stopped_does_not_serve_even_just_after_a_write(cluster: Cluster) -> None:
    with cluster.live.watched():
        await cluster.pass_s(1)
        cluster.machine.processes |= {"r1": "stopped", "r3": "frozen"}
        cluster.replicas.answer("r2", leader=None)
        await cluster.pass_s(0.3)
        found = cluster.live.sections()
        assert found["serving"]["serves"] is False
        assert found["problems"]["rows"][0]["text"].startswith("no majority")
