"""The printed advice repairs a real cluster, and the search notices advice that does harm."""

from __future__ import annotations

import asyncio

import pytest

from chaos.experiment.generated import DrawnStep
from chaos.judge.findings import Verdict
from chaos.owner.search import RepairSearch
from chaos.owner.steps import Breakage
from chaos.run.actions import catalogue

pytestmark = [pytest.mark.slow, pytest.mark.hosts, pytest.mark.needs("curl", "curl"), pytest.mark.timeout(600)]


def broken_rules(folder, step, *, release="", is_local=True):
    search = RepairSearch(folder, release, catalogue(), "embedded", is_local=is_local)
    (trial,) = asyncio.run(search.play(iter([(0, [step])]), 0)).trials
    return {one.rule: one.violations for one in trial.findings if one.verdict is not Verdict.PASS}


def test_the_advice_brings_back_a_local_cluster_whose_replicas_have_all_lost_their_data(tmp_path):
    assert broken_rules(tmp_path, DrawnStep(Breakage.ERASE, {"of": "r1,r2,r3"})) == {}


@pytest.mark.long
def test_the_search_notices_that_the_advice_of_0_9_0_founds_an_empty_cluster(tmp_path):
    broken = broken_rules(tmp_path, DrawnStep(Breakage.ERASE, {"of": "r1,r2,r3"}), release="0.9.0")
    assert {"no empty cluster was founded", "qd status --check passed only with all data"} <= broken.keys()


@pytest.mark.long
@pytest.mark.needs("etcdctl", "etcd-client")
def test_the_search_notices_that_the_advice_of_0_9_0_turns_encryption_off(tmp_path):
    broken = broken_rules(tmp_path, DrawnStep(Breakage.FILL, {"of": "m1,m2,m3"}), release="0.9.0", is_local=False)
    assert "no protection was turned off" in broken
