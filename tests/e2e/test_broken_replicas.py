"""Experiments can fail: deliberately broken replicas are detected, each by the intended experiment and rule."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest
from click.testing import CliRunner

from chaos.judge.findings import Verdict
from chaos.run.runner import RunResult
from controlplane.qd.cli.main import cli
from controlplane.qd.procedures.bring_up import bring_up
from tests.broken import BUILDS, play, start
from tests.e2e.support import SLACK, WEB

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


async def played(name: str, root: Path, *, port_base: int, hosts: str) -> tuple[RunResult, list[str]]:
    said: list[str] = []
    found = await play(BUILDS[name], root / ".quarterdeck", port_base=port_base, hosts=hosts, say=said.append)
    assert found.verdict is Verdict.FAIL, "\n".join(said)
    return found, said


def broken_rules(found: RunResult) -> set[str]:
    rules = [*found.report.findings, *(finding for trial in found.report.trials for finding in trial.findings)]
    return {finding.rule for finding in rules if finding.verdict is Verdict.FAIL}


async def test_a_log_that_lies_about_what_is_on_disk_loses_acknowledged_writes_in_a_power_cut(tmp_path: Path) -> None:
    found, said = await played("forgets-the-tail", tmp_path, port_base=13_150, hosts="loopback")
    # Either acknowledged writes are lost, or a replica detects their absence and stops.
    stopped = any("undoing failed" in line for line in said)
    assert stopped or BUILDS["forgets-the-tail"].because in broken_rules(found), "\n".join(said)


@pytest.mark.long
async def test_a_leader_that_takes_silence_for_death_runs_two_pods_of_one_ordinal(tmp_path: Path) -> None:
    found, said = await played("replaces-at-once", tmp_path, port_base=14_250, hosts="links")
    assert BUILDS["replaces-at-once"].because in broken_rules(found), "\n".join(said)


@pytest.mark.long
def test_stale_reads_of_an_isolated_leader_fail_the_standard_experiments(tmp_path: Path) -> None:
    # The cluster has relays, so that its links can be cut without root.
    build, root = BUILDS["stale-reads"], tmp_path / ".quarterdeck"
    cluster = start(build, root, port_base=13_250, hosts="links")
    names = ["container-kill", build.plays]
    try:
        asyncio.run(bring_up(root, replicas=3, nodes=3, port_base=13_250, hosts="links", manifest=WEB))
        done = CliRunner().invoke(cli, ["--folder", str(root), "chaos", "run", "--verbose", *names, "--seed=1", *SLACK])
    finally:
        cluster.down()
    # One failed experiment makes the whole set fail, and every report shows that.
    assert done.exit_code == 1, done.output
    table = done.stdout[done.stdout.index("EXPERIMENT ") :].splitlines()
    assert [line.split()[0] for line in table[1:3]] == names, done.output
    assert " FAIL" in table[2], done.output
    folder = max((root / "chaos").glob(f"*-{build.plays}"))
    report = json.loads((folder / "report.json").read_text())
    assert report["verdict"] == "FAIL"
    assert build.because in {found["rule"] for found in report["findings"] if found["verdict"] == "FAIL"}
    cases = ET.parse(folder / "junit.xml").getroot().iter("testcase")
    assert build.because in {case.get("name") for case in cases if case.find("failure") is not None}
