"""The README's four experiments pass with at most twice their time limits. Nothing else may run meanwhile."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.chaos_support import leftovers
from tests.e2e.stalls import measured_stalls
from tests.e2e.support import REPOSITORY, WEB, Qd, cluster_up

pytestmark = [pytest.mark.promise, pytest.mark.timeout(900)]

PORT_BASE = 29_900
SLACK = os.environ.get("QD_PROMISE_SLACK", "2")
IN_README = re.findall(r"^\|.*qd chaos run ([a-z-]+)` \|$", (REPOSITORY / "README.md").read_text(), re.MULTILINE)
#: A stall of this length can cause an election, or use up a good part of a limit of one second.
STALL_S = 0.25
TRIALS_MAX = 3
#: No stall excuses this rule of a trial, or any rule about the whole run, such as those against lost writes and
#: tracebacks.
NEVER_EXCUSED = "state hashes agree"


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    with cluster_up(tmp_path_factory.mktemp("promises"), "--port-base", str(PORT_BASE), "--apply", str(WEB)) as made:
        yield made


def may_repeat(report: dict[str, Any], stall_s: float) -> bool:
    """Whether a stall of the machine can explain why a run did not pass."""
    in_trials = [finding for trial in report["acts"] for finding in trial["findings"]]
    strict = [*report["findings"], *(finding for finding in in_trials if NEVER_EXCUSED in finding["rule"])]
    return stall_s >= STALL_S and all(finding["verdict"] != "FAIL" for finding in strict)


def passed_trial(qd: Qd, name: str, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """Run an experiment that must pass, and return the report of its trial."""
    for attempt in range(1, TRIALS_MAX + 1):
        with measured_stalls(qd.folder) as stalls:
            done = qd.run("chaos", "run", name, "--slack", SLACK, "-o", "json", timeout_s=280)
        assert done.stdout, done.stderr
        report = json.loads(done.stdout)
        if done.returncode == 0:
            break
        findings = [*report["findings"], *(finding for trial in report["acts"] for finding in trial["findings"])]
        broken = [finding for finding in findings if finding["verdict"] != "PASS"]
        stalled = " and ".join(f"{took_s:.2f} s ({what})" for what, took_s in stalls.items())
        failure = f"{name}, with stalls of up to {stalled}: {broken}\n{done.stderr}"
        assert may_repeat(report, max(stalls.values())), failure
        assert attempt < TRIALS_MAX, failure
        with capsys.disabled():
            sys.stdout.write(f"\nREMARK: {name} is repeated: {broken[0]['rule']!r} broke during stalls of {stalled}\n")
    (trial,) = report["acts"]
    return trial


def test_the_readme_names_these_experiments() -> None:
    assert IN_README == ["leader-kill", "plug-holder", "autoscaling", "disaster"]


def test_only_a_stall_excuses_a_failure_and_never_a_lost_write() -> None:
    def report(history: str, rule: str) -> dict[str, Any]:
        trial = {"findings": [{"rule": rule, "verdict": "FAIL"}]}
        return {"findings": [{"rule": "no acknowledged write is lost", "verdict": history}], "acts": [trial]}

    assert may_repeat(report("PASS", "writes acknowledged again within 2 s"), STALL_S)
    assert not may_repeat(report("PASS", "writes acknowledged again within 2 s"), STALL_S / 2)
    assert not may_repeat(report("FAIL", "writes acknowledged again within 2 s"), 10)
    assert not may_repeat(report("PASS", "state hashes agree at an equal revision on all members"), 10)


@pytest.mark.hosts
def test_the_application_stays_reachable_when_the_plug_of_its_address_is_pulled(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    qd = Qd(tmp_path)
    try:
        trial = passed_trial(qd, "plug-holder", capsys)
        assert leftovers(qd) == []
    finally:
        qd.run("chaos", "heal")
    assert [one["verdict"] for one in trial["findings"] if one["rule"].startswith("pull the plug")] == ["PASS"] * 5


@pytest.mark.parametrize("name", ["leader-kill", "autoscaling", "disaster"])
def test_the_experiment_passes_on_a_local_cluster(qd: Qd, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert passed_trial(qd, name, capsys)["served"]["writes_acknowledged"] > 100
