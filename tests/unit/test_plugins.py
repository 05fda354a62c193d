"""The plugins of our own tests, each in a pytest run of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import conftest
from tests.tidy.sources import ROOT

pytestmark = pytest.mark.slow

HEAD = "import logging, pathlib, subprocess, sys, pytest\n"


def pytest_in(folder: Path, plugin: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", plugin, "-v", *options]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def outcomes(done: subprocess.CompletedProcess[str]) -> list[tuple[str, str]]:
    return re.findall(r"^\S+::test_(\S+) ([A-Z]+)", done.stdout, re.MULTILINE)


def test_a_traceback_of_any_process_fails_the_test_that_did_not_declare_it(tmp_path: Path) -> None:
    (tmp_path / "test_x.py").write_text(f"""{HEAD}
def crash(): subprocess.run([sys.executable, "-c", "import controlplane; 1 / 0"], capture_output=True)
def test_child(): crash()
def test_clean(): logging.getLogger("quarterdeck").error("the disk is full")
def test_own(): logging.getLogger("quarterdeck").warning("internal error")
def logged_by_asyncio(work):
    try: work()
    except Exception: logging.getLogger("asyncio").exception("Task exception was never retrieved")
def test_of_a_fake(): logged_by_asyncio(lambda: 1 / 0)
def test_of_the_product(): logged_by_asyncio(lambda: sys.modules["chaos.tracebacks"].summary(None))
@pytest.mark.provokes("ZeroDivisionError")
def test_declared(): crash()
@pytest.mark.provokes("KeyError")
def test_other(): crash()
""")
    assert dict(outcomes(pytest_in(tmp_path, "tests.log_check"))) == {
        "child": "FAILED", "clean": "PASSED", "own": "FAILED", "declared": "PASSED", "other": "FAILED",
        "of_a_fake": "PASSED", "of_the_product": "FAILED",
    }  # fmt: skip


@pytest.mark.parametrize("marker", ["long", "quick"])
def test_a_test_whose_marker_no_set_would_find_is_refused(marker: str) -> None:
    item = SimpleNamespace(path=Path(__file__), nodeid="test_x", get_closest_marker=lambda name: name == marker)
    with pytest.raises(pytest.UsageError, match="no set runs test_x"):
        conftest._check_markers(item)
