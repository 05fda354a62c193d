"""CI runs every step, reports every failure, and builds only beside the steps that allow it."""

from __future__ import annotations

import re
import time
from pathlib import Path

import yaml

from tests.golden.public_names import make_targets
from tests.tidy.sources import ROOT
from tools.ci import DEFAULT_STAGES, STAGES, CiStep, Run, Stage, report


def played(folder: Path, *stages: Stage, elapsed=time.monotonic) -> Run:
    run = Run(folder, "c0ffee", elapsed)
    run.play(stages)
    return run


def test_the_report_names_the_command_that_repeats_each_failure_of_each_stage(tmp_path: Path) -> None:
    tests = "echo 'FAILED tests/unit/test_a.py::test_b[x - y]@group - assert 1'; echo 'ERROR tests/test_c.py'; exit 1"
    first = Stage([CiStep("tests", tests), CiStep("fine", "echo 'REMARK: a trial is repeated'")])
    second = Stage([CiStep("sim", "echo '  replay: make sim SEED=7' >&2; false")])
    assert list(report(played(tmp_path, first, second, elapsed=lambda: 0).results)) == [
        "tests              FAILED     0 s",
        f"    repeat the step: CI=true PYTHONHASHSEED=0 {tests}",
        "    repeat a failure: .venv/bin/python -m pytest tests/unit/test_a.py::test_b",
        "    repeat a failure: .venv/bin/python -m pytest tests/test_c.py",
        "fine               passed     0 s",
        "    a trial is repeated",
        "sim                FAILED     0 s",
        "    repeat the step: CI=true PYTHONHASHSEED=0 echo '  replay: make sim SEED=7' >&2; false",
        "    repeat a failure: make sim SEED=7",
    ]


def test_builds_run_beside_the_first_steps_and_end_before_the_others(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("built:\n\tuntil [ -e begun ]; do sleep 0.01; done; touch built\n")
    first = Stage([CiStep("beside", "test ! -e built && touch begun", beside_builds=True)])
    run = played(tmp_path, first, Stage([CiStep("alone", "test -e built")], builds=["built"]))
    assert [(result.name, result.exit_code) for result in run.results] == [("beside", 0), ("builds", 0), ("alone", 0)]


def test_a_step_fills_only_the_idle_time_of_steps_that_leave_some(tmp_path: Path) -> None:
    steps = [
        CiStep("filler", "chrt --pid $$; echo >pipe; touch ended; false", fills_idle_time=True),
        CiStep("before", "mkfifo pipe; test ! -e reports/ci/filler.log"),
        CiStep("beside", "cat pipe", leaves_idle_time=True),
        CiStep("after", "test -e ended"),
    ]
    results = played(tmp_path, Stage(steps)).results
    assert [(one.name, one.exit_code) for one in results] == [("before", 0), ("beside", 0), ("filler", 1), ("after", 0)]
    assert "SCHED_IDLE" in results[2].output


def test_a_step_that_finds_no_idle_time_runs_last(tmp_path: Path) -> None:
    run = played(tmp_path, Stage([CiStep("filler", "true", fills_idle_time=True), CiStep("other", "true")]))
    assert [result.name for result in run.results] == ["other", "filler"]


def test_a_failed_build_is_a_failure(tmp_path: Path) -> None:
    (tmp_path / "Makefile").write_text("built:\n\tfalse\n")
    assert [result.exit_code for result in played(tmp_path, Stage([], builds=["built"])).results] == [2]


def test_a_step_gets_the_commit(tmp_path: Path) -> None:
    assert played(tmp_path, Stage([CiStep("slice", "echo {commit}")])).results[0].output == "c0ffee\n"


def test_the_stages_call_targets_that_exist() -> None:
    commands = " ".join(step.command for stage in STAGES.values() for step in stage.steps)
    called = {*re.findall(r"make (?:--\S+ )*([a-z0-9-]+)", commands), *(t for s in STAGES.values() for t in s.builds)}
    assert {"check", "test"} <= called <= make_targets()


def test_the_workflows_run_every_stage() -> None:
    def stages(name: str) -> list[str]:
        (job,) = yaml.safe_load((ROOT / ".github" / "workflows" / name).read_text())["jobs"].values()
        return job["strategy"]["matrix"]["stage"]

    assert stages("ci.yml") == list(DEFAULT_STAGES)
    # The stages long and conformance include the slice.
    assert [*stages("ci.yml"), "slice", *stages("nightly.yml")] == list(STAGES)
