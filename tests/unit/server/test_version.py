"""The version of a build identifies its sources, so that a repository can confirm it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import controlplane
from controlplane.__main__ import main
from controlplane.base.process import tree_id, version


def test_two_builds_of_one_release_call_themselves_differently() -> None:
    """Regression: two different builds both had the version 0.1.0."""
    shown = CliRunner().invoke(main, ["--version"]).output
    assert shown == f"quarterdeck, version {version()}\n"
    assert re.fullmatch(r"\d+\.\d+\.\d+(-dev\.\d{14})?\+[0-9a-f]{10}", version())


@pytest.mark.slow
def test_a_copy_of_the_control_plane_alone_knows_its_version(tmp_path: Path) -> None:
    """Regression: a replica from `make native` did not start. It raised FileNotFoundError, because the agent's package
    is not in its folder."""
    sources = Path(controlplane.__file__).parent
    shutil.copytree(sources, tmp_path / "controlplane", ignore=shutil.ignore_patterns("__pycache__"))
    shown = subprocess.run(
        [sys.executable, "-m", "controlplane", "--version"],
        env=os.environ | {"PYTHONPATH": f"{tmp_path}:{sources.parent}", "PYTHONSAFEPATH": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert shown.stdout == f"quarterdeck, version {version()}\n", shown.stderr


@pytest.mark.needs("git", "git")
def test_the_id_of_the_code_is_gits_own(tmp_path: Path) -> None:
    for name in ("a.py", "a/b.py", "a-b/c.txt", "ab"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        if not (tmp_path / name).is_dir():
            (tmp_path / name).write_text(name)
    (tmp_path / "ab").chmod(0o755)

    def git(*words: str) -> str:
        done = subprocess.run(["git", "-C", tmp_path, *words], check=True, capture_output=True, text=True)
        return done.stdout.strip()

    git("init", "-q")
    git("add", "a.py", "a", "a-b", "ab")
    told = git("write-tree")
    (tmp_path / ".git").rename(tmp_path.parent / "elsewhere")
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "of a branch that was left" / "__pycache__").mkdir(parents=True)
    (tmp_path / "a" / "b.pyc").write_bytes(b"made of b.py")
    assert tree_id(tmp_path) == told
    (tmp_path / "ab").write_text("another line")
    assert tree_id(tmp_path) != told
