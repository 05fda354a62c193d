"""The verdict, the reports and the roles."""

from __future__ import annotations

import dataclasses
import xml.etree.ElementTree as ET

import pytest
import yaml

from controlplane.testing.operators.faults import FaultPoint
from controlplane.testing.operators.records import Discrepancy, Harm, TimelineMark
from controlplane.testing.operators.report import finding_text, replay_command, summary_text
from controlplane.testing.operators.report_files import html_report, junit_report
from controlplane.testing.operators.results import OperatorFinding, SweepResult, TrialStatus
from controlplane.testing.operators.role import permissions_in, roles_yaml
from controlplane.testing.operators.scenario import Scenario, ScenarioStep
from tests.unit.testing.operators.support import call, run, state

REPLAY = replay_command(["qd", "operator", "test"], ["./manager"])
POINTS = [FaultPoint("create", 1, "crash", f"create/Pod/{name}") for name in ("a-*", "b", "c")]
HOSTILE = "<script>\x1b[2J\x00"


def failed() -> SweepResult:
    calls = [call("create", "Pod/a-x", code=0, at_s=1.0)]
    record = run(state({}), calls=calls, marks=[TimelineMark(2.0, "fault", "killed")], log=HOSTILE)
    wrong = [Discrepancy(1, "", "Secret/a is missing"), Discrepancy(2, "", HOSTILE)]
    finding = OperatorFinding(Scenario("create", (ScenarioStep("apply", "Page/a"),)), POINTS[0], record, wrong)
    statuses = (TrialStatus.FOUND, TrialStatus.PASSED, TrialStatus.NOT_TRIED)
    return SweepResult([finding], dict(zip(POINTS, statuses, strict=True)), has_learned=True)


def test_a_finding_has_a_sentence_a_marked_timeline_and_a_replay() -> None:
    text = finding_text(1, failed().findings[0], REPLAY)
    assert "When the operator crashes after `create Pod/a-*`, Secret/a is missing." in text
    assert text.index("create Pod/a-x -> no answer, stored") < text.index(">>> FAULT: killed")
    assert "Replay: qd operator test --replay 'create:1:crash:create/Pod/a-*' -- ./manager" in text
    assert "\x1b" not in text


def test_the_summary_lists_the_untried_trials() -> None:
    assert f"Not tried: {POINTS[2]}" in summary_text(failed())


def test_text_from_the_operator_stays_text_in_html() -> None:
    assert "<script>" not in html_report(failed(), REPLAY)


def test_junit_has_a_case_for_each_trial() -> None:
    (suite,) = ET.fromstring(junit_report(failed(), REPLAY))
    assert [suite.get(name) for name in ("tests", "failures", "skipped")] == ["3", "1", "1"]


@pytest.mark.parametrize(
    ("statuses", "code"),
    [
        ([TrialStatus.PASSED, TrialStatus.NOT_TRIED], 0),
        ([TrialStatus.NOT_REACHED, TrialStatus.NOT_TRIED], 2),
        ([TrialStatus.PASSED, TrialStatus.FAILED], 2),
        ([], 2),
    ],
)
def test_passing_needs_a_trial_that_has_passed_and_none_that_could_not_run(statuses, code) -> None:
    assert SweepResult(trials=dict(zip(POINTS, statuses, strict=False)), has_learned=True).exit_code == code


def test_there_is_no_pass_before_all_scenarios_are_learned() -> None:
    result = SweepResult(trials={POINTS[0]: TrialStatus.PASSED})
    assert result.exit_code == 2
    assert "other scenarios were not learned" in summary_text(result)


def test_a_trial_that_looks_wrong_prevents_a_pass_if_the_budget_allowed_no_finding() -> None:
    trials = dict(zip(POINTS, (TrialStatus.PASSED, TrialStatus.UNDECIDED), strict=False))
    hurried = SweepResult(trials=trials, has_learned=True, is_hurried=True)
    assert (hurried.exit_code, SweepResult(trials=trials, has_learned=True).exit_code) == (2, 0)
    assert "raise --budget or lower --patience" in summary_text(hurried)


LOSS = Discrepancy(-1, "", "Secret/b is being deleted, but should stay", harm=Harm.LOST_DATA)


def test_lost_data_is_listed_first_and_html_has_no_backticks() -> None:
    result = failed()
    result.findings.append(dataclasses.replace(result.findings[0], point=POINTS[1], discrepancies=[LOSS]))
    for report in (summary_text(result), page := html_report(result, REPLAY)):
        assert report.index("most harmful first") < report.index("Finding 2, lost data")
        assert report.index("Finding 2, lost data") < report.index("Finding 1, malfunction")
    assert page.index('href="#1"') < page.index("<section>")
    assert "`" not in page


def test_every_report_has_the_warnings_and_a_pass_mentions_them() -> None:
    result = SweepResult(trials={POINTS[0]: TrialStatus.PASSED}, has_learned=True, warnings=["Pod/a stays Pending"])
    for report in (summary_text(result), html_report(result, REPLAY), junit_report(result, REPLAY)):
        assert "Without faults, Pod/a stays Pending." in report
        assert "PASS: no finding, but 1 warning about the runs without faults" in report


