"""`make bench` as a command: its measurements, its output files, and that it leaves no processes. The test does not
check performance."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.support import PATIENCE_S, REPOSITORY, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.needs("etcd", "etcd-server"),
    pytest.mark.needs("etcdctl", "etcd-client"),
]

PORT_BASE = 30700
BENCH = [sys.executable, "-m", "tools.bench", "--port-base", str(PORT_BASE), "--rounds", "1", "--seconds", "1"]
BENCH += ["--etcd", "etcd"]  # any release will do, so none is built


def nothing_runs() -> None:
    """Check that no process has the benchmark's ports in its arguments."""
    search = ["pgrep", "-f", "127.0.0.1:3[01]7[0-9][0-9]"]
    wait_until(lambda: subprocess.run(search, check=False).returncode == 1, PATIENCE_S)


def test_a_case_is_measured_on_both_and_written_down(tmp_path: Path) -> None:
    out = tmp_path / "benchmarks.md"
    done = subprocess.run(
        [*BENCH, "--only", "reads", "--out", str(out)], cwd=REPOSITORY, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "[1/2, about" in done.stderr
    row = next(line for line in out.read_text().splitlines() if "clients: throughput" in line)
    ours, etcd = (float(cell.split()[0].replace(",", "")) for cell in row.split("|")[2:4])
    assert min(ours, etcd) > 0
    nothing_runs()


@pytest.mark.long
def test_ctrl_c_keeps_the_finished_cases_and_leaves_nothing_running(tmp_path: Path) -> None:
    out, log = tmp_path / "benchmarks.md", tmp_path / "log"
    with log.open("wb") as output:
        child = subprocess.Popen(
            [*BENCH, "--only", "reads", "--only", "stalls", "--out", str(out)], cwd=REPOSITORY, stderr=output,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
        )  # fmt: skip
    try:
        wait_until(lambda: "longest stall of the loop" in log.read_text() or child.poll() is not None, 200)
        os.kill(child.pid, signal.SIGINT)
        assert child.wait(PATIENCE_S) == 130, log.read_text()
    finally:
        if child.poll() is None:
            child.kill()
            child.wait()
    assert "clients: throughput" in out.read_text()
    nothing_runs()


@pytest.mark.long
@pytest.mark.hosts
@pytest.mark.needs("keepalived", "keepalived")
def test_the_gap_at_the_address_is_measured_beside_keepalived(tmp_path: Path) -> None:
    out = tmp_path / "benchmarks.md"
    done = subprocess.run(
        [*BENCH, "--only", "address", "--out", str(out)], cwd=REPOSITORY, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    row = next(line for line in out.read_text().splitlines() if "beside keepalived with its defaults" in line)
    ours, keepalived = (float(cell.split()[0]) for cell in row.split("|")[2:4])
    assert 0 < ours < keepalived


def test_every_front_answers_calls_and_streams() -> None:
    command = [sys.executable, "-m", "tools.bench.fronts", "--clients", "4", "--seconds", "0.2"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rows = [line.split() for line in done.stdout.splitlines()[1:]]
    fronts = ("h2", "grpcio", "grpcio-sync")
    assert [row[:2] for row in rows if row[1] in fronts] == [[load, f] for load in ("unary", "stream") for f in fronts]
    assert all(float(row[2].replace(",", "")) > 0 for row in rows)
