"""Each build in tests/broken still changes the code that it is meant to break. Its own test takes minutes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.broken import BUILDS, MACHINE_BUILDS
from tests.tidy.sources import ROOT


def problems_of(path: Path) -> list[str]:
    """Apply the patches in a new process, so that they cannot affect other tests."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.broken.patches", str(path)], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    problems: list[str] = json.loads(done.stdout)
    return problems


FOLDERS = {name: build.path for name, build in BUILDS.items()} | MACHINE_BUILDS


@pytest.mark.parametrize("name", FOLDERS)
def test_a_broken_build_patches_existing_names_wherever_they_are_imported(name: str) -> None:
    """Regression: a second module imported the patched constant, so impatient-with-kubelets behaved correctly."""
    assert problems_of(FOLDERS[name] / "sitecustomize.py") == []


def test_a_patch_of_a_missing_name_is_reported(tmp_path: Path) -> None:
    patch = tmp_path / "sitecustomize.py"
    patch.write_text("from controlplane.base import clock\nclock.GONE = 1\nclock.SystemClock.gone = 1\n")
    assert problems_of(patch) == [
        "controlplane.base.clock.GONE does not exist",
        "controlplane.base.clock.SystemClock.gone does not exist",
    ]
