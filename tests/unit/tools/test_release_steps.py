"""Every check belongs to one set, and a step tells a missed speed goal from a failure."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter

import pytest

from tests.tidy.sources import ROOT
from tools import release_steps
from tools.release_record import Outcome
from tools.release_steps import STEPS, CheckSet, StepError


def test_exactly_one_step_runs_the_long_tests_of_each_file(monkeypatch):
    named = Counter()
    monkeypatch.setattr(release_steps, "_run", lambda *words, **_: named.update(words * ("long" in words)))
    monkeypatch.setattr(release_steps, "install_long_programs", lambda: None)
    monkeypatch.setattr(release_steps, "current_kubernetes", lambda *_: None)
    for name, step in STEPS.items():
        if name.startswith(("test-long/tests", "upgrade", "real-host")):
            step.run()
    STEPS["searches/forecast"].run(1)
    files = [path.relative_to(ROOT) for path in ROOT.glob("tests/**/test_*.py")]
    long = [file for file in files if "pytest.mark." + "long" in (ROOT / file).read_text()]
    assert len(long) > 50
    assert [file for file in long if named[str(file)] + named[str(file.parent)] != 1] == []


def test_the_blocking_set_has_installations_upgrade_drills_and_conformance():
    blocking = {name for name, step in STEPS.items() if step.check_set is CheckSet.BLOCKING}
    files = {f"test-long/{file}" for file in release_steps._BLOCKING_FILES}
    others = {"install-wheel", "install-git", "upgrade", "old-place", "e2e", "dr-drill", "experiments/leader-kill"}
    assert files | others <= blocking
    assert blocking.isdisjoint({"scale", "mutations", "experiments/relist-storm"})


def finding(verdict, is_speed):
    return {"rule": "a rule", "verdict": verdict, "is_speed": is_speed, "violations": [], "note": "0.4 s"}


@pytest.mark.parametrize(
    ("safety", "speed", "exit_code", "outcome"),
    [
        ("PASS", "FAIL", 1, Outcome.SLOW),
        ("PASS", "INCONCLUSIVE", 4, Outcome.SLOW),
        ("FAIL", "FAIL", 1, Outcome.FAILED),
        ("FAIL", "PASS", 2, Outcome.FAILED),
        ("INCONCLUSIVE", "FAIL", 1, Outcome.NO_VERDICT),
        ("PASS", "PASS", 4, Outcome.NO_VERDICT),
        ("PASS", "PASS", 1, Outcome.FAILED),
        ("PASS", "FAIL", -9, Outcome.FAILED),
    ],
)
def test_an_experiment_is_only_slow_if_all_checks_of_safety_have_passed(tmp_path, safety, speed, exit_code, outcome):
    report = {"findings": [finding(safety, False)], "acts": [{"findings": [finding(speed, True)]}]}
    (tmp_path / "report.json").write_text(json.dumps(report))
    assert release_steps._chaos_error(tmp_path, exit_code).outcome is outcome


def test_an_interrupted_experiment_is_not_repeated(monkeypatch):
    """Regression: Ctrl-C and the rotation's time limit counted as an inconclusive run, which is repeated."""
    commands = []

    def run(*words):
        commands.append(words)
        if "chaos" in words:
            raise KeyboardInterrupt

    monkeypatch.setattr(release_steps, "_run", run)
    with pytest.raises(KeyboardInterrupt):
        STEPS["experiments/leader-kill"].run(1)
    assert sum("chaos" in words for words in commands) == 1


@pytest.mark.parametrize(
    ("output", "outcome"),
    [("safety PASS, speed FAIL", Outcome.SLOW), ("safety FAIL, speed FAIL", Outcome.FAILED), ("", Outcome.FAILED)],
)
def test_scale_is_only_slow_if_it_says_that_safety_has_passed(monkeypatch, output, outcome):
    def run(*words):
        release_steps.Path(words[-1]).write_text(f"  FAIL  slowest GET\n{output}\n")
        raise subprocess.CalledProcessError(2, words)

    monkeypatch.setattr(release_steps, "_run", run)
    with pytest.raises(StepError, match="slowest GET") as raised:
        STEPS["scale"].run()
    assert raised.value.outcome is outcome


@pytest.mark.slow
def test_a_traceback_fails_a_step_that_was_otherwise_only_slow():
    def step():
        subprocess.run([sys.executable, "-c", "import controlplane; 1 / 0"], capture_output=True, check=False)
        raise StepError(Outcome.SLOW, "0.4 s")

    with pytest.raises(StepError, match="ZeroDivisionError") as raised:
        release_steps._without_tracebacks()(step)()
    assert raised.value.outcome is Outcome.FAILED


@pytest.mark.slow
def test_a_failed_test_fails_its_step_although_a_later_test_is_interrupted(tmp_path):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # the event loop of an earlier test may have left its own
    hang = f"import os, time; os.kill({os.getpid()}, {signal.SIGINT.value}); time.sleep(600)"
    (tmp_path / "test_x.py").write_text(f"def test_a(): assert 0\ndef test_b(): {hang}")
    with pytest.raises(StepError, match="test_a") as raised:
        release_steps._pytest("--disable-plugin-autoload", f"--rootdir={tmp_path}", str(tmp_path))
    assert raised.value.outcome is Outcome.FAILED


@pytest.mark.slow
def test_a_skipped_test_leaves_its_step_without_a_verdict(tmp_path):
    (tmp_path / "test_x.py").write_text("import pytest\ndef test_a(): pass\ndef test_b(): pytest.skip('needs etcd')")
    with pytest.raises(StepError, match="needs etcd") as raised:
        release_steps._pytest("--disable-plugin-autoload", f"--rootdir={tmp_path}", str(tmp_path))
    assert raised.value.outcome is Outcome.NO_VERDICT
