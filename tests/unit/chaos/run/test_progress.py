"""The preliminary verdict of a run, from the part of its history that is already written."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from chaos.history import Header, History, Recorder
from chaos.run.progress import PreliminaryResult, RunProgress
from controlplane.base.clock import ManualClock
from tests.unit.chaos.judge.verdict_support import played
from tests.unit.chaos.stories import PREFIX, Story

WALL_S = 1_700_000_000


def written(path: Path, history: History) -> list[bytes]:
    """The lines of the history file, including their line ends."""
    path.parent.mkdir(parents=True)
    with Recorder(path, Header("run", PREFIX, "now", ["e1"]), ManualClock()) as file:
        for mark in history.marks[:1]:
            file._put("mark", mark)
        for op in history.ops:
            file.op(op)
        for mark in history.marks[1:]:
            file._put("mark", mark)
        for listing in history.listings:
            file.listing(listing)
    return path.read_bytes().splitlines(keepends=True)


def judged(history: History, path: Path) -> dict[str, Any]:
    so_far = PreliminaryResult()
    for line in written(path / "run" / "history.jsonl", history):
        so_far.take(json.loads(line))
    return so_far.view()


def states(view: dict[str, Any]) -> list[str]:
    return [check["state"] for check in view["checks"]]


def test_a_run_that_disturbs_nobody_holds_every_check_so_far(tmp_path: Path) -> None:
    view = judged(played().history(), tmp_path)
    assert (view["trial"], view["lost"], states(view)) == ("leader-kill", 0, ["good"] * 4)
    assert view["checks"][0]["says"] == "0 acknowledged writes lost, of 63 looked up so far"


def test_a_read_that_does_not_find_an_acknowledged_write_is_a_lost_one_at_once(tmp_path: Path) -> None:
    story = Story()
    story.mark("begin")
    story.steady(3)
    put = story.put()
    del story.rows[put.key]
    story.get(put.key)
    story.listings.clear()
    history = story.history()
    history.listings.clear()
    view = judged(history, tmp_path)
    assert (view["lost"], states(view)[0]) == (1, "bad")


def test_the_read_back_finds_what_no_reader_looked_for(tmp_path: Path) -> None:
    history = played().history()
    history.listings[-1].rows.pop()
    assert judged(history, tmp_path)["lost"] == 1


def test_what_a_restore_gives_up_on_purpose_is_not_lost(tmp_path: Path) -> None:
    story = Story()
    story.mark("begin", "disaster", budgets={"downtime": True})
    story.steady(3)
    story.snapshot_then(lost=4)
    story.steady(3)
    assert judged(story.history(), tmp_path)["lost"] == 0


def test_what_an_unconfirmed_restore_may_have_given_up_is_not_counted_as_lost(tmp_path: Path) -> None:
    story = Story()
    story.mark("begin")
    saved = story.put()
    story.put()
    story.mark("restore-unconfirmed", snapshot_revision=saved.revision)
    story.rows.clear()
    assert judged(story.history(), tmp_path)["lost"] == 1


def test_budgets_decide_and_what_did_not_hold_in_an_earlier_trial_stays(tmp_path: Path) -> None:
    story = Story()
    story.mark("begin", "first")
    story.put(outcome="fail", applied=False)
    so_far = PreliminaryResult()
    for line in written(tmp_path / "run" / "history.jsonl", story.history()):
        so_far.take(json.loads(line))
    assert "bad" in states(so_far.view())
    so_far.take({"t": "mark", "act": "second", "n": 2, "name": "begin", "detail": {"budgets": {"downtime": True}}})
    so_far.take({"t": "mark", "act": "second", "n": 2, "name": "deviated", "detail": {"what": "a probe", "text": "no"}})
    view = so_far.view()
    assert view["trial"] == "second #2"
    assert [check["says"] for check in view["checks"] if check["state"] == "bad"] == [
        "second #2: unexpected: a probe: no",
        "first: 1 of 1 operations failed",
    ]
    assert states(view)[1] == ""  # the experiment expects a pause


@pytest.fixture
def progress(tmp_path: Path) -> RunProgress:
    return RunProgress(tmp_path, ManualClock(wall_ms=WALL_S * 1000))


def test_a_run_is_followed_while_it_writes_and_its_verdict_shown_for_a_while(
    progress: RunProgress, tmp_path: Path
) -> None:
    assert progress.view() is None
    path = tmp_path / "chaos" / "2026-leader-kill" / "history.jsonl"
    lines = written(path, played().history())
    path.write_bytes(b"".join(lines[:5]) + lines[5][:20])
    os.utime(path, (WALL_S, WALL_S))
    first = progress.view()
    assert first is not None
    assert (first["trial"], first["verdict"], first["report"]) == ("leader-kill", "", "")
    with path.open("ab") as file:
        file.write(lines[5][20:] + b"".join(lines[6:]))
    os.utime(path, (WALL_S - 29, WALL_S - 29))
    second = progress.view()
    assert second is not None
    assert "of 63 looked up" in second["checks"][0]["says"]

    judged = path.with_name("report.json")
    judged.write_text('{"verdict"')  # a partly written file
    os.utime(judged, (WALL_S, WALL_S))
    assert (progress.view() or {})["verdict"] == ""
    judged.write_text('{"verdict": "PASS"}')
    os.utime(judged, (WALL_S, WALL_S))
    third = progress.view()
    assert third is not None
    assert (third["verdict"], third["report"]) == ("PASS", str(path.with_name("report.html")))
    os.utime(judged, (WALL_S - 3600, WALL_S - 3600))
    assert progress.view() is None
    progress.close()


def test_verdicts_of_earlier_runs_are_shown_the_latest_first(progress: RunProgress, tmp_path: Path) -> None:
    for name, report in (("2026-1", '{"verdict": "PASS"}'), ("2026-2", "{"), ("2026-3", '{"verdict": "FAIL"}')):
        path = tmp_path / "chaos" / name / "report.json"
        path.parent.mkdir(parents=True)
        path.write_text(report)
    path = tmp_path / "chaos" / "2026-4" / "history.jsonl"
    written(path, played().history())
    os.utime(path, (WALL_S, WALL_S))
    earlier = [(run["run"], run["verdict"]) for run in (progress.view() or {})["earlier"]]
    assert earlier == [("2026-3", "FAIL"), ("2026-2", "no readable verdict"), ("2026-1", "PASS")]
    progress.close()


def test_a_run_that_was_killed_is_not_under_way(progress: RunProgress, tmp_path: Path) -> None:
    path = tmp_path / "chaos" / "2026-leader-kill" / "history.jsonl"
    written(path, played().history())
    os.utime(path, (WALL_S - 60, WALL_S - 60))
    assert progress.view() is None


@pytest.mark.parametrize(
    "line",
    [
        b'{"t":"op"}\n',
        b'{"t":"mark","act":"a","n":1,"name":"begin","detail":{"budgets":{"new":1}}}\n',
        b'{"t":"op",\n',
        b'{"t":"mark","act":"a","n":1,"name":"begin","detail":[1]}\n',
    ],
)
def test_a_history_of_another_version_is_said_to_be_one_and_holds_up_nothing(
    progress: RunProgress, tmp_path: Path, line: bytes
) -> None:
    path = tmp_path / "chaos" / "2026-x" / "history.jsonl"
    path.parent.mkdir(parents=True)
    path.write_bytes(line)
    os.utime(path, (WALL_S, WALL_S))
    for _ in range(2):
        view = progress.view()
        assert view is not None
        assert "cannot be read" in view["checks"][0]["says"]
    progress.close()


@pytest.mark.parametrize("report", ["{}", "[]", "null"])
def test_a_report_without_a_verdict_does_not_end_the_console(
    progress: RunProgress, tmp_path: Path, report: str
) -> None:
    """Regression: ``qd console`` ended with a KeyError or a TypeError."""
    path = tmp_path / "chaos" / "2026-x" / "history.jsonl"
    written(path, played().history())
    path.with_name("report.json").write_text(report)
    for file in (path, path.with_name("report.json")):
        os.utime(file, (WALL_S, WALL_S))
    assert (progress.view() or {})["verdict"] == ""
    progress.close()
