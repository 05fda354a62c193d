"""A benchmark run keeps its finished cases, also when another case fails."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from tools.bench import __main__ as bench
from tools.bench import go_programs, report
from tools.bench.peers import OURS, PEER, RELEASE


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that runs these fake cases, with an etcd that only tells its version."""
    (tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: 3.7.9\n")
    (tmp_path / "etcd").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(bench, "_busy_share", lambda: 0.0)

    def run_cases(*flags: str, **cases):
        monkeypatch.setattr(bench, "CASES", cases)
        only = [f"--only={name}" for name in cases]
        return CliRunner().invoke(bench.main, [*only, "--out", str(tmp_path / "page.md"), *flags])

    return run_cases


def measures(value: float, *, skipped: str = ""):
    async def case(context) -> None:
        context.skipped = skipped
        for is_ours, figure in ((True, value), (False, 100)):
            context.figures.note(is_ours, "load: throughput", figure, "/s", higher_is_better=True)

    return case


async def fails(context) -> None:
    await measures(1)(context)
    raise RuntimeError("refused")


def stored(folder: Path) -> dict[str, float]:
    return {name: one["results"][0]["quarterdeck"]["median"] for name, one in report.load(folder / "page.md").items()}


def test_a_case_replaces_only_its_own_section(run, tmp_path: Path) -> None:
    assert run(writes=measures(150), reads=measures(200)).exit_code == 0
    assert run(reads=measures(300)).exit_code == 0
    page = (tmp_path / "page.md").read_text()
    assert "| load: throughput | 150 /s | 100 /s | 1.50 |" in page
    assert "| load: throughput | 300 /s | 100 /s | 3.00 |" in page
    assert "200 /s" not in page
    assert "etcd 3.7.9" in page


def test_failed_incomplete_and_quick_cases_leave_their_earlier_results(run, tmp_path: Path) -> None:
    run(gaps=measures(110), writes=measures(120))
    done = run(gaps=fails, writes=measures(1, skipped="a program is missing"), reads=measures(130))
    assert done.exit_code == 1
    assert "gaps has failed: RuntimeError: refused" in done.stderr
    assert "a program is missing" in done.stderr
    run("--quick", reads=measures(1))
    assert stored(tmp_path) == {"gaps": 110, "writes": 120, "reads": 130}


def test_a_case_ends_at_its_time_limit(run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench.BenchProgress, "limit_s", lambda _: 0)
    assert "its time limit of 0 s was over" in run(reads=lambda _: asyncio.Event().wait()).stderr


def test_a_damaged_file_of_results_is_refused_before_any_case(run, tmp_path: Path) -> None:
    (tmp_path / "page-raw.json").write_text("{")
    done = run(reads=fails)
    assert (done.exit_code, "page-raw.json" in done.stderr) == (2, True)


def test_an_old_etcd_without_go_is_refused_with_the_remedy(run, tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: 3.4.23\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(go_programs, "_FOLDER", tmp_path / "built")
    done = run(reads=measures(150))
    assert done.exit_code == 2
    assert "install Go, or name a release 3.7 of github.com/etcd-io/etcd with --etcd PATH" in done.stderr
    assert run("--etcd", "etcd", reads=measures(150)).exit_code == 0
    assert "etcd 3.4.23" in (tmp_path / "page.md").read_text()


@pytest.mark.parametrize(
    ("on_path", "flags", "used"),
    [("1.34.3", (), "1.37.2"), ("1.37.9", (), "1.37.9"), ("1.34.3", ("--kube-apiserver=kube-apiserver",), "1.34.3")],
)
def test_kubernetes_has_our_release_unless_another_is_named(run, tmp_path, monkeypatch, on_path, flags, used) -> None:
    (built := tmp_path / "built").mkdir()
    monkeypatch.setattr(go_programs, "KUBERNETES", built)
    for folder, version in ((tmp_path, on_path), (built, "1.37.2")):
        for name in go_programs.CONTROL_PLANE:
            (folder / name).write_text(f"#!/bin/sh\necho Kubernetes v{version}\n")
            (folder / name).chmod(0o755)
    assert run(*flags, api=measures(150)).exit_code == 0
    assert f"Kubernetes {used}" in (tmp_path / "page-raw.json").read_text()


@pytest.fixture
def release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder that looks like a release that is set up, but not compiled."""
    for folder in ("controlplane", ".venv"):
        (tmp_path / "old" / folder).mkdir(parents=True)
    (tmp_path / "old" / ".venv" / ".runtime").touch()
    monkeypatch.setattr(bench, "compiled", lambda: False)
    return tmp_path / "old"


async def on_each_side(context) -> None:
    for kind in context.turns(context.settings.sides):
        context.note_side(kind, "load: throughput", {OURS: 150, RELEASE: 50, PEER: 100}[kind], "/s")


def test_a_comparison_with_a_release_is_printed_but_not_stored(run, release: Path, tmp_path: Path) -> None:
    done = run("--release", str(release), reads=on_each_side)
    assert f"| Quarterdeck (interpreted) | {release} (interpreted) |" in done.stdout
    assert [line for line in done.stdout.splitlines() if "load" in line] == [
        "| load: throughput | 150 /s | 50.0 /s | 3.00 |"
    ]
    assert not (tmp_path / "page.md").exists()


def test_with_all_sides_only_the_usual_competitor_reaches_the_page(run, release: Path, tmp_path: Path) -> None:
    done = run("--release", str(release), "--all-sides", reads=on_each_side)
    assert "| load: throughput | 150 /s | 50.0 /s | 3.00 |" in done.stdout
    page = (tmp_path / "page.md").read_text()
    assert [line for line in page.splitlines() if "| load" in line] == ["| load: throughput | 150 /s | 100 /s | 1.50 |"]


def test_an_interpreted_release_is_refused_beside_compiled_replicas(run, release: Path, monkeypatch) -> None:
    monkeypatch.setattr(bench, "compiled", lambda: True)
    done = run("--release", str(release), reads=on_each_side)
    assert (done.exit_code, f"run `make -C {release} native`" in done.stderr) == (2, True)


def test_an_unknown_release_and_a_case_that_cannot_run_one_are_refused(run, release: Path) -> None:
    assert "neither a source folder nor a git ref" in run("--release", "no-such-ref", reads=fails).stderr
    assert "--release cannot run volumes" in run("--release", str(release), volumes=fails).stderr
