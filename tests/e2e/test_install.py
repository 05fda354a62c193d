"""The wheel works without the source tree: it is installed in one folder and used in another, empty one."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.e2e.support import PATIENCE_S, REPOSITORY, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

PORT_BASE = 24200

Run = Callable[..., str]


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built and unpacked without a network. It uses the dependencies of these tests."""
    folder = tmp_path_factory.mktemp("installed")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(folder / "dist")]
    subprocess.run(build, cwd=REPOSITORY, check=True, capture_output=True)
    (wheel,) = (folder / "dist").glob("*.whl")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--no-compile"]
    subprocess.run([*pip, "--target", str(folder / "site"), str(wheel)], check=True, capture_output=True)
    return folder / "site"


@pytest.fixture
def run(installed: Path, tmp_path: Path) -> Run:
    """Runs a command in the empty folder. The command must succeed, and its output is returned."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("QD_")}
    path = os.pathsep.join((str(installed / "bin"), os.environ["PATH"]))
    environment = {**kept, "PATH": path, "PYTHONPATH": str(installed), "COLUMNS": "200"}

    def run(*argv: str, **more: str) -> str:
        done = subprocess.run(
            argv, cwd=tmp_path, env={**environment, **more}, capture_output=True, text=True, timeout=100, check=False
        )
        assert done.returncode == 0, f"{argv} ended {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    return run


def test_the_first_commands_work_in_an_empty_folder(run: Run, installed: Path, tmp_path: Path) -> None:
    where = run(sys.executable, "-c", "import controlplane, node; print(controlplane.__file__, node.__file__)")
    assert where.count(str(installed)) == 2
    assert "examples" in run("qd", "--help")
    assert "leader-kill" in run("qd", "chaos", "list")
    size = ("--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE))
    try:
        said = run("qd", "local", "up", *size, "--apply", "examples/web.yaml")
        assert "try      qd get pods -o wide" in said
        assert len(json.loads(run("qd", "status", "-o", "json"))["replicas"]) == 1
        (rules,) = re.findall(r"^rule_files: \[(.*)\]", run("qd", "prometheus"), re.MULTILINE)
        assert Path(rules).is_relative_to(installed)
        assert {path.name for path in Path(rules).parent.iterdir()} == {"alerts.yml", "dashboard.json"}
        typed = {"_QD_COMPLETE": "bash_complete", "COMP_WORDS": "qd scale deployment/", "COMP_CWORD": "2"}
        # Completion answers within two seconds, and omits what it has not found by then.
        wait_until(lambda: run("qd", **typed).split() == ["plain,deployment/web"], PATIENCE_S)
    finally:
        run("qd", "local", "down", "--destroy")
    assert list(tmp_path.iterdir()) == []


def test_the_examples_can_be_written_out(run: Run, tmp_path: Path) -> None:
    written = run("qd", "examples").split()
    assert "examples/web.yaml" in written
    assert all((tmp_path / name).is_file() for name in written)


def test_the_wheel_has_the_committed_examples_and_nothing_generated(installed: Path) -> None:
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "examples"]
    committed = subprocess.run(listing, cwd=REPOSITORY, check=True, capture_output=True, text=True).stdout.split()
    package = installed / "quarterdeck"
    files = (file for file in (package / "examples").rglob("*") if file.is_file() and "__pycache__" not in file.parts)
    assert {file.relative_to(package).as_posix() for file in files} == set(committed)


def test_the_wheel_leaves_out_the_development_tools(installed: Path) -> None:
    assert not (installed / "tools").exists()
