"""`qd` explains an upgrade of the distribution's Python, which hides the packages of a virtual environment."""

from __future__ import annotations

import shutil
import subprocess
import tomllib
import venv
from pathlib import Path

from tests.e2e.support import REPOSITORY


def test_qd_says_how_to_repair_an_environment_of_another_python(tmp_path: Path) -> None:
    """Regression: the command and the service ended with a ModuleNotFoundError."""
    venv.create(tmp_path, symlinks=True)
    wheel = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    for source, target in wheel["shared-data"].items():
        (tmp_path / target).parent.mkdir(parents=True)
        shutil.copy(REPOSITORY / source, tmp_path / target)
    (tmp_path / "bin/qd").write_text("from controlplane.cli.main import main\nmain()")
    (tmp_path / "lib/python3.2/site-packages/quarterdeck-0.7.0.dist-info").mkdir(parents=True)
    qd = [tmp_path / "bin/python", tmp_path / "bin/qd", "--version"]
    done = subprocess.run(qd, env={}, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.startswith("error: Quarterdeck is not installed for Python 3.")
    assert "python3.2/site-packages/quarterdeck-0.7.0" in done.stderr
    assert f"-m venv --upgrade {tmp_path}\n" in done.stderr
