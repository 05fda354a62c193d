"""The blocking set and the rotation: which steps run, what they record, and what blocks a release."""

from __future__ import annotations

import subprocess
import time

import psutil
import pytest

from controlplane.base.errors import ConfigError
from tools import release_steps
from tools.release_check import Checks, main
from tools.release_record import Attempt, Outcome, ReleaseRecord
from tools.release_steps import CheckSet, ReleaseStep, StepError

CI, BLOCKING, ROTATION = CheckSet


def commit(root):
    for words in (["add", "."], ["-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "x"]):
        subprocess.run(["git", *words], cwd=root, check=True)


class Clone:
    """A repository with five steps. A step raises its entry of ``errors``. ``ran`` has the last run's steps."""

    def __init__(self, root):
        self.root, self.errors, self.ran, self.seeds = root, {}, [], []
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
        self.change("source.py")

    def change(self, file, text=None):
        (self.root / file).parent.mkdir(exist_ok=True)
        (self.root / file).write_text(text or str(time.monotonic_ns()))
        commit(self.root)

    def checks(self, **options):
        def step(name):
            def run(seed):
                self.ran.append(name)
                self.seeds.append(seed)
                if name in self.errors:
                    raise self.errors[name]

            return run

        self.ran = []
        sets = {"ci": CI, "install": BLOCKING, "drill": BLOCKING, "long/a": ROTATION, "long/b": ROTATION}
        steps = {name: ReleaseStep(check_set, step(name), is_seeded=True) for name, check_set in sets.items()}
        return Checks(steps, ReleaseRecord(self.root), **options)

    def run_with(self, name, error, **options):
        self.errors = {name: error}
        try:
            return self.checks(**options).run([name])
        finally:
            self.errors = {}


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


FAILURE = subprocess.CalledProcessError(2, ["make", "conformance"])


def test_a_release_needs_ci_and_the_blocking_set_but_not_the_rotation(clone, capsys):
    assert clone.checks().check_release()
    assert clone.ran == ["ci", "install", "drill"]
    assert "rotation: 2 never run" in capsys.readouterr().out


def test_the_blocking_set_does_not_start_unless_ci_has_passed(clone):
    clone.errors["ci"] = FAILURE
    assert not clone.checks().check_release()
    assert clone.ran == ["ci"]


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (FAILURE, "FAILED"),
        (KeyError("acts"), "FAILED"),
        (FileNotFoundError("no-such-program"), "no verdict"),
        (ConfigError("install Go"), "no verdict"),
        (StepError(Outcome.NO_VERDICT, "inconclusive"), "no verdict"),
    ],
)
def test_a_blocking_step_that_does_not_pass_blocks_but_later_steps_run(clone, capsys, error, result):
    clone.errors["install"] = error
    assert not clone.checks().check_release()
    assert clone.ran == ["ci", "install", "drill"]
    assert f"install  blocking  {result}" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["install", "long/a"])
def test_a_missed_speed_goal_blocks_in_no_set(clone, name):
    assert clone.run_with(name, StepError(Outcome.SLOW, "0.34 s"))
    assert clone.checks().check_release()
    assert name not in clone.ran
    assert "slow" in clone.checks().results([name])


def test_a_failure_of_the_rotation_blocks_until_its_seed_passes_with_changed_code(clone, capsys):
    assert not clone.run_with("long/a", FAILURE)
    (seed,) = clone.seeds
    assert not clone.checks().check_release()
    assert "blocked: long/a has failed on" in capsys.readouterr().out

    clone.change("README.md")
    assert not clone.checks().run(["long/a"]), "a repetition with the same code hides a rare fault"
    clone.change("tests/test_a.py")
    assert not clone.checks(seed=seed + 1).run(["long/a"])
    assert clone.checks().run(["long/a"])
    assert clone.seeds[-1] == seed
    assert clone.checks().check_release()


def test_an_excuse_closes_a_failure_only_with_a_pass_and_is_recorded(clone):
    clone.run_with("drill", FAILURE)
    assert not clone.run_with("drill", FAILURE, excuse="the disk was full")
    assert clone.checks(excuse="the disk was full").run(["drill"])
    assert ReleaseRecord(clone.root).last("drill").excuse == "the disk was full"


def test_a_rotation_step_without_a_verdict_blocks_nothing_and_closes_no_failure(clone):
    clone.run_with("long/a", ConfigError("install Go"))
    assert clone.checks().check_release()
    clone.run_with("long/a", FAILURE)
    clone.change("source.py")
    clone.run_with("long/a", ConfigError("install Go"))
    assert not clone.checks().check_release()


def test_steps_get_fresh_seeds_unless_one_is_given(clone, capsys):
    for seed in (None, None, 0):
        clone.checks(seed=seed).run(["long/a"])
    assert clone.seeds[0] != clone.seeds[1]
    assert clone.seeds[2] == 0
    assert f"STEPS=long/a SEED={clone.seeds[0]}" in capsys.readouterr().out


def test_after_ctrl_c_the_results_are_printed_and_the_check_resumes(clone, capsys):
    clone.errors["drill"] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        clone.checks().check_release()
    assert "drill    blocking  never run" in capsys.readouterr().out
    clone.errors.clear()
    clone.change("README.md")
    assert clone.checks().check_release()
    assert clone.ran == ["drill"]


