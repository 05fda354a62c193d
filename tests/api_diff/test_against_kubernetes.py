"""A small, fixed part of the differential test, with the recorded answers of kube-apiserver."""

import subprocess
import sys
from pathlib import Path

import pytest

from tools.bench.go_programs import KUBERNETES_VERSION


@pytest.mark.timeout(600)
def test_all_differences_from_kube_apiserver_are_listed():
    command = [sys.executable, "-m", "tests.api_diff", "--replay"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"kube-apiserver {KUBERNETES_VERSION}\n" in done.stderr, "run `make api-diff RECORD=1`"
