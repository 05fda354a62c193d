"""``qd chaos`` on test machines: an application stays reachable, and no run leaves anything behind."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.broken import MACHINE_BUILDS
from tests.e2e.chaos_support import leftovers
from tests.e2e.support import QD, Qd, wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(900)]

#: The options for a machine that runs other tests too.
BUSY = ("--slack", "10", "--rate", "25")


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    made = Qd(tmp_path)
    yield made
    left = leftovers(made)
    if left:
        made.run("chaos", "heal")
    assert left == []


def broken(qd: Qd, build: str) -> Qd:
    """Return a command for the same folder, whose machines run a broken build."""
    made = Qd(qd.folder)
    made.environment["PYTHONPATH"] = str(MACHINE_BUILDS[build])
    return made


def plug_verdicts(done: subprocess.CompletedProcess[str]) -> list[str]:
    (trial,) = json.loads(done.stdout)["acts"]
    return [one["verdict"] for one in trial["findings"] if one["rule"].startswith("pull the plug")]


def history_of(qd: Qd) -> Path:
    (history,) = qd.root.glob("machines/chaos/*/history.jsonl")
    return history


@pytest.mark.long
def test_a_pulled_plug_passes_with_its_exact_limits_and_so_does_its_history(qd: Qd) -> None:
    qd.ok("chaos", "run", "plug-holder", timeout_s=600)
    qd.ok("verify", str(history_of(qd)))


@pytest.mark.long
def test_machines_that_ignore_a_pulled_plug_fail_even_with_the_slack_for_a_busy_machine(qd: Qd) -> None:
    done = broken(qd, "ignores-lost-machines").run("chaos", "run", "plug-holder", *BUSY, "-o", "json", timeout_s=600)
    assert done.returncode == 1, done.stderr
    gap, _, _, sending, waiting = plug_verdicts(done)
    assert [gap, sending, waiting] == ["FAIL"] * 3
    assert qd.run("verify", str(history_of(qd))).returncode == 1


@pytest.mark.long
@pytest.mark.parametrize("moment", ["setting up 3 machines", "pull the plug of"])
def test_ctrl_c_removes_the_machines(qd: Qd, moment: str) -> None:
    code, said = qd.interrupted("chaos", "run", "-v", "plug-holder", when=lambda text: moment in text, timeout_s=300)
    assert (code, "removing the machines" in said, "Traceback" in said) == (130, True, False), said


@pytest.mark.long
def test_heal_removes_the_machines_of_a_killed_run(qd: Qd) -> None:
    log = qd.folder / "killed.log"
    with log.open("wb") as output:
        run = subprocess.Popen(
            [QD, "chaos", "run", "-v", "plug-holder"], env=qd.environment, stdout=output, stderr=output
        )
    try:
        wait_until(lambda: "pull the plug of" in log.read_text(), 300)
        assert "another chaos run" in qd.run("chaos", "heal").stderr
    finally:
        run.kill()
        run.wait()
    assert "removed the machines" in qd.ok("chaos", "heal").stdout
    assert "nothing to undo" in qd.ok("chaos", "heal").stdout


@pytest.mark.long
def test_the_search_finds_a_deaf_holder_and_saves_an_experiment_that_the_correct_build_passes(qd: Qd) -> None:
    search = ("chaos", "soak", "--machines", "--hours", "0.0001", "--seed", "77")
    done = broken(qd, "waits-for-a-deaf-holder").run(*search, timeout_s=600)
    assert (done.returncode, "x FAIL  outside clients were served" in done.stdout) == (1, True), done.stdout
    qd.ok("chaos", "run", str(qd.root / "machines" / "seed-77.yaml"), "--slack", "2", "--rate", "25", timeout_s=600)


@pytest.mark.long
def test_ctrl_c_removes_a_machine_whose_disk_hangs(qd: Qd) -> None:
    search = ("chaos", "soak", "--machines", "--hours", "1", "--seed", "36")
    code, said = qd.interrupted(*search, when=lambda text: "qd status:" in text, timeout_s=300)
    assert (code, "is hung" in said, "Traceback" in said) == (130, True, False), said


@pytest.mark.long
def test_a_restore_in_the_owners_search_revives_no_token(qd: Qd) -> None:
    search = ("chaos", "soak", "--machines", "--owner", "--hours=1", "--keep-going", "--trials=1", "--seed=2916")
    qd.ok(*search, timeout_s=600)
