"""Whether the applications serve, and the rows of workloads, autoscalers and Services."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.qd.console.autoscalers import autoscaler_row
from controlplane.qd.console.problems import WorkloadProblems
from controlplane.qd.console.workload import EVERYTHING, JudgedObjects, Selection, workload_view
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import MARKUP, autoscaler, crashing, deployment, pod, service

NOW_S = 1_700_000_100


def view(*objects: Any, selection: Selection = EVERYTHING, refused: Sequence[str] = ()) -> dict[str, Any]:
    class Objects:
        def list(self, kind: type[Any]) -> list[Any]:
            return [one for one in objects if isinstance(one, kind)]

    judged = JudgedObjects.of(Objects(), NOW_S * 1000, refused)
    problems = WorkloadProblems.find(Objects(), selection, NOW_S * 1000, {}, judged)
    return {
        **workload_view(Objects(), selection, judged),
        "problems": [f"{one.about}: {one.status}" for one in problems.findings],
        "elsewhere": problems.elsewhere,
    }


def verdict(found: dict[str, Any]) -> tuple[str, str]:
    return found["applications"]["serve"], found["applications"]["why"]


def test_the_verdict_names_its_evidence() -> None:
    found = view(*deployment("web", 2), *service("web", "web-1", "web-2"))
    assert verdict(found) == ("yes", "1 Service and 1 workload are ready.")
    assert "not by requests" in found["applications"]["evidence"]
    assert found["problems"] == []


def test_the_service_of_the_api_is_not_an_application() -> None:
    assert verdict(view(*service("kubernetes", "r1")))[0] == "none"


def test_a_service_without_a_ready_endpoint_is_down_even_if_pods_are_ready() -> None:
    mistyped, _ = service("web")
    mistyped.spec.selector["app"] = "wbe"
    found = view(*deployment("web", 2), mistyped)
    assert verdict(found) == ("no", "Down: web.")
    assert found["problems"] == ["Service web in default: no ready endpoint"]
    assert found["services"]["rows"][0]["reason"] == "its selector matches no running pod"
    assert verdict(view(mistyped, *service("db", "db-1"))) == ("partly", "Down: web.")


def test_a_service_whose_named_port_no_pod_has_is_down() -> None:
    made, endpoints = service("web", "web-1")
    made.spec.selector["app"], made.spec.ports[0].targetPort.strVal = "web", "htpp"
    assert verdict(view(made, endpoints))[0] == "no"
    endpoints.ports.add(port=8080)
    assert verdict(view(made, endpoints))[0] == "yes"


def test_an_endpoint_that_is_published_although_its_pod_crashes_does_not_serve() -> None:
    assert verdict(view(*service("db", "db-1"), crashing("db-1", "node-1")))[0] == "no"


def test_pods_on_a_failed_node_do_not_serve_although_they_are_still_marked_as_ready() -> None:
    lost = node("node-1")
    lost.status.conditions.add(type="Suspect", status="True")
    web, first, second = deployment("web", 2)
    assert verdict(view(lost, web, first, second))[0] == "no"
    second.spec.nodeName = "node-2"
    found = view(lost, node("node-2"), web, first, second)
    assert verdict(found) == ("yes", "With too few pods: web.")
    assert found["nodes"]["rows"][0]["pods"]["rows"][0]["says"] == "node is down"


def test_an_application_that_is_scaled_to_zero_is_not_down() -> None:
    made, _ = service("web")
    made.spec.selector["app"] = "web"
    found = view(made, *deployment("web", 0))
    assert (verdict(found)[0], found["problems"]) == ("none", [])


def test_the_verdict_is_unknown_if_the_user_may_not_read_the_evidence() -> None:
    found = view(service("web")[0], *deployment("web", 1), refused=["endpointslices"])
    assert (verdict(found), found["problems"]) == (("unknown", "You may not read endpointslices."), [])


def test_a_failing_workload_outside_the_selection_is_counted() -> None:
    found = view(*service("web", "web-1"), *service("db"), selection=Selection(search="web"))
    assert found["elsewhere"] == 1


def test_a_search_does_not_change_the_verdict() -> None:
    """Regression: a search for a pod's name turned the verdict into None."""
    objects = (*deployment("web", 1), *service("web", "web-1"), *service("db"))
    for search in ("web-1", "web", "nothing"):
        assert verdict(view(*objects, selection=Selection(search=search))) == ("partly", "Down: db.")


def test_each_kind_of_workload_has_a_row() -> None:
    database, agents, job = StatefulSet(), DaemonSet(), Job()
    for name, one in (("db", database), ("agent", agents), ("import", job)):
        one.metadata.name, one.metadata.namespace = name, "default"
    database.spec.replicas, database.status.readyReplicas, database.status.updatedReplicas = 3, 3, 1
    agents.status.desiredNumberScheduled, agents.status.numberReady, agents.status.updatedNumberScheduled = 3, 2, 3
    job.status.succeeded = 1
    job.status.conditions.add(type="Complete", status="True")
    rows = view(database, agents, job, *deployment("web", 2))["workloads"]["rows"]
    assert [(row["kind"], row["ready"], row["wanted"], row["status"]) for row in rows] == [
        ("DaemonSet", 2, 3, "waiting for pods"),
        ("StatefulSet", 3, 3, "updating"),
        ("Job", 1, 1, "complete"),
        ("Deployment", 2, 2, "ready"),
    ]


