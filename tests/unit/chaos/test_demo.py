"""``qd chaos demo`` with a fake run: its experiments, its progress, and its three forms of output."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chaos import cli, demo
from chaos.experiment.file import Experiment, names, read
from chaos.judge.verdict import judge_history
from chaos.report import as_dict
from chaos.run.actions import catalogue
from chaos.run.runner import RunResult
from tests.unit.chaos.cli_support import qd, write
from tests.unit.chaos.judge.verdict_support import played
from tests.unit.chaos.stories import change_row

#: Programs look these acts up in the JSON of the demo.
RELEASED = {"leader-kill", "node-kill", "scaling", "noisy-program", "disaster"}


def cluster(store: str = "embedded") -> Any:
    return SimpleNamespace(root=Path(), spec=SimpleNamespace(store_kind=store))


def planned(store: str) -> set[str]:
    return {experiment.name for experiment in demo.demo_experiments(cluster(store))[0]}


@pytest.fixture(autouse=True)
def can_add_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo, "why_not", lambda _: None)


@pytest.fixture
def failed_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Replace the cluster and the run, which loses a write. Return the JSON of its report."""
    history = played("node-kill").history()
    change_row(history, history.of_kind("put")[3].key)
    write(tmp_path / "history.jsonl", history)
    report = judge_history(history)

    async def started(*_: object, **__: object) -> Any:
        return cluster()

    async def run(_: object, __: list[Experiment], say: Callable[[str], None], **___: object) -> RunResult:
        for text in ("experiment: node-kill", "kill -9 node-1 with 2 pods", "undoing failed: no disk"):
            say(text)
        return RunResult(report, tmp_path, 7, "")

    monkeypatch.setattr(cli, "_started", started)
    monkeypatch.setattr(cli, "run_experiments", run)
    return as_dict(report)


def test_the_demo_plays_every_released_act_and_all_experiments_with_its_tag() -> None:
    assert planned("embedded") == {*RELEASED, "autoscaling"}
    assert planned("etcd") == {*RELEASED, "autoscaling", "store-leader-kill"}
    assert planned("etcd") == {name for name in names() if "demo" in read(name, catalogue()).tags}


def test_the_released_acts_keep_their_positions() -> None:
    played = [experiment.name for experiment in demo.demo_experiments(cluster())[0]]
    assert played[:5] == ["leader-kill", "node-kill", "scaling", "noisy-program", "disaster"]


def test_autoscaling_is_left_out_on_a_cluster_that_cannot_add_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo, "why_not", lambda _: "no provider")
    assert planned("embedded") == RELEASED
    assert demo.demo_experiments(cluster())[1] == {"autoscaling": "no provider"}


@pytest.mark.usefixtures("failed_run")
def test_steps_and_passed_checks_are_hidden_but_problems_and_failed_checks_are_not(tmp_path: Path) -> None:
    result = qd(tmp_path, "demo")
    assert result.exit_code == 1, result.output
    assert "[2/6] a machine fails with its pods\nundoing failed: no disk\n" in result.stderr
    assert "\nFAIL         no acknowledged write lost" in result.stdout
    assert "\nPASS" not in result.stdout
    assert result.stdout.endswith("\nverdict: FAIL\n")


@pytest.mark.usefixtures("failed_run")
def test_verbose_adds_every_step_and_every_check(tmp_path: Path) -> None:
    result = qd(tmp_path, "demo", "--verbose")
    assert "kill -9 node-1 with 2 pods" in result.stderr
    assert "\nPASS         node-kill: no pod restarted" in result.stdout
    assert result.stdout.endswith(qd(tmp_path, "demo").stdout)


def test_json_is_the_whole_report_and_nothing_else(tmp_path: Path, failed_run: dict[str, Any]) -> None:
    result = qd(tmp_path, "demo", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)) == (1, json.loads(json.dumps(failed_run)))


@pytest.mark.usefixtures("failed_run")
def test_with_json_an_experiment_that_was_left_out_is_named_on_stderr(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo, "why_not", lambda _: "no provider")
    assert "Left out autoscaling: no provider." in qd(tmp_path, "demo", "-o", "json").stderr


def test_brief_progress_shows_the_leftovers_of_an_undo() -> None:
    shown = list[str]()
    demo.BriefProgress([], shown.append)("keeping node-4, because pod shop/db needs it")
    assert shown == ["keeping node-4, because pod shop/db needs it"]
