"""The plugins of our own tests, each in a pytest run of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.durations import RECORD
from tests.tidy.sources import ROOT

pytestmark = pytest.mark.slow

HEAD = "import logging, pathlib, subprocess, sys, pytest\n"


def pytest_in(folder: Path, plugin: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", plugin, "-v", *options]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def slice_in(folder: Path, commit: str, seconds: int, recorded: dict[str, float]) -> subprocess.CompletedProcess[str]:
    (folder / "tests").mkdir(exist_ok=True)
    (folder / RECORD).write_text("".join(f"test_x.py::test_{name} 1 {time_s}\n" for name, time_s in recorded.items()))
    return pytest_in(folder, "tests.long_slice", f"--slice={commit}", f"--slice-seconds={seconds}", "--slice-reserve=1")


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


def test_a_commit_chooses_the_order_of_a_slice_whose_failures_count(tmp_path: Path) -> None:
    (tmp_path / "test_x.py").write_text(f"""{HEAD}
@pytest.mark.parametrize("n", range(9))
def test_n(n): assert n
@pytest.mark.needs("no-such-program", "none")
def test_lacking(): pass
def test_unrecorded(): pass
def test_too_long(): pass
@pytest.fixture(scope="module")
def cluster(): pass
def test_after_a_long_set_up(cluster): pass
""")
    recorded = {"lacking": 1, "too_long": 76, "after_a_long_set_up": 1} | {f"n[{n}]": 1 for n in range(9)}
    first, again, other = (slice_in(tmp_path, commit, 300, recorded) for commit in "aab")
    assert outcomes(first) == outcomes(again) != outcomes(other)
    assert sorted(outcomes(other)) == [("n[0]", "FAILED"), *((f"n[{n}]", "PASSED") for n in range(1, 9))]
    assert first.returncode == 1


def test_a_slice_without_time_for_a_test_fails(tmp_path: Path) -> None:
    (tmp_path / "test_x.py").write_text("def test_a(): pass")
    done = slice_in(tmp_path, "a", 0, {"a": 1})
    assert (outcomes(done), done.returncode) == ([], pytest.ExitCode.NO_TESTS_COLLECTED)
    assert "the slice has no verdict" in done.stdout


def test_a_hang_fails_the_slice_which_cleans_up(tmp_path: Path) -> None:
    (tmp_path / "test_x.py").write_text(f"""{HEAD}
@pytest.fixture(scope="module")
def cluster():
    yield
    pathlib.Path("cleaned").touch()
@pytest.mark.parametrize("n", range(2))
def test_endless(cluster, n): subprocess.run(["sleep", "600"], check=True)
""")
    done = slice_in(tmp_path, "a", 3, {"endless[0]": 0.1, "endless[1]": 0.1})
    assert ([outcome for _, outcome in outcomes(done)], done.returncode) == (["FAILED"], 1)
    assert "the test hangs" in done.stdout
    assert (tmp_path / "cleaned").exists()


def test_a_slice_ends_the_detached_processes_of_an_interrupted_program(tmp_path: Path) -> None:
    """Regression: replicas stayed, because the program that would have stopped them was interrupted."""
    (tmp_path / "test_x.py").write_text(f"""{HEAD}
from controlplane.local.programs import environment
def test_endless():
    subprocess.check_call("setsid sleep 60 >&- 2>&- & echo $! >pid; exec sleep 600", shell=True, env=environment())
""")
    slice_in(tmp_path, "a", 3, {"endless": 0.1})
    pid = int((tmp_path / "pid").read_text())
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
