"""The verdict about a run of Kubernetes' suite."""

from dataclasses import replace

import pytest

from tests.upstream.results import RecordedRun, read_runs, record_run
from tests.upstream.selection import HOST_LIMITS, KNOWN_FAILURES, ginkgo_options, limit_of_host
from tests.upstream.suite import SuiteProgress, SuiteResult, read_junit

RUN = RecordedRun("make e2e", "abc", selected=101, passed=99, skipped=1, failed=["known"], faults="", problems=[])


def test_interrupted_tests_and_a_failed_set_up_count_as_failures(tmp_path):
    (path := tmp_path / "junit.xml").write_text("""<testsuites><testsuite>
        <testcase name="[ReportBeforeSuite]" status="passed"/>
        <testcase name="[SynchronizedBeforeSuite]" status="failed"><failure>no nodes</failure></testcase>
        <testcase name="[It] good" status="passed"/>
        <testcase name="[It] cut" status="interrupted"><error/></testcase>
        <testcase name="[It] other" status="skipped"><skipped message="skipped"/></testcase>
        <testcase name="[It] cloud" status="skipped"><skipped message="skipped - needs gce"/></testcase>
    </testsuite></testsuites>""")
    failed = {"[SynchronizedBeforeSuite]": "no nodes", "cut": "interrupted"}
    assert read_junit(path) == SuiteResult(["good"], failed, {"cloud": "needs gce"})


@pytest.mark.parametrize(
    "change",
    [
        {"failed": ["new"]},
        {"failed": ["new"], "causes": {"new": "a busy host"}},
        {"failed": ["known [Conformance]"]},
        {"passed": 96, "failed": ["known"] * 4},
        {"selected": 102},
        {"passed": 0, "failed": [], "skipped": 101},
        {"problems": ["FAIL: no acknowledged write lost"]},
    ],
    ids=str,
)
def test_only_a_complete_run_with_few_known_failures_passes(monkeypatch, change):
    monkeypatch.setitem(KNOWN_FAILURES, "a reason", ["^known"])
    assert RUN.has_passed
    assert not replace(RUN, **change).has_passed


@pytest.mark.parametrize(
    ("command", "test", "message", "reason"),
    [
        ("false", "a", "no links", "limit"),
        ("true", "a", "no links", None),
        ("false", "a", "timeout", None),
        ("false", "a [Conformance]", "no links", None),
    ],
)
def test_the_host_is_blamed_only_for_a_limit_that_it_has(monkeypatch, command, test, message, reason):
    monkeypatch.setitem(HOST_LIMITS, "limit", {"command": command, "message": "no links"})
    assert limit_of_host(test, message) == reason


def test_no_conformance_test_is_left_out():
    assert ginkgo_options("conformance", [], only_parallel=False) == ["--label-filter=Conformance"]


def test_a_worse_run_replaces_only_the_record_of_its_command(tmp_path):
    (path := tmp_path / "results.json").write_text("[]")
    runs = [RUN, replace(RUN, command="make e2e STORE=etcd"), replace(RUN, passed=1)]
    for run in runs:
        record_run(run, path)
    assert read_runs(path) == [runs[2], runs[1]]


def test_progress_names_each_ended_test_however_the_output_is_split():
    blocks = [
        "Will run 2 of 9 specs",
        "• [8.914 seconds]\n[sig-a] one [Slow] [sig-a, Slow]\none.go:5",
        "• [FAILED] [0.5 seconds]\n[sig-b] [It] two [sig-b]\ntwo.go:7",
    ]
    progress = SuiteProgress((lines := []).append)
    for byte in "".join(f"{block}\n{'-' * 30}\n" for block in blocks).encode():
        progress.feed(bytes([byte]))
    assert lines == ["   1/2 passed    8 s  [sig-a] one [Slow]", "   2/2 FAILED    0 s  [sig-b] two"]
