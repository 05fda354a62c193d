"""The result of an application's run as text, HTML, JUnit XML and JSON."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch
from xml.etree import ElementTree as ET

from chaos.causes import explain
from chaos.history import History, Mark
from chaos.judge.verdict import judge_history
from chaos.report import render, render_app, write_all
from tests.unit.chaos.causes.support import Run
from tests.unit.chaos.report.parsed import parsed

MARKUP = "<script>alert(1)</script>\x1b[2J"


def single_replica() -> History:
    run = Run().workload("web", "m1").workload("api", "m1", "m2")
    run.trial("kill", "shop/deployment/web", "web-0").fail(0, 4).pod(4, "web-0", restarts=1)
    run.trial("kill", "shop/deployment/api", "api-0").pod(1, "api-0", restarts=1)
    run.trial("drain", "m3").fail(3, 4, MARKUP)
    run.trial("unplug", "m1").fail(0, 6).pod(6, "web-1", node="m2", ready=True)
    run.history.marks.append(Mark("run", 1, "left-out", 0, {"items": ["Not played: restore:shop."]}))
    return run.finished()


def test_the_screen_has_a_row_for_each_fault_and_each_cause_once() -> None:
    history = single_replica()
    text = render(judge_history(history), history)
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert lines[:3] == [
        "FAULT SUBJECT DOWNTIME FAILED REQUESTS RESULT",
        "kill deployment/web 4.0 s 20 of 109 FAIL cause 1",
        "kill deployment/api none 0 of 109 PASS",
    ]
    assert lines.count("1. A single replica: deployment/web") == text.count("Change: spec.replicas: 2") == 1
    assert "2. Unknown cause" in lines
    assert "Note: Not played: restore:shop." in lines
    assert lines[-1] == "verdict: FAIL, the application survived 1 of 4 faults"
    assert "\x1b" not in text


def test_thirty_trials_with_many_causes_fit_one_screen() -> None:
    run, names = Run(), [f"service-with-a-very-long-name-that-fills-the-column-{n}" for n in range(15)]
    for n, name in enumerate(names):
        run.workload(name, "m1", strategy="Recreate", unprobed=f"container-{n}")
    for name in names:
        run.trial("kill", f"shop/deployment/{name}", f"{name}-0").fail(0, 8).pod(3, f"{name}-0", restarts=1)
    for name in names:
        run.trial("rollout", f"shop/deployment/{name}").end(f"{name}-0", 0.1, 1).fail(1, 3)
    history = run.finished()
    lines = render_app(judge_history(history), history).splitlines()
    assert len(lines) <= 40
    assert max(map(len, lines)) <= 100
    assert any(line.endswith("more in report.html") for line in lines)
    assert lines[-1].endswith("0 of 30 faults")


def test_all_files_have_the_causes_and_keep_an_applications_text_as_text(tmp_path: Path) -> None:
    history = single_replica()
    write_all(tmp_path, judge_history(history), history)
    trials = json.loads((tmp_path / "report.json").read_text())["app"]["trials"]
    assert [cause["id"] for trial in trials for cause in trial["causes"]] == [
        "single-replica", "unknown", "single-replica",
    ]  # fmt: skip
    suite = ET.parse(tmp_path / "junit.xml").getroot()[0]
    assert [suite.get(name) for name in ("tests", "failures", "skipped")] == ["5", "3", "1"]
    assert "Change: spec.replicas: 2" in suite.findtext("testcase/failure", "")
    elements = parsed((tmp_path / "report.html").read_text())
    assert ("h3", {}, "1. A single replica: deployment/web") in elements
    assert [tag for tag, _, _ in elements].count("script") == 1
    assert any(tag == "dd" and "<script>" in text for tag, _, text in elements)


def test_the_summary_excludes_faults_that_hit_no_pod_and_the_time_of_a_restore(tmp_path: Path) -> None:
    history = Run().workload("web", "m1").trial("drain", "m2").trial("restore", "shop").fail(0, 12).finished()
    lines = [" ".join(line.split()) for line in render_app(judge_history(history), history).splitlines()]
    assert lines[1:3] == ["drain m2 none 0 of 109 no pod hit", "restore shop planned - PASS"]
    assert "Judged: the status of GET http://shop.example/" in lines
    assert lines[-1] == "verdict: PASS, the application survived 1 of 1 faults; 1 more hit no pod"
    write_all(tmp_path, judge_history(history), history)
    elements = parsed((tmp_path / "report.html").read_text())
    assert [text for _, given, text in elements if given.get("class") == "figure"] == ["PASS", "0.0 s", "0"]
    assert next(text for tag, _, text in elements if tag == "h2") == "Your requests"


def test_the_verdict_says_if_only_ports_were_judged() -> None:
    history = Run().workload("db", "m1").trial("drain", "m1").finished()
    history.ops = [replace(op, key="tcp://db:5432") for op in history.ops]
    text = render_app(judge_history(history), history)
    assert "only that a port was open at tcp://db:5432" in text
    assert text.endswith("by open ports alone, it survived 1 of 1 faults")


def test_a_fault_of_an_idle_pod_is_skipped_in_junit_and_json(tmp_path: Path) -> None:
    history = Run().workload("web", "m1").trial("drain", "m1").finished()
    result = explain(judge_history(history), history)
    idle = replace(result, trials=[replace(result.trials[0], is_idle=True)])
    with patch("chaos.report.write.explain", return_value=idle), patch("chaos.report.text.explain", return_value=idle):
        write_all(tmp_path, judge_history(history), history)
    assert ET.parse(tmp_path / "junit.xml").getroot()[0].get("skipped") == "1"
    assert json.loads((tmp_path / "report.json").read_text())["app"]["trials"][0]["skipped"]