@pytest.mark.parametrize("is_replay", [False, True])
def test_an_undecided_loss_of_data_is_shown_and_prevents_a_pass(is_replay: bool) -> None:
    trials = dict(zip(POINTS, (TrialStatus.PASSED, TrialStatus.UNDECIDED), strict=False))
    result = SweepResult(trials=trials, has_learned=True, unconfirmed={POINTS[1]: [LOSS]}, is_replay=is_replay)
    assert result.exit_code == 2
    for report in (summary_text(result), html_report(result, REPLAY), junit_report(result, REPLAY)):
        assert f"{POINTS[1]}: {LOSS.text} (lost data)" in report
        assert ("--replay" in report) is not is_replay


def test_the_same_effect_on_another_replica_is_the_same_finding() -> None:
    first, second, other = (
        dataclasses.replace(failed().findings[0], discrepancies=[Discrepancy(1, f"Pod/{name} exists", "")])
        for name in ("db-0", "db-1", "web-0")
    )
    assert first.is_like(second)
    assert not first.is_like(other)


def test_a_missing_and_a_leaked_object_are_two_findings() -> None:
    missing, leaked = (
        dataclasses.replace(failed().findings[0], discrepancies=[Discrepancy(1, "Secret/a exists", "", harm=harm)])
        for harm in (Harm.MISSING_OBJECT, Harm.LEAKED_OBJECT)
    )
    assert not missing.is_like(leaked)


def test_lost_data_does_not_hide_that_another_object_is_missing_in_one_trial_and_leaked_in_another() -> None:
    missing, leaked = (
        dataclasses.replace(failed().findings[0], discrepancies=[LOSS, Discrepancy(1, "Pod/a exists", "", harm=harm)])
        for harm in (Harm.MISSING_OBJECT, Harm.LEAKED_OBJECT)
    )
    assert not missing.is_like(leaked)


def claim_finding(trial: str, *calls, key: str = "Claim/db-0 exists") -> OperatorFinding:
    record = run(state({}), calls=list(calls), marks=[TimelineMark(1.0, "fault", "")])
    return OperatorFinding(Scenario("s", ()), FaultPoint.parse(trial), record, [Discrepancy(1, key, "")])


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        (claim_finding("s:1:lost-answer:delete/Claim/db-0"), True),
        (claim_finding("t:3:crash:delete/Claim/db-1", key="Claim/db-1 exists"), True),
        (claim_finding("s:1:stale-list=end-of-1:Page", call("delete", "Claim/db-0", at_s=2.0)), True),
        (claim_finding("s:1:stale-list=end-of-1:Page", call("delete", "Claim/db-0", at_s=0.5)), False),
        (claim_finding("s:1:stale-list=end-of-1:Page", call("create", "StatefulSet/db", at_s=2.0)), False),
        (claim_finding("s:1:crash:update/Page/a", call("delete", "Claim/db-0", at_s=2.0)), False),
        (claim_finding("s:1:crash:delete/Claim/db-0", key="Claim/db-0 spec.size"), False),
        (claim_finding("s:1:crash:delete/Claim/db-0", key="Claim/web-0 exists"), False),
    ],
)
def test_two_faults_show_one_bug_if_the_difference_and_the_request_are_the_same(other, is_same: bool) -> None:
    first = claim_finding("s:1:two-leaders:delete/Claim/db-0")
    assert (first.is_like(other), other.is_like(first)) == (is_same, is_same)


def test_refused_requests_for_different_kinds_show_different_bugs() -> None:
    create, get, other = (claim_finding(f"s:1:refused=500:{one}") for one in ("create/Pod/a", "get/Pod/a", "list/Node"))
    assert create.is_like(get)
    assert not create.is_like(other)


def test_every_report_has_a_replay_for_each_fault_of_a_finding() -> None:
    result = failed()
    lost = FaultPoint("create", 1, "lost-answer", "create/Pod/b")
    result.findings[0].also += [POINTS[1], lost]
    assert finding_text(1, result.findings[0], REPLAY).startswith("FINDING 1 (crash, lost-answer): ")
    for report in (summary_text(result, REPLAY), html_report(result, REPLAY), junit_report(result, REPLAY)):
        assert REPLAY(POINTS[0]) in report
        assert REPLAY(lost) in report
        assert REPLAY(POINTS[1]) not in report


def test_an_invalid_write_without_faults_prevents_a_pass_but_no_finding() -> None:
    result = SweepResult(trials={POINTS[0]: TrialStatus.PASSED}, has_learned=True, invalid_write="`create Pod/a`")
    assert (result.exit_code, dataclasses.replace(result, findings=failed().findings).exit_code) == (2, 1)
    assert "NO VERDICT: even without faults, the API refuses `create Pod/a` as invalid" in summary_text(result)


def test_requests_across_namespaces_need_a_cluster_role_and_are_not_repeated_in_the_role() -> None:
    calls = [call("list", "Pod", namespace=""), call("list", "Pod"), call("patch", "Secret/a", code=201)]
    cluster_role, role = yaml.safe_load_all(roles_yaml(permissions_in(calls)))
    assert cluster_role["rules"] == [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]
    assert role["rules"] == [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["create", "patch"]}]
