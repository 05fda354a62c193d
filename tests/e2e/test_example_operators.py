"""The operator tutorial, and the examples on kopf and in Go that have a bug for each fault. kopf comes from PyPI."""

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
GO = ROOT / "examples" / "go-operator"
KOPF = "kopf run -A faults/bugs.py"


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
    finding, *passing = runs = [shell(one) for one in re.findall(r"^qd operator test .*", TUTORIAL, re.MULTILINE)]
    sys.stdout.writelines(one.stdout + one.stderr for one in runs)
    assert re.search(r"FINDING 1 .*", TUTORIAL)[0] in finding.stdout
    assert [one.returncode for one in (finding, *passing)] == [1, 0, 0]


@pytest.fixture(scope="module")
def go_manager(tmp_path_factory) -> Path:
    program = tmp_path_factory.mktemp("go") / "manager"
    subprocess.run(["go", "build", "-o", program, "."], cwd=GO, check=True)
    return program


@pytest.fixture(params=["kopf", pytest.param("go", marks=pytest.mark.needs("go", "golang-go"))])
def sweep(request, shell):
    """Test an example with some options, and with the bug of this name."""

    def run(options: str, bug: str = ""):
        command = f"qd operator test --patience 15s {options}"
        if request.param == "kopf":
            return shell(f"{command} --apply faults/peering.yaml --apply page.yaml -- {KOPF}", BUG=bug)
        manager = f"{request.getfixturevalue('go_manager')} --leader-elect --bug={bug}"
        return shell(f"{command} --apply config/crd --sample config/sample.yaml -- {manager}", GO)

    return run


@pytest.mark.parametrize("fault", OperatorFault)
def test_each_fault_finds_its_bug(sweep, fault: OperatorFault) -> None:
    assert f"FINDING 1 ({fault})" in sweep(f"--faults {fault} --fail-fast", fault).stdout


def test_the_corrected_example_has_no_finding(sweep) -> None:
    done = sweep("")
    assert done.returncode == 0, done.stdout