@pytest.mark.parametrize("is_failure_first", [True, False])
def test_ctrl_c_does_not_hide_a_failure_and_a_failure_does_not_hide_ctrl_c(clone, is_failure_first):
    errors = [StepError(Outcome.FAILED, "a write was lost"), KeyboardInterrupt()]
    first, second = errors if is_failure_first else reversed(errors)
    second.__context__ = first
    with pytest.raises(KeyboardInterrupt):
        clone.run_with("long/a", second)
    assert ReleaseRecord(clone.root).open_failure("long/a").detail == "a write was lost"


def test_the_failure_of_a_renamed_step_still_blocks(clone, capsys):
    ReleaseRecord(clone.root).add(Attempt("long/gone", Outcome.FAILED, 1))
    assert not clone.checks().check_release()
    assert "That step is gone" in capsys.readouterr().out


def test_a_change_of_the_tests_repeats_only_ci(clone):
    assert clone.checks().check_release()
    clone.change("tests/test_a.py")
    assert clone.checks().check_release()
    assert clone.ran == ["ci"]


@pytest.mark.parametrize("file", ["source.py", "new.py"])
def test_results_count_only_for_the_committed_source_that_gave_them(clone, file):
    assert clone.checks().check_release()
    (clone.root / file).write_text("changed")
    assert not clone.checks().check_release()
    commit(clone.root)
    assert clone.checks().check_release()
    assert clone.ran == ["ci", "install", "drill"]


def test_a_renamed_file_is_another_source(clone):
    assert clone.checks().check_release()
    (clone.root / "source.py").rename(clone.root / "moved.py")
    commit(clone.root)
    assert not ReleaseRecord(clone.root).has_passed("ci")


def test_naming_the_release_repeats_only_the_steps_that_depend_on_the_version(clone):
    text, steps = "expression = \"build_version('0.8.0.dev')\"\n\ndependencies = []\n", ("e2e", "upgrade")
    clone.change("pyproject.toml", text)
    for step in steps:
        ReleaseRecord(clone.root).add(Attempt(step, Outcome.PASSED, 1))
    for old, new, passed in ((".dev", "", ["e2e"]), ("[]", "['grpcio']", [])):
        clone.change("pyproject.toml", text := text.replace(old, new))
        assert list(filter(ReleaseRecord(clone.root).has_passed, steps)) == passed


def test_the_results_show_commit_and_age_but_no_folder_of_this_machine(clone, monkeypatch):
    record = ReleaseRecord(clone.root)
    with monkeypatch.context() as past:
        past.setattr(time, "time", lambda now=time.time(): now - 3 * 86_400 - 5)  # noqa: B008
        record.add(Attempt("drill", Outcome.FAILED, 7, detail=f"{clone.root}/.venv/bin/qd exited"))
    row = clone.checks().results(["drill"]).splitlines()[1]
    assert row.split() == ["drill", "blocking", "FAILED", record.commit, "3", "d", "7", "s", ".venv/bin/qd", "exited"]


def recorded(clone, monkeypatch, *attempts):
    for moment_s, attempt in enumerate(attempts, start=1):
        with monkeypatch.context() as past:
            past.setattr(time, "time", lambda moment_s=moment_s: moment_s)
            ReleaseRecord(clone.root).add(attempt)


def test_the_rotation_draws_a_step_without_a_result_first_and_then_the_oldest(clone, monkeypatch):
    recorded(clone, monkeypatch, Attempt("long/b", Outcome.PASSED, 1), Attempt("long/a", Outcome.PASSED, 1))
    assert clone.checks().rotate(["long/a", "long/b", "drill"], 60, "")
    assert clone.ran == ["drill", "long/b", "long/a"]


@pytest.mark.parametrize("attempt", [Attempt("long/a", Outcome.PASSED, 61), Attempt("long/a", Outcome.INTERRUPTED, 59)])
def test_the_rotation_names_a_step_that_needs_more_than_its_time(clone, monkeypatch, capsys, attempt):
    recorded(clone, monkeypatch, attempt)
    assert clone.checks().rotate(["long/a", "long/b"], 60, "")
    assert clone.ran == ["long/b"]
    assert "long/a is left out, because it needs 2 minutes" in capsys.readouterr().out


def test_a_failure_fails_the_rotation_but_does_not_stop_it(clone):
    clone.errors["long/a"] = FAILURE
    assert not clone.checks().rotate(["long/a", "long/b"], 60, "")
    assert sorted(clone.ran) == ["long/a", "long/b"]


@pytest.mark.slow
def test_at_its_time_limit_the_rotation_ends_the_step_and_its_detached_processes(clone):
    """Regression: replicas stayed, because the program that would have stopped them was interrupted."""
    script = "setsid sleep 600 >&- 2>&- & echo $! >pid; exec sleep 600"
    step = ReleaseStep(ROTATION, lambda: release_steps._run("sh", "-c", script, cwd=clone.root))
    with subprocess.Popen(["sleep", "600"]) as stranger:
        assert not Checks({"endless": step}, ReleaseRecord(clone.root)).rotate(["endless"], 2, "")
        assert stranger.poll() is None
        stranger.kill()
    pid = int((clone.root / "pid").read_text())
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    assert not ReleaseRecord(clone.root).open_failure("endless")


def test_words_name_steps_groups_and_sets(clone):
    assert clone.checks().named(["long/b", "long", "blocking"]) == ["long/b", "long/a", "install", "drill"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["instal"], "the steps are ci, install-wheel, "),
        (["--rotate", "-1"], "not a positive number"),
        (["--rotate", "0m"], "not a positive number"),
        (["--excuse", "busy"], "needs the names of its steps"),
    ],
)
def test_wrong_arguments_are_refused(capsys, arguments, message):
    with pytest.raises(SystemExit):
        main(arguments)
    assert message in capsys.readouterr().err
