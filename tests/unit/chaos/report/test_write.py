"""The three files in a run's folder have the same content, and none of them contains anything that a browser would
execute."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from chaos.history import Header, History, Mark, Recorder
from chaos.judge.verdict import Report, TrialReport, judge_history
from chaos.report import junit, matrix, targets_met, write_all
from chaos.report.page import page
from controlplane.base.clock import ManualClock
from controlplane.base.errors import ConfigError
from tests.unit.chaos.judge.verdict_support import played, tried
from tests.unit.chaos.report.parsed import parsed
from tests.unit.chaos.stories import SECOND

EVIL = "<script>alert('x')</script> $\\frac{1}{2}$ \x00"


def record(path: Path, history: History) -> None:
    with Recorder(path, Header("run", history.header.prefix, "2026-01-01T00:00:00Z", ["e1"]), ManualClock(1.0)) as file:
        for op in history.ops:
            file.op(op)
        for event in history.events:
            file.event(event)
        for listing in history.listings:
            file.listing(listing)
        for mark in history.marks:
            file._put("mark", mark)
        for at_s, leader, roles in ((1, "r1", {"r2": "follower"}), (2, "r2", {EVIL: "follower"})):
            seen = {"leader": leader, "term": at_s, "roles": {leader: "leader", **roles}}
            file._put("mark", Mark("isolate", 1, "seen", at_s * SECOND + at_s, seen))


def evil_run(folder: Path) -> None:
    history = tried(pods_restarted=2).history()
    history.marks = [
        replace(mark, detail={**mark.detail, "title": EVIL, "says": f"{EVIL} \ud800", "fault": EVIL, "victims": [EVIL]})
        for mark in history.marks
    ]
    history.ops[4] = replace(history.ops[4], outcome="fail", error=EVIL)
    history.ops[7] = replace(history.ops[7], key=EVIL)
    record(folder / "history.jsonl", history)
    (folder / "experiment.json").write_text(
        json.dumps({"title": EVIL, "seed": 7, "commit": EVIL, "machine": {"cpu": EVIL}})
    )
    (folder / "logs").mkdir()
    wall = "2023-11-14T22:13:20"
    (folder / "logs" / "r1.log").write_text(f"{wall}.500Z I x {EVIL}\nTraceback\n{wall}.900Z I x later\n")


def test_a_run_gets_json_junit_and_html(tmp_path: Path) -> None:
    record(tmp_path / "history.jsonl", tried().history())
    assert [path.name for path in write_all(tmp_path)] == ["report.json", "junit.xml", "report.html"]
    assert json.loads((tmp_path / "report.json").read_text())["verdict"] == "PASS"
    html = (tmp_path / "report.html").read_text()
    assert "no acknowledged write lost" in html
    assert html.count("<svg") == 5
    answer = html[html.index('class="tiles"') : html.index("What happened")]
    figures = re.findall(r'<dt>([^<]*)</dt><dd class="figure">([^<]*)<', answer)
    assert figures == [("Verdict", "PASS"), ("Writes lost", "0"), ("Longest pause", "0.03 s"), ("Requests failed", "0")]


def test_nothing_in_a_page_comes_from_elsewhere_and_only_its_own_script_runs(tmp_path: Path) -> None:
    evil_run(tmp_path)
    write_all(tmp_path)
    html = (tmp_path / "report.html").read_text()
    found = parsed(html)
    (script,) = [text for tag, _, text in found if tag == "script"]
    digest = b64encode(sha256(script.encode()).digest()).decode()
    (policy,) = [attributes["content"] for _, attributes, _ in found if "http-equiv" in attributes]
    assert policy == f"default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{digest}'"
    assert not [name for _, attributes, _ in found for name in attributes if name.startswith("on")]
    assert "&lt;script&gt;" in html
    for word in ("src=", "@import", "url(", "<link", "javascript:", "fetch(", "import "):
        assert word not in html, word
    ET.parse(tmp_path / "junit.xml")


def test_a_recording_of_an_earlier_release_still_gets_its_page(tmp_path: Path) -> None:
    golden = Path(__file__).parents[3] / "golden" / "0.1.0" / "history.jsonl"
    (tmp_path / "history.jsonl").write_bytes(golden.read_bytes())
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "r1.log").write_text("2026-01-01T00:00:00.000Z I said\n")
    write_all(tmp_path)
    html = (tmp_path / "report.html").read_text()
    assert "has no wall-clock time" in html
    assert "I said" in html


def test_the_page_says_what_the_experiment_does_in_its_own_words(tmp_path: Path) -> None:
    record(tmp_path / "history.jsonl", tried().history())
    experiments = [{"name": "isolate", "title": "Isolate", "description": "The leader is <alone>."}, {"name": "other"}]
    (tmp_path / "experiment.json").write_text(json.dumps({"title": "Isolate", "experiments": experiments}))
    write_all(tmp_path)
    assert "<b>Planned and expected: </b>The leader is &lt;alone&gt;.</p>" in (tmp_path / "report.html").read_text()


def test_every_invariant_of_every_trial_is_a_test_case() -> None:
    suites = ET.fromstring(junit(judge_history(tried(pods_restarted=2).history())).encode())
    by_name = {suite.get("name"): suite for suite in suites}
    trial = by_name["isolate"]
    assert trial.get("failures") == "1"
    (failure,) = trial.iter("failure")
    assert failure.text == "2 restarted"
    assert int(by_name["the whole history"].get("tests", "0")) > 5
    properties = {p.get("name"): p.get("value") for p in trial.iter("property")}
    assert properties == {"seed": "7", "title": "Isolate"}


def test_no_report_shows_an_unchecked_rule_as_passed(tmp_path: Path) -> None:
    during = {"samples": 9, "probes": {"the Service answers": {"asked": 9, "deviated": 3, "longest_s": 2.4}}}
    record(tmp_path / "history.jsonl", played(during=during, faults_left_out=2).history())
    write_all(tmp_path)
    report = json.loads((tmp_path / "report.json").read_text())
    findings = [*report["acts"][0]["findings"], *report["findings"]]
    unchecked = [one["rule"] for one in findings if not one["checked"]]
    assert {"steady state during", "a refused write has no effect"} < set(unchecked)
    assert [one["rule"] for one in findings if one["skipped"]] == unchecked
    assert [case.get("name") for case in ET.parse(tmp_path / "junit.xml").iterfind(".//testcase[skipped]")] == unchecked


def test_what_is_inconclusive_is_an_error_in_junit() -> None:
    assert 'type="INCONCLUSIVE"' in junit(judge_history(tried(fault=False).history()))


def test_a_history_without_operations_still_gets_a_page(tmp_path: Path) -> None:
    with Recorder(tmp_path / "history.jsonl", Header("run", "/p/", "now", ["e1"]), ManualClock()):
        pass
    write_all(tmp_path)
    assert "INCONCLUSIVE" in (tmp_path / "report.html").read_text()
    assert ET.parse(tmp_path / "junit.xml").find(".//testcase[@name='a trial was played']/error") is not None


def test_a_folder_without_a_history_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot read"):
        write_all(tmp_path)


def test_the_matrix_has_a_line_per_experiment() -> None:
    reports = [judge_history(made.history()) for made in (tried(), tried(pods_restarted=1), played("node-kill"))]
    lines = matrix(reports).splitlines()
    assert len(lines) == 3
    assert "FAIL 1/2" in lines[1]
    assert "0 of 126" in lines[1]
    assert "2.500 / 2.500 " in lines[2]
    assert lines[2].endswith("replaced 3 met")


def test_the_matrix_fits_a_wide_terminal_and_its_note_counts_the_bars() -> None:
    trials = [
        *_trials("snapshot-during-kill", 100.0, 20),
        *_trials("leader-kill", 0.2, 20),
        *_trials("node-kill", 0.2, 20),
    ]
    report = Report("run", trials, [])
    assert max(map(len, matrix([report]).splitlines())) <= 160
    assert "write gap 0.1 missed / 0.3 met" in matrix([report])
    # node-kill has no recovery time for its pods in these trials, so that target is not measured
    assert "1 of 2 met" in targets_met([report])


def test_the_note_of_the_matrix_says_that_requests_to_test_machines_are_not_retried() -> None:
    assert "the loads paths, on test machines, and urls do not retry" in targets_met([])


def _trials(name: str, gap_s: float, count: int) -> list[TrialReport]:
    (made,) = judge_history(tried().history()).trials
    served = replace(made.served, longest_write_gap_s=gap_s, http_requests=99_999)
    return [
        replace(made, experiment=name, n=n, served=served, observed={"leader_s": 10.0}) for n in range(1, count + 1)
    ]


def test_what_failed_in_many_trials_is_said_once_and_those_that_passed_are_folded(tmp_path: Path) -> None:
    history = tried().history()
    marks = history.marks[:-1]
    for n in range(2, 13):
        history.marks[-1:-1] = [
            replace(mark, n=n, detail={**mark.detail, "pods_restarted": 1} if mark.name == "observed" else mark.detail)
            for mark in marks
        ]
    html = page(history, judge_history(history))
    bad = html[html.index("Failed checks") : html.index("What happened")]
    assert bad.count("<tr>") + bad.count("<tr ") == 2
    assert "in 11 trials: #2, #3, #4, #5, #6 and 6 more" in bad
    assert "#2: 1 restarted" in bad
    assert "and 6 more</li>" in bad
    happened = html[html.index("What happened") : html.index("Moment by moment")]
    assert "PASS</span> 1 trial<" in happened


def test_the_page_has_bars_beside_budgets(tmp_path: Path) -> None:
    record(tmp_path / "history.jsonl", played("node-kill").history())
    write_all(tmp_path)
    html = (tmp_path / "report.html").read_text()
    assert "3.000 s met" in html
    assert "Speed targets" in html
    (target,) = json.loads((tmp_path / "report.json").read_text())["bars"]
    assert target == {
        "act": "node-kill", "number": "replaced", "statistic": "worst", "limit_s": 3.0, "measured_s": 2.5, "trials": 1,
        "met": True,
    }  # fmt: skip
