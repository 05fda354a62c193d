"""Runs that last for hours use a bounded amount of disk space."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from chaos.experiment.file import read
from chaos.judge.findings import Finding, Verdict
from chaos.judge.verdict import Report, judge_history
from chaos.run.actions import catalogue
from chaos.run.runner import RunResult
from chaos.run.soak import MemoryUse, cut_logs, describe_memory, keep_newest, memory, soak, stretch_s, why
from chaos.workload.load import Rates
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.chaos.faults.rig import FakeCluster
from tests.unit.chaos.judge.verdict_support import tried


def test_only_the_newest_runs_are_kept(tmp_path: Path) -> None:
    folders = [tmp_path / f"{n}" for n in range(5)]
    for folder in folders:
        folder.mkdir()
        (folder / "history.jsonl").write_text("{}")
    keep_newest(folders, 2)
    assert [folder.name for folder in folders] == ["3", "4"]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["3", "4"]


def test_a_log_is_cut_under_its_writer(tmp_path: Path) -> None:
    big, small = tmp_path / "big.log", tmp_path / "small.log"
    small.write_text("kept")
    with big.open("ab") as writer:
        writer.write(b"x" * 100)
        writer.flush()
        cut_logs([big, small, tmp_path / "none.log"], 50)
        writer.write(b"after")
    assert big.read_bytes() == b"after"
    assert small.read_text() == "kept"


def test_memory_is_told_of_whoever_runs_and_for_how_long(tmp_path: Path) -> None:
    found = memory(cast(Any, FakeCluster(tmp_path)), time.time() + 600)
    assert list(found) == ["load"]  # the load is this program; the fake cluster has no PIDs
    assert found["load"].mib > 1
    assert found["load"].runs_s >= 600
    assert describe_memory({"r1": MemoryUse(120, 65.0)}) == "r1 120 MiB (1 min)"


@pytest.mark.parametrize(
    ("left_s", "first", "found_s"),
    [
        (8 * 3600, True, 300),
        (8 * 3600, False, 300),
        (430, False, 430),  # the last run also uses the time that would be left over
        (149, False, 0),  # too short for a verdict
        (-20, False, 0),
        (120, True, 120),
        (18, True, 45),  # the only run: it lasts long enough for faults to overlap
    ],
)
def test_no_stretch_of_a_soak_is_too_short_for_a_verdict(left_s: float, first: bool, found_s: float) -> None:
    """Regression: faults did not overlap in a last run of 15 s, so the whole soak test was INCONCLUSIVE."""
    assert stretch_s(left_s, 300, first=first) == found_s


def test_who_asks_for_short_stretches_has_them() -> None:
    assert stretch_s(3600, 15, first=True) == 15
    assert stretch_s(14, 15, first=False) == 0


@pytest.mark.parametrize(
    ("verdicts", "cut_short", "total", "worst"),
    [
        ("PASS INCONCLUSIVE PASS", "", "runs: 2 PASS, 1 INCONCLUSIVE", Verdict.INCONCLUSIVE),
        ("INCONCLUSIVE FAIL PASS", "", "runs: 1 FAIL, 1 INCONCLUSIVE", Verdict.FAIL),
        ("INCONCLUSIVE PASS PASS", "not healed", "runs: 1 INCONCLUSIVE", Verdict.INCONCLUSIVE),
    ],
)
async def test_a_soak_goes_on_after_an_inconclusive_run_and_counts_it(
    verdicts: str, cut_short: str, total: str, worst: Verdict,
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str],
) -> None:  # fmt: skip
    """Regression: a compiler used the processors for a moment, and a soak test of eight hours ended."""
    left = verdicts.split()
    clock = JumpingClock()
    report = judge_history(tried().history())

    async def play(*_: object, seed: int, **__: object) -> RunResult:
        await clock.sleep(60)
        finding = Finding("steady load", Verdict(left.pop(0)), 1)
        return RunResult(replace(report, findings=[finding]), tmp_path / str(seed), seed, cut_short)

    monkeypatch.setattr("chaos.run.soak.run", play)
    monkeypatch.setattr("chaos.run.soak.SystemClock", lambda: clock)
    experiment = read("everything-at-once", catalogue())
    cluster = LocalCluster(tmp_path, plan(replicas=1, nodes=0, port_base=7400))
    assert await soak(cluster, experiment, seed=1, hours=0.05, minutes=1, rates=Rates()) is worst
    assert capsys.readouterr().out.splitlines()[-1] == total


def test_a_soak_that_ends_says_why_and_where_to_read() -> None:
    findings = [Finding("no pod restarted", Verdict.PASS, 3), Finding("steady load after", Verdict.FAIL, 1, 1, ("x",))]
    run = RunResult(Report("r", [], findings), Path("runs/1"), 7, "the load ended")
    assert why(run) == [
        "FAIL         steady load after (1 checked)\n             x",
        "ended early: the load ended",
        "report: runs/1/report.html",
    ]
