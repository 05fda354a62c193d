"""Every build has a newer version than the builds of earlier sources, however its sources were obtained."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest
from hatchling.metadata.core import ProjectMetadata
from hatchling.plugin.manager import PluginManager
from packaging.version import Version

from tools.version import build_version

ROOT = Path(__file__).parents[3]

pytestmark = [
    pytest.mark.needs("git", "git"),
    pytest.mark.skipif(not (ROOT / ".git").exists(), reason="in a git archive, tools/version.py has a fixed time"),
]

NOON_S = 1798286400  # 2026-12-26 12:00:00 UTC
PROJECT = """
[project]
name = "node"
dynamic = ["version"]
[tool.hatch.version]
source = "code"
path = "tools/version.py"
expression = "build_version('0.5.0.dev')"
"""


def git(folder, *words, at_s=NOON_S):
    settings = {"GIT_COMMITTER_DATE": f"{at_s} +0900", "GIT_CONFIG_GLOBAL": os.devnull}
    command = ["git", "-C", folder, "-c", "user.name=a", "-c", "user.email=a@example.com", *words]
    return subprocess.run(command, env=os.environ | settings, check=True, capture_output=True, text=True).stdout.strip()


def version_of(folder):
    return Version(ProjectMetadata(str(folder), PluginManager()).version)


@pytest.fixture
def clone(tmp_path):
    folder = tmp_path / "clone"
    for name, text in {"pyproject.toml": PROJECT, "node/__init__.py": "", ".gitignore": "__pycache__"}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "tools").mkdir()
    for name in ("tools/version.py", ".gitattributes"):
        shutil.copy(ROOT / name, folder / name)
    git(folder, "init")
    git(folder, "add", ".")
    git(folder, "commit", "-m", "first", at_s=NOON_S - 60)
    git(folder, "commit", "--allow-empty", "-m", "second")
    return folder


def test_a_build_is_between_the_last_release_and_the_next(clone):
    """Regression: every build had the version 0.1.0, so `pip install --upgrade` installed nothing."""
    assert str(version_of(clone)) == f"0.5.0.dev20261226120000+g{git(clone, 'rev-parse', 'HEAD')[:8]}"
    assert Version("0.1.0") < version_of(clone) < Version(build_version("0.5.0")) == Version("0.5.0")


@pytest.mark.parametrize("later_s", [60, 0, -3600])
def test_a_commit_is_newer_than_its_parent_whatever_its_date(clone, later_s):
    before = version_of(clone)
    git(clone, "commit", "--allow-empty", "-m", "third", at_s=NOON_S + later_s)
    assert version_of(clone).dev > before.dev


def test_uncommitted_changes_are_newer_than_the_commit(clone):
    committed = version_of(clone)
    (clone / "node" / "new.py").touch()
    os.utime(clone / "node" / "new.py", (0, NOON_S + 60))
    added = version_of(clone)
    (clone / "node" / "__init__.py").unlink()
    os.utime(clone / "node", (0, NOON_S + 120))
    assert committed < added < version_of(clone)


def test_a_shallow_clone_has_the_version_of_its_commit(clone, tmp_path):
    git(tmp_path, "clone", "--depth=1", clone.as_uri(), "shallow")
    assert version_of(tmp_path / "shallow") == version_of(clone)


def test_a_git_archive_has_the_version_of_its_commit_even_inside_another_repository(clone, tmp_path):
    git(clone, "archive", "--output", tmp_path / "sources.tar", "HEAD")
    git(tmp_path, "init")
    git(tmp_path, "commit", "--allow-empty", "-m", "other", at_s=NOON_S + 60)
    with tarfile.open(tmp_path / "sources.tar") as archive:
        archive.extractall(tmp_path / "archive", filter="data")
    assert version_of(tmp_path / "archive") == version_of(clone)


@pytest.mark.slow
def test_an_sdist_has_the_version_of_its_commit(clone, tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "--target", "sdist", "--directory", tmp_path]
    subprocess.run(build, cwd=clone, check=True, capture_output=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path / "sdist", filter="data")
    assert version_of(next((tmp_path / "sdist").iterdir())) == version_of(clone)


def test_a_copy_without_history_has_the_time_of_its_newest_file(clone):
    shutil.rmtree(clone / ".git")
    for file in clone.rglob("*"):
        os.utime(file, (0, NOON_S + (60 if file.name == "__init__.py" else 0)))
    assert str(version_of(clone)) == "0.5.0.dev20261226120100"


def test_the_declared_version_follows_the_changelog():
    """If the version stayed that of a release, pip would again install none of the later builds."""
    expression = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["version"]["expression"]
    declared = Version(expression.split("'")[1])
    changelog = (ROOT / "CHANGELOG.md").read_text()
    released = Version(re.search(r"^## \[([0-9.]+)\]", changelog, re.MULTILINE)[1])
    has_changes = re.search(r"^## \[Unreleased\]\s+(?!\s|## )", changelog, re.MULTILINE) is not None
    assert (declared.is_devrelease and declared > released) if has_changes else declared == released
