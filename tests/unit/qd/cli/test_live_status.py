"""``qd status --watch`` as text, from the data of the console's page."""

from __future__ import annotations

from typing import Any

from controlplane.qd.cli.live_status import line, screen
from controlplane.qd.console.history import ConsoleHistory
from tests.unit.qd.console.rig import FakeReplicas


def sections(**serving: Any) -> dict[str, Any]:
    history = ConsoleHistory()
    for second in range(1, 5):
        history.acknowledged(float(second), 0.005 * second)
        history.reached(float(second), 10 * second * second)
    said = {"serves": True, "waiting_s": None, "longest_s": 0.17, "longest_at_ms": 1_000, "refused": ""}
    pods = {"rows": [{"ready": True}, {"ready": False}], "more": 1, "ready": 2}
    return {
        "serving": said | serving,
        "replicas": FakeReplicas().view,
        "nodes": {"rows": [{"name": "node-1", "status": "Ready", "pods": pods}]},
        "curves": {"marks": [{"at_ms": 1_000, "what": "r1 \x1b[31mdied"}], **history.curves(5.0)},
    }


def test_the_answer_comes_first_and_every_part_is_there() -> None:
    said = screen(sections())
    assert said.startswith("serves     yes\nleader     r2 in term 7\npause      0.17 s was the longest time")
    assert "* r2      leader     7      0" in said
    assert "node-1   Ready    2/3" in said
    writes = next(text for text in said.splitlines() if text.startswith("writes/s"))
    assert writes.endswith("▄▆█  at most 70")


def test_the_screen_shows_the_data_at_risk() -> None:
    found = sections()
    assert "\nat risk    the last 3 s\n" in screen(found)
    found["replicas"]["data_at_risk"] = None
    assert "\nat risk    unknown\n" in screen(found)


def test_a_cluster_that_does_not_serve_says_since_when() -> None:
    assert screen(sections(serves=False, waiting_s=3.2)).startswith("serves     no, for 3.2 s\n")
    assert line(sections(serves=None, longest_s=None)) == "serves=? leader=r2 longest_pause=?"


def test_what_is_old_and_why_nothing_answers_are_said() -> None:
    found = sections()
    found["access"] = {"as_of_ms": 1_000}
    found["replicas"]["trouble"] = {"kind": "unreachable", "says": "nothing listens at h1:1"}
    said = screen(found)
    assert said.startswith("unreachable: nothing listens at h1:1\nserves ")
    assert ":01: without a majority, newer changes are unknown\n\nNODE" in said


def test_what_others_named_does_not_act_on_the_terminal() -> None:
    assert "\x1b" not in screen(sections())
