"""The operator tutorial, and the example on kopf that has a bug for each fault. kopf is installed from PyPI."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from controlplane.testing.operators.faults import OperatorFault

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "docs/tutorials/find-an-operator-bug.md").read_text()
BUGS = "qd operator test --apply faults/peering.yaml --apply page.yaml --patience 15s {} -- kopf run -A faults/bugs.py"


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """Run a command as a reader of the tutorial does, in a copy of the examples."""
    folder = tmp_path_factory.mktemp("tutorial")
    venv.create(folder / "venv", with_pip=True)
    path = os.pathsep.join([str(folder / "venv" / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])

    def run(command: str, cwd: Path = folder / "examples" / "operator", **variables: str):
        environment = os.environ | {"PATH": path} | variables
        return subprocess.run(shlex.split(command), cwd=cwd, env=environment, capture_output=True, text=True)

    for command in ("pip install kopf kubernetes", "qd examples"):
        assert command in TUTORIAL
        run(command, folder).check_returncode()
    return run


def test_the_tutorial_leads_from_the_bug_to_its_fix(shell) -> None:
    finding, *passing = map(shell, re.findall(r"^qd operator test .*", TUTORIAL, re.MULTILINE))
    assert re.search(r"FINDING 1 .*", TUTORIAL)[0] in finding.stdout
    assert [one.returncode for one in (finding, *passing)] == [1, 0, 0]


@pytest.mark.parametrize("fault", OperatorFault)
def test_each_fault_finds_its_bug(shell, fault: OperatorFault) -> None:
    assert f"FINDING 1 ({fault})" in shell(BUGS.format(f"--faults {fault} --fail-fast"), BUG=fault).stdout


def test_the_corrected_example_has_no_finding(shell) -> None:
    done = shell(BUGS.format(""))
    assert done.returncode == 0, done.stdout
