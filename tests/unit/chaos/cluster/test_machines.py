"""The command ``qd`` of a test machine belongs to the source tree that is installed there."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

from chaos.cluster.machines import Machines


def source_tree(folder: Path, package: str) -> Path:
    """Create a source tree whose command is in this package, and prints the name of its module."""
    (folder / package).mkdir(parents=True)
    (folder / "controlplane/__init__.py").touch()
    (folder / package / "main.py").write_text("def main():\n    print(__name__)\n")
    return folder


def test_the_command_keeps_its_path_and_starts_the_installed_release(tmp_path: Path) -> None:
    """An upgraded ``qd server`` restarts itself by the path with which the earlier release was started."""
    machines = Machines(tmp_path, Mock(enter=lambda _: []))
    machines.install("m1", source_tree(tmp_path / "0.9.0", "controlplane/cli"))
    command = machines.command("m1")
    assert machines.run("m1", *command) == "controlplane.cli.main\n"
    machines.install("m1", source_tree(tmp_path / "new", "controlplane/qd/cli"))
    assert machines.run("m1", *command) == "controlplane.qd.cli.main\n"
