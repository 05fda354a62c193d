"""A small, fixed part of the differential test."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.api_diff.launch import HOW_TO_INSTALL, find_apiserver
from tests.conftest import not_run


@pytest.mark.needs("etcd", "etcd-server")
@pytest.mark.timeout(600)
def test_all_differences_from_kube_apiserver_are_listed():
    if find_apiserver() is None:
        not_run(HOW_TO_INSTALL)
    command = [sys.executable, "-m", "tests.api_diff", "--seed", "1", "--cases", "400", "--every", "5"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
