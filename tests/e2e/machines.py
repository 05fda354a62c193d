"""The test machines of ``chaos.cluster.machines``, and copies of the code to install on them."""

from __future__ import annotations

import shutil
from pathlib import Path

from chaos.cluster.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import REPOSITORY

__all__ = ["PATIENCE_S", "Machines", "machines_on", "release"]


def release(folder: Path, source: Path = REPOSITORY) -> Path:
    """Copy the code as a release with this name. Releases differ only in a comment.

    With another release as ``source``, the copy includes the bytecode of that release."""
    for package in ("controlplane", "node"):
        being_written = shutil.ignore_patterns("*.pyc.*")
        shutil.copytree(source / package, folder / package, symlinks=True, ignore=being_written)
    with (folder / "node" / "__init__.py").open("a") as file:
        file.write(f"# {folder.name}\n")
    return folder
