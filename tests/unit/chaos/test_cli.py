"""The guarantees of the command line for scripts: exit codes, JSON on standard output, clear errors."""

from __future__ import annotations

import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from chaos import cli as cli_module
from chaos.experiment import file as experiment
from chaos.judge.findings import Verdict
from chaos.judge.verdict import judge_history
from chaos.run.actions import catalogue
from chaos.run.runner import RunResult
from chaos.run.steady_state import NotSteadyError
from chaos.workload.load import Rates
from controlplane.qd.cli.main import cli
from tests.unit.chaos.cli_support import qd, write
from tests.unit.chaos.judge.verdict_support import played
from tests.unit.chaos.stories import Story, change_row


def verify(*argv: str) -> Result:
    return CliRunner().invoke(cli, ["verify", *argv])


def test_a_history_that_holds_ends_0(tmp_path: Path) -> None:
    result = verify(str(write(tmp_path / "h.jsonl", played().history())))
    assert result.exit_code == 0, result.output
    assert result.stdout.endswith("verdict: PASS\n")


def test_a_history_that_does_not_ends_1(tmp_path: Path) -> None:
    history = played().history()
    change_row(history, history.of_kind("put")[3].key)
    result = verify(str(write(tmp_path / "h.jsonl", history)), "-o", "json")
    assert result.exit_code == 1
    assert json.loads(result.stdout)["verdict"] == "FAIL"


def test_a_history_that_proves_nothing_ends_4(tmp_path: Path) -> None:
    result = verify(str(write(tmp_path / "h.jsonl", Story().history())))
    assert result.exit_code == 4
    assert "verdict: INCONCLUSIVE" in result.stdout


def test_a_file_that_is_no_history_is_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "poem.txt").write_text("roses are red\n")
    result = verify(str(tmp_path / "poem.txt"))
    assert result.exit_code == 2
    assert "poem.txt is not a history" in result.stderr


def test_every_experiment_is_listed_with_what_it_does(tmp_path: Path) -> None:
    lines = qd(tmp_path, "list").stdout.splitlines()[1:]
    assert [line.split()[0] for line in lines] == experiment.names()
    assert all(len(line.split()) > 4 for line in lines)


def test_experiments_and_faults_are_listed_for_programs_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    listed = json.loads(qd(tmp_path, "list", "-o", "json").stdout)
    assert [row["name"] for row in listed] == experiment.names()
    assert "set" in next(row["tags"] for row in listed if row["name"] == "leader-kill")
    faults = {row["name"]: row for row in json.loads(qd(tmp_path, "list", "--faults", "-o", "json").stdout)}
    assert faults["kill"]["aimed_at"] == "leader"
    assert faults["kill"]["possible"] is None  # there is no cluster that could answer


def test_every_experiment_can_be_described(tmp_path: Path) -> None:
    for name in experiment.names():
        result = qd(tmp_path, "describe", name)
        assert result.exit_code == 0, result.output
        assert "judged by:" in result.stdout


def test_every_fault_is_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = qd(tmp_path, "list", "--faults")
    assert result.exit_code == 0, result.output
    assert "kill" in result.stdout


def test_an_experiment_that_is_not_there_names_the_nearest(tmp_path: Path) -> None:
    result = qd(tmp_path, "describe", "leader-kil")
    assert result.exit_code == 2
    assert "did you mean 'leader-kill'?" in result.stderr


