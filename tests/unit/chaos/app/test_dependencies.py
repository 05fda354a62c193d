"""The trials of dependencies: their choice, their length, their defects and their graph."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.app import dependencies
from chaos.app.plan import Conditions, PlannedTrial, experiment_of
from chaos.causes import AppResult
from chaos.cluster.observe import ObservedPod
from chaos.cluster.target import Target, TargetUrl, WorkloadName
from chaos.faults.dependency import liveness_wait_s
from chaos.faults.services import why_not_proxied
from chaos.judge.dependencies import Dependency
from chaos.judge.findings import Verdict
from chaos.report.dependencies import dependency_text, graph_lines, graph_picture
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from tests.fakes.api import FakeApi
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.chaos.faults.rig import cluster

WEB, API = "shop/deployment/web", "shop/deployment/api"
SOUND = Dependency(API, "shop/db", tried=True, hit=True, failing_urls=["/"], timeout_s=1, calls_per_s=20)
CIRCLE = [SOUND, Dependency(API, "shop/web", [WEB]), Dependency(WEB, "shop/api", [API])]


@pytest.mark.parametrize(
    ("seen", "defects"),
    [
        ({}, []),
        ({"restarts": 1, "recovery_s": 12}, []),
        ({"retries_per_s": 80}, []),
        ({"retries_per_s": 20, "calls_per_s": 0}, []),
        ({"retries_per_s": 200}, ["retry-storm"]),
        ({"timeout_s": None, "waited_s": 12}, []),
        ({"timeout_s": None, "waited_s": 12, "hanging_urls": ["/"]}, ["no-timeout"]),
        ({"liveness_kills": [{"workload": WEB, "container": "web"}]}, ["liveness-needs-dependency"]),
        ({"unrecovered": "/ still failed"}, ["no-recovery"]),
    ],
)
def test_failing_urls_are_not_a_defect_unless_the_caller_handles_the_fault_badly(
    seen: dict[str, Any], defects: list[str]
) -> None:
    assert list(replace(SOUND, **seen).defects()) == defects


def test_a_dependency_is_named_by_one_end_or_by_both() -> None:
    step = PlannedTrial("dependency", SOUND.subject)
    for subject in ("", "api", "db", "api:db", ":db", "deployment/api:shop/db", SOUND.subject):
        assert step.is_named(f"dependency:{subject}")
    for subject in ("web", "db:api", "api:web", "api:db:db"):
        assert not step.is_named(f"dependency:{subject}")


def test_a_trial_observes_indirect_callers_too() -> None:
    fault = experiment_of(PlannedTrial("dependency", SOUND.subject), Conditions(dependencies=CIRCLE)).method[0]
    assert list(fault.arguments["callers"]) == [API, WEB]


def test_a_fault_outlasts_the_initial_delay_and_the_threshold_of_a_liveness_probe() -> None:
    probe = {"initialDelaySeconds": 60, "periodSeconds": 10, "timeoutSeconds": 1, "failureThreshold": 3}
    pod = Pod(spec={"containers": [{"name": "api", "livenessProbe": probe}]})
    pod.status.containerStatuses.add(name="api").state.running.startedAt.seconds = 1000
    assert 31 < liveness_wait_s([pod], 2000) < 35
    assert 71 < liveness_wait_s([pod], 1020) < 75
    assert liveness_wait_s([Pod()], 0) == 0


def test_a_missing_timeout_is_reported_with_the_time_that_was_waited() -> None:
    assert "timeout: none within 12 s" in dependency_text(replace(SOUND, timeout_s=None, waited_s=12.2))


def test_a_graph_with_a_circle_gives_each_node_its_own_place() -> None:
    result = AppResult(Verdict.PASS, (), dependencies=CIRCLE)
    assert len({(box.get("x"), box.get("y")) for box in graph_picture(result).iter("rect")}) == 5
    assert graph_lines(result, 100)[-3:] == [WEB, "  └─▶ shop/api (deployment/api)", "      result: not tried"]


@pytest.mark.parametrize(
    ("spec", "why"),
    [
        ({"type": "ExternalName"}, "alias"),
        ({"clusterIP": "None"}, "headless"),
        ({"ports": [{"protocol": "UDP"}]}, "TCP"),
    ],
)
def test_a_service_that_bypasses_the_proxies_is_refused(spec: dict[str, Any], why: str) -> None:
    assert why in why_not_proxied(Service(spec={"ports": [{"port": 1}], **spec}))


async def test_a_service_without_a_call_is_named_unless_users_call_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dependencies, "unanswered_urls", AsyncMock())
    monkeypatch.setattr(dependencies, "SystemClock", JumpingClock)
    api, notes = FakeApi(), list[str]()
    for name in ("web", "db", "mail"):
        await api.create(Service(metadata={"name": name, "namespace": "default"}, spec={"ports": [{"port": 80}]}))
    urls = (TargetUrl("http://web/", service="default/web"), TargetUrl("tcp://mail:80", service="default/mail"))
    target = Target((WorkloadName("shop", "Deployment", "web"),), urls)
    watch = AsyncMock(tallies=[("node-1", WEB, "default/db")])
    assert await dependencies.find_dependencies(Mock(), api, target, watch, notes, ["default/web"]) == [
        Dependency(WEB, "default/db", [])
    ]
    assert notes[0].startswith("No call was seen to the Services default/mail. ")


@pytest.mark.quick
@pytest.mark.parametrize(
    ("workload", "restarts", "owner", "is_deleted"),
    [(WEB, 1, "ReplicaSet", True), (API, 1, "ReplicaSet", False), (WEB, 0, "ReplicaSet", False), (WEB, 1, "", False)],
)
async def test_only_restarted_pods_of_the_trial_that_a_controller_creates_again_are_replaced(
    tmp_path: Path, workload: str, restarts: int, owner: str, is_deleted: bool
) -> None:
    api = FakeApi()
    pod = Pod(metadata={"name": "a", "namespace": "shop", "uid": "a", "labels": {"pod-template-hash": "1"}})
    if owner:
        pod.metadata.ownerReferences.add(apiVersion="apps/v1", kind=owner, name="web-1", uid="set", controller=True)
    api.put(pod)
    on, _ = cluster(tmp_path, client=api)
    seen = ObservedPod("a", "a", "node-1", restarts, True, False, workload=workload)
    on.pods = SimpleNamespace(views=lambda: [seen], until=lambda *_: asyncio.sleep(0))
    await dependencies.replace_restarted(on, [WEB])
    assert (api.all(Pod) == []) == is_deleted
