"""A replica shows the problems that it knows in its status, and in the metric of the alert rules."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from controlplane.api.flow.report import CallerLoad
from controlplane.base.clock import ManualClock
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.published import publish_request
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.ingresses import CONTROLLER, INGRESS_CLASSES, INGRESSES, OLD_CLASS
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RangeResponse
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica.diagnosis import ReplicaDiagnosis
from tests.unit.api.support import Cluster
from tests.unit.controllers.objects import node
from tests.unit.node.virtual import VirtualClock
from tests.unit.qd.console.rig import crashing


async def test_published_findings_and_the_leaders_findings_about_objects_reach_the_metric() -> None:
    store, clock, registry = await Cluster().start(), VirtualClock(), CollectorRegistry()
    role = SimpleNamespace(role="leader")
    objects = {Node: [node("node-1")], Pod: [crashing(f"web-{n}", "node-1", owner="web") for n in range(300)]}
    ours = Unstructured(metadata={"name": "ours"})
    set_fields(ours, {"spec": {"controller": CONTROLLER}})
    admin = Unstructured(metadata={"annotations": {OLD_CLASS: "ours", "nginx.org/basic-auth-secret": "users"}})
    objects |= {INGRESSES: [admin], INGRESS_CLASSES: [ours]}

    def status() -> StatusResponse:
        diagnosis.add_to(made := StatusResponse(name="r1", leader="r1"))
        return made

    async def problems_after(seconds: float) -> dict[str, float]:
        await clock.run_for(seconds)
        (metric,) = (one for one in registry.collect() if one.name == "quarterdeck_problems")
        return {one.labels["cause"]: one.value for one in metric.samples}

    diagnosis = ReplicaDiagnosis(
        SimpleNamespace(kv=store.kv, status=status, group=SimpleNamespace(status=lambda: role)),
        SimpleNamespace(of=lambda kind: SimpleNamespace(list=lambda: objects[kind])),
        SimpleNamespace(noisiest=lambda _: []),
        registry, heartbeat_s=0.05, clock=clock, api_clock=clock,
    )  # fmt: skip
    registry.register(diagnosis)
    overdue = ClusterFinding("backup_overdue", "no backup today", "Make one", since_ms=clock.wall_ms() + 60_000)
    await store.kv.put(publish_request("backup", [overdue]))
    running = asyncio.create_task(diagnosis.run())
    try:
        assert await problems_after(6) == {"pod_crashing": 300, "ingress_refused": 1}
        role.role = "follower"
        assert await problems_after(60) == {"backup_overdue": 1}
        assert [ClusterFinding.from_message(one) for one in status().findings] == [overdue]
        await store.kv.put(publish_request("backup", []))
        assert await problems_after(6) == {}
        await store.kv.put(PutRequest(key=b"/quarterdeck/findings/other", value=b"\xff"))
        assert await problems_after(6) == {"key_damaged": 1}
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_replica_reads_the_published_findings_when_it_starts() -> None:
    clock = VirtualClock()
    diagnosis = leader_with(list, clock)
    stored = publish_request("address", [ClusterFinding("address_missing", "no holder", "Start one")])
    diagnosis._backend.kv.range = AsyncMock(return_value=RangeResponse(kvs=[{"value": stored.value}]))
    await run_for(diagnosis, clock, 0.1)
    diagnosis.add_to(status := StatusResponse(name="r1"))
    assert [one.cause for one in status.findings] == ["address_missing"]


def leader_with(pods, clock: VirtualClock, callers=()) -> ReplicaDiagnosis:
    """The diagnosis of a leader whose cache of pods is the function ``pods``."""

    async def nothing_published(*_, **__) -> RangeResponse:
        return RangeResponse()

    group = SimpleNamespace(status=lambda: SimpleNamespace(role="leader"))
    return ReplicaDiagnosis(
        SimpleNamespace(kv=SimpleNamespace(range=nothing_published), group=group),
        SimpleNamespace(of=lambda kind: SimpleNamespace(list=pods if kind is Pod else list)),
        SimpleNamespace(noisiest=lambda _: callers),
        CollectorRegistry(), heartbeat_s=0.05, clock=clock, api_clock=clock,
    )  # fmt: skip


async def run_for(diagnosis: ReplicaDiagnosis, clock: VirtualClock, seconds: float) -> None:
    running = asyncio.create_task(diagnosis.run())
    await clock.run_for(seconds)
    assert not running.done()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


@pytest.mark.provokes("event=diagnosis_failed")
async def test_a_defect_in_the_rules_is_logged_and_does_not_stop_the_replica(caplog) -> None:
    clock = VirtualClock()
    await run_for(leader_with(lambda: [None], clock), clock, 11)
    assert caplog.text.count("event=diagnosis_failed") == 2


async def test_the_leader_examines_a_large_cluster_less_often(monkeypatch) -> None:
    monkeypatch.setattr("controlplane.replica.diagnosis._OBJECTS_PER_PERIOD", 10)
    clock, looks = VirtualClock(), []

    def pods() -> list[Pod]:
        looks.append(clock.monotonic())
        return [Pod()] * 30

    await run_for(leader_with(pods, clock), clock, 41)
    assert len(looks) == 2


async def test_a_slow_examination_of_pods_leaves_time_to_other_tasks(monkeypatch) -> None:
    clock, seconds_per_pod, examined = ManualClock(), 0.001, []

    def of_pods(pods, _now_ms):
        clock.advance(seconds_per_pod * len(pods))
        examined.extend(pods)
        return []

    monkeypatch.setattr("controlplane.diagnosis.workload.of_pods", of_pods)
    diagnosis = leader_with(lambda: [Pod()] * 1_000, clock)
    examining, longest_s = asyncio.create_task(diagnosis._examine_workload()), 0.0
    while not examining.done():
        before_s = clock.monotonic()
        await asyncio.sleep(0)
        longest_s = max(longest_s, clock.monotonic() - before_s)
    assert longest_s < 0.05
    await diagnosis._examine_workload()
    assert len(examined) == 1_000


def test_invalid_bytes_in_a_url_or_a_file_name_do_not_break_the_status() -> None:
    diagnosis = leader_with(list, VirtualClock(), [CallerLoad("eve", "get /\udcff", "all", "low")])
    diagnosis.sources.append(lambda: [ClusterFinding("backup_failed", "cannot read \udcff", "Rename it")])
    diagnosis.add_to(status := StatusResponse(name="r1"))
    assert (status.callers[0].operation, status.findings[0].what) == ("get /\\udcff", "cannot read \\udcff")
