"""The results page and the results file that `make bench` writes."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tools.bench import large, report
from tools.bench.budget import BenchProgress, BenchSettings
from tools.bench.context import BenchContext, Conditions
from tools.bench.report import page, raw_file, results, write
from tools.bench.stock import control_planes

PAGE = Path(__file__).parents[4] / "docs/reference/benchmarks.md"


@pytest.fixture
def context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BenchContext:
    """A run that has measured one figure without a row on the page."""
    monkeypatch.setattr(report, "_versions", lambda _: "versions")
    settings = BenchSettings()
    made = BenchContext(None, tmp_path, settings, BenchProgress((), settings, time.monotonic), print, 1_024)
    measured(made, "mixed: p50", 13.2, 16.4)
    made.generator.note(True, "mixed: share of a core", 40, "%", higher_is_better=False)
    made.conditions.append(Conditions("mixed", 1.2, 0.08))
    return made


def measured(context: BenchContext, name: str, ours: float, peer: float) -> None:
    for is_ours, value in ((True, ours), (False, peer)):
        context.figures.note(is_ours, name, value, "ms", higher_is_better=False)


def run(context: BenchContext, **failures: str) -> Any:
    return json.loads(json.dumps(results(context, failures, "bench", 0, 60)))


def test_the_committed_page_shows_the_committed_results(tmp_path: Path) -> None:
    write(json.loads(raw_file(PAGE).read_text()), tmp_path / PAGE.name)
    assert (tmp_path / PAGE.name).read_text() == PAGE.read_text()
    assert raw_file(tmp_path / PAGE.name).read_text() == raw_file(PAGE).read_text()


def test_a_run_without_headlines_shows_all_that_it_measured(context: BenchContext) -> None:
    assert "| mixed: p50 | 13.2 ms | 16.4 ms | 0.80 |" in page(run(context), "raw.json")


def test_a_run_with_headlines_shows_only_them_and_the_goals(context: BenchContext) -> None:
    measured(context, "writes, 1 client: throughput", 600, 500)
    measured(context, "writes, 500 clients: throughput", 900, 300)
    text = page(run(context), "raw.json")
    assert "| writes of one client to the leader | 600 ms | 500 ms (etcd) | 1.20 | ratio ≥ 1 | yes |" in text
    assert "| writes, 500 clients: throughput | 900 ms | 300 ms | 3.00 |" in text
    assert "mixed" not in text


def test_a_page_without_a_file_of_results_shows_all_of_them(context: BenchContext) -> None:
    text = page(run(context), None)
    assert "| mixed: p50 | " in text
    assert "| mixed: share of a core | " in text
    assert "- mixed: load average 1.2, busy 8%" in text


def test_a_page_names_missed_targets_and_cases_that_were_not_measured(context: BenchContext) -> None:
    measured(context, "etcdctl check perf, load l: writes", 100, 100)
    context.cautions["busy"] = None
    text = page(run(context, sizes="no space left"), "raw.json")
    assert "etcdctl check perf, load l: writes (>= 1.5 x etcd)" in text
    assert "Not measured:\n\n- sizes: no space left\n" in text
    assert "Read with care:\n\n- busy\n" in text


async def test_a_page_names_the_missing_programs(context: BenchContext, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(context.folder))
    await large.pods(context)
    assert control_planes(context, "idle") == ["quarterdeck"]
    text = page(run(context), "raw.json")
    assert "| not measured (`pods`) |" in text
    assert "- pods: kwok is not on PATH" in text
    assert "- idle: the stock control plane needs kube-apiserver, kube-controller-manager, kube-scheduler" in text
