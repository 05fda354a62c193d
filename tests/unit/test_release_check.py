"""``make release-check`` reports every step, and fails if one of them fails."""

from __future__ import annotations

import subprocess

import pytest

from tools import release_check
from tools.release_check import main, run_steps
from tools.release_record import ReleaseRecord


def fail() -> None:
    raise subprocess.CalledProcessError(2, ["make", "conformance"])


def interrupt() -> None:
    raise KeyboardInterrupt


def test_later_steps_run_after_a_failure_and_the_check_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert not run_steps({"first": fail, "second": lambda: None})
    first, second = capsys.readouterr().out.splitlines()[-2:]
    assert first.endswith("FAILED: make conformance exited with 2")
    assert "passed" in second


def test_a_missing_program_fails_only_its_step(capsys: pytest.CaptureFixture[str]) -> None:
    assert not run_steps({"first": lambda: subprocess.run(["no-such-program"], check=True), "second": lambda: None})
    first, second = capsys.readouterr().out.splitlines()[-2:]
    assert "FAILED" in first
    assert "no-such-program" in first
    assert "passed" in second


def test_the_check_passes_if_every_step_passes() -> None:
    assert run_steps({"first": lambda: None})


def test_results_are_printed_after_ctrl_c(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(KeyboardInterrupt):
        run_steps({"first": interrupt, "second": lambda: None})
    assert capsys.readouterr().out.split()[-5:] == ["first", "interrupted", "second", "not", "run"]


def test_an_unknown_step_is_refused_with_the_names_of_the_steps(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["instal"])
    assert "the steps are install-wheel, " in capsys.readouterr().err


def test_searches_get_fresh_seeds_unless_the_printed_one_is_given(monkeypatch, capsys):
    def search():
        commands = []
        monkeypatch.setattr(release_check, "_run", lambda *words, **_: commands.append(" ".join(words)))
        release_check.STEPS["searches"]()
        return capsys.readouterr().out.splitlines()[0].rpartition("=")[2], commands

    monkeypatch.setattr(release_check, "_with_long_programs", dict)
    monkeypatch.delenv("SEED", raising=False)
    seed, commands = search()
    assert all(seed in command or "fuzz" in command for command in commands)
    assert search()[0] != seed
    monkeypatch.setenv("SEED", seed)
    assert search() == (seed, commands)


def commit(root):
    for words in (["add", "."], ["-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "x"]):
        subprocess.run(["git", *words], cwd=root, check=True)


@pytest.fixture
def clone(tmp_path):
    subprocess.run(["git", "init", "--quiet"], cwd=tmp_path, check=True)
    (tmp_path / ".gitignore").write_text("reports\n")
    (tmp_path / "source.py").touch()
    commit(tmp_path)
    return tmp_path


def resumed_steps(root):
    ran = []
    steps = {"first": lambda: ran.append("first"), "second": lambda: ran.append("second")}
    assert run_steps(steps, ReleaseRecord(root), resume=True)
    return ran


def test_a_resumed_check_repeats_only_the_failed_step_and_mentions_the_failure(clone, capsys):
    assert not run_steps({"first": lambda: None, "second": fail}, ReleaseRecord(clone))
    (clone / "README.md").touch()
    commit(clone)
    assert resumed_steps(clone) == ["second"]
    assert capsys.readouterr().out.endswith("earlier failures: 1\n")


@pytest.mark.parametrize("file", ["source.py", "new.py"])
def test_results_count_only_for_the_committed_source_that_gave_them(clone, file):
    assert resumed_steps(clone) == ["first", "second"]
    (clone / file).write_text("changed")
    assert resumed_steps(clone) == ["first", "second"]
    commit(clone)
    assert resumed_steps(clone) == ["first", "second"]
    assert resumed_steps(clone) == []


def test_naming_the_release_repeats_only_the_steps_that_depend_on_the_version(clone):
    project, results = clone / "pyproject.toml", ("scale", "upgrade")
    project.write_text("expression = \"build_version('0.8.0.dev')\"\n\ndependencies = []\n")
    commit(clone)
    for step in results:
        ReleaseRecord(clone).add(step, "passed")

    def passed_after(old, new):
        project.write_text(project.read_text().replace(old, new))
        commit(clone)
        return [step for step in results if ReleaseRecord(clone).result_of(step)]

    assert passed_after(".dev", "") == ["scale"]
    assert passed_after("[]", "['grpcio']") == []


def test_a_renamed_file_is_another_source(clone):
    assert resumed_steps(clone) == ["first", "second"]
    (clone / "source.py").rename(clone / "moved.py")
    commit(clone)
    assert resumed_steps(clone) == ["first", "second"]


def test_each_file_of_long_tests_is_a_step_so_that_a_check_resumes_between_them(monkeypatch):
    commands = []
    monkeypatch.setattr(release_check, "_run", lambda *words, **_: commands.append(words))
    monkeypatch.setattr(release_check, "_with_long_programs", dict)
    release_check.STEPS["test-long/tests/year/test_year.py"]()
    assert [command[-1] for command in commands] == ["tests/year/test_year.py"]
    assert not [step for step in release_check.STEPS if "real_host" in step or "test_release_upgrade" in step]


def test_a_comparison_builds_kubernetes_itself_so_that_it_can_resume_on_a_new_machine(monkeypatch):
    actions = []
    monkeypatch.setattr(release_check, "current_kubernetes", lambda *_: actions.append("build"))
    monkeypatch.setattr(release_check, "_run", lambda *_, **__: actions.append("test"))
    monkeypatch.setattr(release_check, "_with_long_programs", dict)
    release_check.STEPS["test-long/tests/controller_diff/test_histories.py"]()
    assert actions == ["build", "test"]


def test_the_record_names_files_relative_to_the_clone(clone):
    record = ReleaseRecord(clone)
    record.add("first", f"FAILED: {clone}/.venv/bin/qd exited with 1")
    assert record.result_of("first").startswith("FAILED: .venv/bin/qd exited")
