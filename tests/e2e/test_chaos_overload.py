"""The experiments of overload on real processes: they pass with admission, and fail without it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.experiment.file import names, read
from chaos.judge.findings import Verdict
from chaos.report import render
from chaos.run.actions import catalogue
from tests.broken import BUILDS, play
from tests.e2e.support import WEB, Qd, cluster_up

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

OVERLOAD = [found for found in (read(name, catalogue()) for name in names()) if "overload" in found.tags]


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    with cluster_up(tmp_path_factory.mktemp("overload"), "--port-base", "11000", "--apply", str(WEB)) as made:
        yield made


@pytest.mark.parametrize("name", [found.name for found in OVERLOAD if "set" in found.tags])
async def test_replicas_without_admission_fail_the_floods_of_the_standard_set(name: str, tmp_path: Path) -> None:
    build = replace(BUILDS["no-admission"], plays=name)
    found = await play(build, tmp_path / ".quarterdeck", port_base=11_250, hosts="loopback", say=print)
    (trial,) = found.report.trials
    failed = {finding.rule for finding in trial.findings if finding.verdict is Verdict.FAIL}
    assert build.because in failed, render(found.report)


@pytest.mark.parametrize("name", [found.name for found in OVERLOAD])
def test_a_tenth_of_each_incident_passes_and_leaves_nothing_behind(qd: Qd, name: str) -> None:
    done = qd.run("chaos", "run", name, "--slack", "10", timeout_s=500.0)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert list((qd.root / "chaos" / "generators").glob("*")) == []
    assert len(qd.status()["nodes"]) == 3
    namespaces = json.loads(qd.ok("get", "namespaces", "-o", "json").stdout)["items"]
    assert "chaos-tenant" not in [namespace["metadata"]["name"] for namespace in namespaces]


def test_ctrl_c_during_a_flood_stops_the_generator(qd: Qd) -> None:
    code, text = qd.interrupted(
        "chaos", "run", "-v", "list-flood", "--slack", "10", when=lambda said: "clients list" in said
    )
    assert code == 130, text
    assert list((qd.root / "chaos" / "generators").glob("*")) == []