def test_a_workload_that_cannot_create_pods_is_a_problem() -> None:
    web, *_ = deployment("web", 2)
    web.status.readyReplicas = 0
    assert view(web)["problems"] == ["Deployment web in default: no pod is ready"]
    web.status.conditions.add(type="ReplicaFailure", status="True", reason="FailedCreate", message="exceeded quota")
    assert view(web)["problems"] == ["Deployment web in default: FailedCreate"]


@pytest.mark.parametrize(("age_s", "problems"), [(60, 1), (7_200, 0)])
def test_a_failed_job_is_a_problem_for_an_hour(age_s: int, problems: int) -> None:
    job = Job()
    failed = job.status.conditions.add(type="Failed", status="True", reason="BackoffLimitExceeded")
    failed.lastTransitionTime.seconds = NOW_S - age_s
    found = view(job, pod("other", "node-1"))
    assert (len(found["problems"]), found["workloads"]["rows"][0]["state"]) == (problems, "bad")


def test_the_limit_of_a_table_hides_no_failure() -> None:
    healthy = [one for n in range(100) for one in service(f"a{n}", "web-1")]
    found = view(*healthy, *(one for n in range(60) for one in service(f"z{n}")))
    assert {row["state"] for row in found["services"]["rows"]} == {"bad"}
    assert (found["services"]["more"], found["services"]["more_bad"], len(found["problems"])) == (110, 10, 60)


ACTIVE = ("ScalingActive", "True", "ValidMetricFound")


@pytest.mark.parametrize(
    ("condition", "state", "status", "is_problem"),
    [
        (("ScalingLimited", "False", "DesiredWithinRange"), "good", "steady", False),
        (("ScalingLimited", "True", "TooFewReplicas"), "good", "at its minimum", False),
        (("ScalingLimited", "True", "TooManyReplicas"), "unsure", "at its maximum", True),
        (("AbleToScale", "True", "ScaleDownStabilized"), "good", "waiting to scale down", False),
        (("AbleToScale", "False", "FailedGetScale"), "bad", "cannot scale", True),
        (("ScalingActive", "False", "AmbiguousSelector"), "bad", "cannot scale", True),
        (("ScalingActive", "False", "ScalingDisabled"), "", "off", False),
    ],
)
def test_an_autoscaler_says_why_it_does_not_follow_the_load(
    condition: tuple[str, str, str], state: str, status: str, is_problem: bool
) -> None:
    row = autoscaler_row(autoscaler("web", ACTIVE, condition), NOW_S * 1000)
    assert (row["state"], row["status"], row["is_problem"]) == (state, status, is_problem)


def test_a_broken_autoscaler_shows_its_reason_and_no_old_value() -> None:
    row = autoscaler_row(autoscaler("web", ("ScalingActive", "False", "FailedGetResourceMetric")), NOW_S * 1000)
    assert row["reason"] == f"FailedGetResourceMetric: {MARKUP}"
    assert (row["min"], row["max"], row["metrics"]) == (1, 5, [{"name": "cpu", "current": None, "target": "50 %"}])


def test_an_autoscaler_at_its_minimum_does_not_wait_to_scale_down() -> None:
    made = autoscaler("web", ACTIVE, ("AbleToScale", "True", "ScaleDownStabilized"))
    made.spec.minReplicas = 2
    assert autoscaler_row(made, NOW_S * 1000)["status"] == "at its minimum"


def test_a_new_autoscaler_may_wait_for_its_first_measurements() -> None:
    made = autoscaler("web", ("ScalingActive", "False", "FailedGetResourceMetric"))
    made.metadata.creationTimestamp.seconds = NOW_S - 10
    assert (view(made)["autoscalers"]["rows"][0]["status"], view(made)["problems"]) == ("not measured yet", [])


def test_each_metric_gets_its_own_value_if_another_one_is_missing() -> None:
    made = autoscaler("web")
    made.status.currentMetrics[0].Clear()
    wanted, found = made.spec.metrics.add(type="External").external, made.status.currentMetrics.add(type="External")
    wanted.metric.name = found.external.metric.name = "queue"
    wanted.target.averageValue.string, found.external.current.averageValue.string = "30", "12500m"
    row = autoscaler_row(made, NOW_S * 1000)
    assert row["metrics"] == [
        {"name": "cpu", "current": None, "target": "50 %"},
        {"name": "queue per pod", "current": "12.5", "target": "30"},
    ]
    assert row["status"] == "a metric is missing"


def test_a_misspelled_type_in_the_status_of_an_autoscaler_does_not_break_the_page() -> None:
    """The API does not validate the metrics in a status."""
    made = autoscaler("web", ACTIVE)
    made.status.currentMetrics[0].type = "resource"
    assert autoscaler_row(made, NOW_S * 1000)["status"] == "a metric is missing"
