"""`make scale` as a command, at a small size. The tests do not check performance."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.e2e.support import PATIENCE_S, REPOSITORY

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCALE = [sys.executable, "-m", "tools.bench.scale", "--port-base", "30600", "--nodes", "5", "--slack", "100"]


def nothing_is_left(folder: Path) -> bool:
    commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    return not any(f"{folder}/" in command for command in commands) and not list(folder.iterdir())


@pytest.mark.parametrize("nodes", [[], ["--agents"]], ids=["kubelets", "agents"])
def test_a_cluster_grows_survives_its_leader_and_is_removed(tmp_path: Path, nodes: list[str]) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    done = subprocess.run(SCALE + nodes, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("killed the leader r") == 2
    assert "pods ready: 50 of 50" in done.stdout
    assert done.stdout.endswith("verdict: PASS (time limits multiplied by 100)\n")
    assert nothing_is_left(tmp_path)


def test_ctrl_c_removes_the_cluster(tmp_path: Path) -> None:
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(SCALE, cwd=REPOSITORY, env=environment, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        assert any("nodes are ready" in line for line in child.stdout)
        child.send_signal(signal.SIGINT)
        assert child.wait(PATIENCE_S) == 130
    assert nothing_is_left(tmp_path)
