"""The loop of the search, with trials that need no machines."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster import machine_cluster
from chaos.judge.findings import Verdict, judge, worst
from chaos.run.actions import catalogue
from chaos.run.search import DrawnTrial, FaultSearch, JudgedRun, JudgedTrial


class FailsAtSeed3(FaultSearch):
    async def play(self, trials: Iterator[DrawnTrial], run_seed: int) -> JudgedRun:
        judged = []
        for seed, _ in trials:
            judged.append(JudgedTrial(seed, [], [judge("the rule", 1, ["broken"] * (seed == 3))], "etcd"))
            if seed == 3:
                break
        return JudgedRun(worst(one.verdict for one in judged), judged, self.root / "run" / "report")


@pytest.mark.parametrize(("keep_going", "played"), [(True, "2345"), (False, "23")])
def test_each_seed_is_played_once_until_the_limit_or_a_failure(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], keep_going: bool, played: str
) -> None:
    search = FailsAtSeed3(tmp_path, "", catalogue())
    assert asyncio.run(search.run(2, hours=1, minutes=60, keep_going=keep_going, trials=4)) is Verdict.FAIL
    said = capsys.readouterr().out
    assert [line.split()[1] for line in said.splitlines() if line.startswith("seed")] == list(played)
    assert f"replay: QD_STORE=etcd qd chaos run {tmp_path / 'seed-3.yaml'} --seed 2" in said
    assert ("the fewest steps" in said) != keep_going


def test_searches_that_start_together_get_different_networks(tmp_path: Path) -> None:
    first, second = (machine_cluster.MachineCluster(tmp_path, 3) for _ in range(2))
    assert first.address != second.address
