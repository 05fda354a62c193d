"""`qd` explains a Python that is too old, and an upgrade of Python, which hides the packages of an environment."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

from tests.e2e.support import REPOSITORY
from tests.unit.local.support import script


def test_qd_says_how_to_repair_an_environment_of_another_python(tmp_path: Path) -> None:
    """Regression: the command and the service ended with a ModuleNotFoundError."""
    venv.create(tmp_path, symlinks=True)
    wheel = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    for source, target in wheel["shared-data"].items():
        (tmp_path / target).parent.mkdir(parents=True)
        shutil.copy(REPOSITORY / source, tmp_path / target)
    (tmp_path / "bin/qd").write_text("from controlplane.qd.cli.main import main\nmain()")
    (tmp_path / "lib/python3.2/site-packages/quarterdeck-0.7.0.dist-info").mkdir(parents=True)
    qd = [tmp_path / "bin/python", tmp_path / "bin/qd", "--version"]
    done = subprocess.run(qd, env={}, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.startswith("error: Quarterdeck is not installed for Python 3.")
    assert "python3.2/site-packages/quarterdeck-0.7.0" in done.stderr
    assert f"-m venv --upgrade {tmp_path}\n" in done.stderr


def test_make_refuses_the_environment_of_an_older_python_before_pip_changes_it(tmp_path: Path) -> None:
    """Regression: pip replaced the libraries of a running cluster, and `qd` ended with a SyntaxError."""
    (tmp_path / "bin").mkdir()
    as_old = "import sys; sys.version_info = (3, 13, 9)"
    script(tmp_path / "bin/python", f'[ "$1" = -c ] || exit 1; exec {sys.executable} -Sc "{as_old}; $2"')
    done = subprocess.run(
        ["make", "setup", f"VENV={tmp_path}"], cwd=REPOSITORY, capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert "needs Python 3.14 or newer" in done.stderr
    assert "rm -rf .venv" in done.stderr
    assert "installing" not in done.stdout