def test_the_newest_run_is_reported_again_wherever_it_was(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    root = tmp_path / ".quarterdeck"
    assert "no run has been recorded here" in qd(tmp_path, "report").stderr
    runs = {
        "local": root / "chaos" / "20260101T000000.000000Z-leader-kill",
        "away": root / "remote" / "10.0.0.1-7399" / "chaos" / "20260102T000000.000000Z-leader-kill",
        "farther": root / "remote" / "10.0.0.9-7399" / "chaos" / "20260103T000000.000000Z-leader-kill",
    }
    for folder in runs.values():
        folder.mkdir(parents=True)
        write(folder / "history.jsonl", played().history())
    result = qd(tmp_path, "report")
    assert result.exit_code == 0, result.output
    assert str(runs["farther"] / "report.html") in result.stderr
    result = qd(tmp_path, "report", "--agents", "10.0.0.1:7399,10.0.0.2:7399")
    assert str(runs["away"] / "report.html") in result.stderr
    assert str(runs["local"] / "report.html") in qd(tmp_path, "report", str(runs["local"])).stderr
    assert "no run has been recorded here" in qd(tmp_path, "report", "--agents", "10.0.0.5:7399").stderr
    result = qd(tmp_path, "report", str(root))
    assert (result.exit_code, "is not the folder of a run" in result.stderr) == (2, True)


async def test_several_experiments_as_json_are_one_array(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The output does not depend on the verdicts. A single experiment gives one object."""
    reports = {"leader-kill": judge_history(played().history()), "pod-kill": judge_history(Story().history())}

    async def run(_cluster: object, chosen: list[experiment.Experiment], **wanted: object) -> RunResult:
        assert wanted["seed"] == 7
        return RunResult(reports[chosen[0].name], tmp_path, 7, "")

    monkeypatch.setattr(cli_module, "run_experiments", run)
    both = [experiment.read(name, catalogue()) for name in reports]
    cluster: Any = lambda *_: nullcontext()  # noqa: E731 - the fake runner does not use the cluster
    assert await cli_module._play(cluster, both, 7, 1, Rates(), "json") is Verdict.INCONCLUSIVE
    shown = json.loads(capsys.readouterr().out)
    assert [report["verdict"] for report in shown] == ["PASS", "INCONCLUSIVE"]
    await cli_module._play(cluster, both[:1], 7, 1, Rates(), "json")
    assert json.loads(capsys.readouterr().out)["verdict"] == "PASS"


@pytest.mark.parametrize("name", ["agent-storm", "relist-storm", "retry-storm", "weak-replicas"])
def test_list_and_describe_name_the_cores_that_an_experiment_needs(tmp_path: Path, name: str) -> None:
    lines = {line.split()[0]: line for line in qd(tmp_path, "list").stdout.splitlines()}
    assert "(needs 4 cores)" in lines[name]
    assert "needs" not in lines["leader-kill"]
    cores = {row["name"]: row["cores_min"] for row in json.loads(qd(tmp_path, "list", "-o", "json").stdout)}
    assert (cores[name], cores["leader-kill"]) == (4, 1)
    assert "needs 4 cores" in qd(tmp_path, "describe", name).stdout


@pytest.mark.parametrize(
    ("name", "cores", "warned"), [("agent-storm", 2.0, True), ("agent-storm", 4.0, False), ("leader-kill", 0.5, False)]
)
async def test_an_experiment_warns_of_too_few_cores_before_it_runs_with_its_usual_budgets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str, cores: float,
    warned: bool,
) -> None:  # fmt: skip
    wanted = experiment.read(name, catalogue())

    async def run(_cluster: object, chosen: list[experiment.Experiment], **_: object) -> RunResult:
        assert (f"{name} needs 4 cores, and this machine offers {cores:g}" in capsys.readouterr().err) == warned
        assert chosen == [wanted]
        return RunResult(judge_history(played().history()), tmp_path, 7, "")

    monkeypatch.setattr(cli_module, "run_experiments", run)
    monkeypatch.setattr(cli_module, "usable_cores", lambda: cores)
    cluster: Any = lambda *_: nullcontext()  # noqa: E731 - the fake runner does not use the cluster
    assert await cli_module._play(cluster, [wanted], 7, 1, Rates(), "json") is Verdict.PASS


def test_an_experiment_that_is_judged_with_slack_says_so_in_its_reports(capsys: pytest.CaptureFixture[str]) -> None:
    """Without such a note, the verdict would look like that of any other run."""
    made = experiment.read("leader-kill", catalogue())
    assert cli_module._patient([made], 1) == [made]
    assert capsys.readouterr().err == ""
    (patient,) = cli_module._patient([made], 30)
    assert patient.settings.budgets["leader_s"] == 30 * made.settings.budgets["leader_s"]
    assert "--slack 30" in patient.raw["description"]
    assert "--slack 30" in capsys.readouterr().err


@pytest.mark.parametrize("error", [NotSteadyError("no pod is Ready"), TypeError("a bug")])
@pytest.mark.parametrize("argv", [("run", "leader-kill"), ("demo",), ("soak", "--hours", "1"), ("report",)])
def test_an_error_never_gives_the_exit_code_of_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, argv: tuple[str, ...], error: Exception
) -> None:
    monkeypatch.setattr(cli_module, "settings_of", Mock(side_effect=error))
    result = qd(tmp_path, *argv)
    assert result.exit_code == 4
    assert str(error) in result.stderr


@pytest.mark.parametrize("argv", [("run", "leader-kill"), ("run", "disaster", "--repeat", "3")])
def test_without_a_cluster_nothing_is_broken(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, argv: tuple[str, ...]
) -> None:
    monkeypatch.chdir(tmp_path)
    result = qd(tmp_path, *argv)
    assert result.exit_code == 2
    assert "no local cluster here" in result.stderr


@pytest.mark.parametrize(
    "argv",
    [
        ("run", "poetry"),
        ("run",),
        ("run", "leader-kill", "--all"),
        ("run", "leader-kill", "--repeat", "0"),
        ("run", "leader-kill", "--rate", "0"),
        ("soak", "--hours", "0"),
    ],
)
def test_what_is_not_possible_is_a_usage_error(tmp_path: Path, argv: tuple[str, ...]) -> None:
    assert qd(tmp_path, *argv).exit_code == 2
