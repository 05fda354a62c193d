"""The page's data about problems, nodes, pods, Services and events."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.qd.console.log_text import plain_log
from controlplane.qd.console.problems import WorkloadProblems, problems_view
from controlplane.qd.console.workload import EVERYTHING, JudgedObjects, Selection, workload_view
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import crashing, event, pod, service

NOW_S = 1_700_000_100


def view(*objects: Any, selection: Selection = EVERYTHING) -> dict[str, Any]:
    class Objects:
        def list(self, kind: type[Any]) -> list[Any]:
            return [one for one in objects if isinstance(one, kind)]

    problems = WorkloadProblems.find(Objects(), selection, NOW_S * 1000, {})
    return {**workload_view(Objects(), selection), "problems": problems_view([], None, problems, None)}


def test_what_fails_comes_first_among_many_healthy_pods() -> None:
    """Regression: seventy healthy pods hid two that crashed."""
    found = view(
        node("node-1"), *(pod(f"a{n}", "node-1") for n in range(70)), *(crashing(f"z{n}", "node-1") for n in (1, 2))
    )
    pods = found["nodes"]["rows"][0]["pods"]
    assert [row["name"] for row in pods["rows"][:3]] == ["default/z1", "default/z2", "default/a0"]
    assert (pods["more"], pods["ready"], pods["wrong"]) == (12, 70, 2)
    first, second = found["problems"]["rows"]
    assert (first["about"], second["about"]) == ("Pod z1 in default", "Pod z2 in default")
    assert first["status"] == "CrashLoopBackOff"
    assert first["reason"] == (
        "container app: waiting: CrashLoopBackOff: back-off 40s; before, ended with exit code 3; restarts: 4"
    )
    assert first["since_ms"] == 1_700_000_000_000


def test_pods_of_one_controller_that_fail_alike_share_a_row() -> None:
    pods = [crashing(f"web-{n:02}", "node-1", owner="web", at_s=NOW_S - n) for n in range(30)]
    (row,) = view(*pods, crashing("db", "node-1"))["problems"]["rows"][1:]
    assert (row["about"], len(row["pods"]), row["more"]) == ("ReplicaSet web in default", 10, 20)
    assert row["since_ms"] == (NOW_S - 29) * 1000


def test_a_node_that_does_not_serve_is_a_problem_and_keeps_its_place() -> None:
    lost = node("node-2")
    lost.status.conditions[0].status = "Unknown"
    lost.status.conditions[0].message = "the agent does not answer"
    lost.status.conditions[0].lastTransitionTime.seconds = 50
    found = view(node("node-1"), lost)
    (row,) = found["problems"]["rows"]
    assert (row["about"], row["reason"], row["since_ms"]) == ("Node node-2", "the agent does not answer", 50_000)
    assert [row["name"] for row in found["nodes"]["rows"]] == ["node-1", "node-2"]


def test_nodes_are_sorted_by_their_numbers_whatever_their_pods_do() -> None:
    """Regression: the nodes were shown as 3, 1, 2 while a pod of the third one failed."""
    names = ["m1.rack2.lan", "m1.rack10.lan", "m2.rack1.lan", "m10.rack1.lan"]
    found = view(*map(node, reversed(names)), crashing("db", names[2]))
    assert [row["name"] for row in found["nodes"]["rows"]] == names


def test_the_limit_of_nodes_omits_healthy_nodes_first() -> None:
    nodes = [node(f"node-{n}") for n in range(200)]
    nodes[150].status.conditions[0].status = "Unknown"
    found = view(*nodes, crashing("db", "node-199"))["nodes"]
    assert [row["name"] for row in found["rows"][-3:]] == ["node-47", "node-150", "node-199"]
    assert (found["count"], found["down"], found["more"], found["more_bad"]) == (200, 1, 150, 0)


def test_many_normal_events_do_not_hide_a_warning() -> None:
    warning = event("warning", "the disk is full", 1)
    warning.type = "Warning"
    found = view(warning, *(event(f"e{n}", "", 100 + n) for n in range(100)))
    assert [row["id"] for row in found["events"][-2:]] == ["default/e61", "default/warning"]
    assert found["event_counts"] == {"all": 101, "warnings": 1}


def test_a_pod_that_starts_is_no_problem_until_it_takes_long() -> None:
    for age_s, problems in ((5, 0), (60, 1)):
        starting = pod("web", "node-1", ready=False)
        starting.status.conditions[0].lastTransitionTime.seconds = NOW_S - age_s
        assert len(view(starting)["problems"]["rows"]) == problems


def test_a_pod_that_fits_no_node_says_why_at_once() -> None:
    waiting = pod("web", "", ready=False)
    waiting.status.phase = "Pending"
    waiting.status.conditions[0].lastTransitionTime.seconds = NOW_S
    waiting.status.conditions.add(
        type="PodScheduled", status="False", reason="Unschedulable", message="too little memory"
    )
    (row,) = view(waiting)["problems"]["rows"]
    assert (row["status"], row["reason"]) == ("Pending", "too little memory")


def test_a_failed_pod_that_was_replaced_is_a_problem_for_an_hour() -> None:
    for owner, age_s, problems in (("job", 60, 1), ("job", 7_200, 0), ("", 7_200, 1)):
        failed = crashing("once", "node-1", owner=owner, at_s=NOW_S - age_s)
        failed.status.phase = "Failed"
        assert len(view(failed)["problems"]["rows"]) == problems
    done = pod("done", "node-1", ready=False)
    done.status.phase = "Succeeded"
    assert view(done)["problems"]["rows"] == []


def test_a_selection_shows_a_namespace_or_what_has_a_text_and_counts_problems_elsewhere() -> None:
    other = crashing("web-9", "node-1")
    other.metadata.namespace = "team"
    objects = (node("node-1"), node("node-2"), pod("web-1", "node-1"), crashing("db", "node-2"), other, *service("web"))
    found = view(*objects, selection=Selection("team"))
    assert (found["nodes"]["pods"], found["problems"]["elsewhere"], found["services"]["rows"]) == (1, 1, [])
    found = view(*objects, selection=Selection(search="WEB"))
    assert [row["name"] for row in found["nodes"]["rows"]] == ["node-1"]
    assert (found["nodes"]["pods"], found["problems"]["elsewhere"], len(found["services"]["rows"])) == (2, 1, 1)
    assert view(*objects, selection=Selection(search="crashloop"))["nodes"]["pods"] == 2


def test_pods_are_shown_also_where_their_node_cannot_be_read() -> None:
    (row,) = view(pod("web", "node-7"))["nodes"]["rows"]
    assert (row["name"], row["serves"], len(row["pods"]["rows"])) == ("node-7", None, 1)


def test_an_external_name_is_the_target_of_its_service() -> None:
    made, _ = service("db")
    made.spec.type, made.spec.clusterIP, made.spec.externalName = "ExternalName", "", "db.example.com"
    (row,) = view(made)["services"]["rows"]
    assert row["targets"] == ["db.example.com"]


def test_pods_stand_at_their_node_and_those_without_one_wait() -> None:
    nodes = view(node("node-10"), node("node-2"), pod("b", "node-2", ready=False), pod("a", "node-2"), pod("c", ""))[
        "nodes"
    ]
    assert [row["name"] for row in nodes["rows"]] == ["node-2", "node-10"]
    unready, ready = nodes["rows"][0]["pods"]["rows"]
    assert unready.items() >= {"name": "default/b", "status": "Running", "ready": False, "finished": False}.items()
    assert ready.items() >= {"name": "default/a", "status": "Running", "ready": True, "finished": False}.items()
    assert [row["name"] for row in nodes["waiting"]["rows"]] == ["default/c"]
    assert (nodes["pods"], nodes["ready"]) == (3, 2)


def test_a_service_leads_to_its_ready_pods() -> None:
    (row,) = view(*service("web", "web-2", "web-1"))["services"]["rows"]
    assert (row["name"], row["address"]) == ("default/web", "127.64.0.9:80")
    assert (row["targets"], row["more"]) == (["web-1", "web-2"], 0)


def test_events_come_newest_first_and_long_messages_are_cut() -> None:
    first, second = view(event("old", "x" * 5_000, 1_000), event("new", "hello", 2_000))["events"]
    assert (first["message"], first["at_ms"], first["count"]) == ("hello", 2_000_000, 2)
    assert len(second["message"]) == 300


def test_of_everything_there_is_a_limit_and_the_rest_is_counted() -> None:
    many = [pod(f"web-{n}", "node-1") for n in range(1_000)]
    found = view(*(node(f"node-{n}") for n in range(200)), *many, *(event(f"e{n}", "") for n in range(1_000)))
    assert (len(found["nodes"]["rows"]), found["nodes"]["more"]) == (50, 150)
    pods = next(row["pods"] for row in found["nodes"]["rows"] if row["name"] == "node-1")
    assert (len(pods["rows"]), pods["more"], found["nodes"]["pods"]) == (60, 940, 1_000)
    assert len(found["events"]) == 40


@pytest.mark.parametrize(
    ("search", "names"),
    [
        ("ready", "good"),
        ("Not Ready", "crashes lost slow"),
        ("node is down", "lost"),
        ("failing", "crashes lost slow"),
        ("backoff", "crashes"),
        ("running", "good lost slow"),
    ],
)
def test_the_search_finds_pods_by_the_words_on_their_cards(search: str, names: str) -> None:
    pods = pod("good", "m1"), pod("slow", "m1", ready=False), crashing("crashes", "m1"), pod("lost", "m2")

    class Objects:
        def list(self, kind: type[Any]) -> list[Any]:
            return [one for one in (node("m1"), node("m2", ready=False), *pods) if isinstance(one, kind)]

    nodes = workload_view(Objects(), Selection(search=search), JudgedObjects.of(Objects(), NOW_S * 1000))["nodes"]
    found = sorted(one["name"] for row in nodes["rows"] for one in row["pods"]["rows"])
    assert found == [f"default/{name}" for name in names.split()]


def test_the_search_for_ready_finds_no_node_or_service_that_is_not_ready() -> None:
    objects = node("m1"), node("m2", ready=False), *service("web", "web-1"), *service("db")
    found = view(*objects, selection=Selection(search="ready"))
    assert [row["name"] for part in ("nodes", "services") for row in found[part]["rows"]] == ["m1", "default/web"]
    assert [row["name"] for row in view(*objects, selection=Selection(search="not ready"))["nodes"]["rows"]] == ["m2"]


def test_a_log_loses_its_terminal_commands_and_shows_other_control_characters() -> None:
    log = "\x1b[38;5;9mred\x1b(B\x1b[m \x1b]8;;file:a\x1b\\link\x1b]8;;\x07\t1%\r\x1b[2K2%\r\n\x00\x1b"
    assert plain_log(log) == "red link\t1%\n2%\n\\x00\\x1b"
