"""Only changes that helped are proven, and the patch has exactly these."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest
import yaml

from chaos.app import evidence
from chaos.app.obstacles import NotWorkingError
from chaos.app.patches import patch_text, patched
from chaos.app.proof import prove
from chaos.causes import AppResult, AppTrial, TrialCause
from chaos.causes.cause import pod_patch
from chaos.judge.findings import Verdict
from chaos.workload.application import manifest
from tests.unit.chaos.app.shop import app, workload

WEB = "shop/deployment/web"
SINGLE = TrialCause("single-replica", WEB, "", "two", {"replicas": 2})
HOOK = {"name": "main", "lifecycle": {"preStop": {"sleep": {"seconds": 5}}}}
DROPS = TrialCause("dropped-at-sigterm", WEB, "", "sleep", pod_patch(containers=[HOOK], nodeName=None))


def trial(*causes, **fields):
    verdict, n = Verdict.FAIL if causes else Verdict.PASS, len(causes)
    return replace(AppTrial("drain", "m1", verdict, 3.0 * n, 100, 10 * n, 9.0, causes, "", [WEB], True), **fields)


async def proof_of(outcome, nodes=("m1",)):
    """``outcome`` returns the trial for a list of changes."""
    rounds = []

    async def change(causes):
        rounds.append(list(causes))
        return {WEB: nodes}

    async def replay(steps):
        return AppResult(Verdict.FAIL, [replace(outcome(rounds[-1]), subject=step.subject) for step in steps])

    return await prove(AppResult(Verdict.FAIL, [outcome([])]), change, replay), rounds


async def test_a_cause_that_the_first_change_uncovers_is_tried_next() -> None:
    proof, _ = await proof_of(lambda made: trial(*[SINGLE, DROPS][len(made) :][:1]))
    assert (proof.proven, proof.others) == ([SINGLE, DROPS], {})
    assert "3.0 s down, 10 failed  0.0 s down, 0 failed  PASS" in proof.text()


async def test_a_change_that_does_not_help_is_taken_back_before_the_others_are_measured() -> None:
    proof, rounds = await proof_of(lambda made: trial(DROPS, failed=2) if made else trial(SINGLE, DROPS))
    assert rounds == [[SINGLE, DROPS], [SINGLE]]
    assert (proof.proven, list(proof.others)) == ([SINGLE], [DROPS.key])


@pytest.mark.parametrize(
    "after", [{"failed_check": True}, {"is_checked": False}, {"hit": []}, {"verdict": Verdict.INCONCLUSIVE}]
)
async def test_a_repetition_that_loses_data_or_shows_nothing_proves_nothing(after) -> None:
    proof, _ = await proof_of(lambda made: trial(**after) if made else trial(SINGLE))
    assert (proof.proven, list(proof.others)) == ((), [SINGLE.key])


async def test_a_change_that_only_trades_one_cause_for_another_is_not_proven() -> None:
    proof, _ = await proof_of(lambda made: trial(replace(DROPS, patch={}), failed=9) if made else trial(SINGLE))
    assert proof.proven == ()


async def test_a_change_that_brings_an_earlier_cause_back_is_not_proven() -> None:
    proof, _ = await proof_of(lambda made: trial(DROPS if len(made) == 1 else SINGLE, failed=1 if made else 10))
    assert proof.proven == [SINGLE]


async def test_the_fault_of_a_node_follows_the_pods() -> None:
    proof, _ = await proof_of(lambda made: trial() if made else trial(SINGLE), nodes=("m2", "m3"))
    assert "PASS on m2" in proof.text()


async def test_advice_without_a_patch_is_not_tried() -> None:
    proof, rounds = await proof_of(lambda _: trial(replace(SINGLE, patch={})))
    assert (rounds, proof.proven) == ([], ())


async def test_an_error_in_a_later_round_keeps_the_proven_changes() -> None:
    def outcome(made):
        if DROPS in made:
            raise NotWorkingError("the rollout hangs")
        return trial(DROPS, failed=2) if made else trial(SINGLE)

    proof, _ = await proof_of(outcome)
    assert proof.proven == [SINGLE]
    assert "the rollout hangs" in proof.others[DROPS.key][1]


def test_the_patch_has_one_document_for_each_object_and_leaves_the_original_alone() -> None:
    given = app(workload("web", replicas=1))
    given.pod_specs[0]["nodeName"] = "m1"
    (document,) = yaml.safe_load_all(patch_text(given, [SINGLE, DROPS]))
    assert document == manifest("Deployment", "web", {**SINGLE.patch, **DROPS.patch}, "shop")
    assert patched(given, [DROPS]).pod_specs == [{"containers": [given.pod_specs[0]["containers"][0] | HOOK]}]
    assert given.pod_specs[0]["nodeName"] == "m1"


def test_the_replicas_of_an_autoscaled_workload_are_patched_in_its_autoscaler() -> None:
    spec = {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 5}
    scaler = manifest("HorizontalPodAutoscaler", "cpu", spec, "shop") | {"apiVersion": "autoscaling/v2"}
    (document,) = yaml.safe_load_all(patch_text(app(workload("web"), scaler), [SINGLE]))
    assert document == scaler | {"spec": {"minReplicas": 2, "maxReplicas": 5}}


def test_a_file_counts_as_data_while_it_is_open_for_writing(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(evidence, "is_scratch", lambda path: not path.startswith(str(tmp_path)))
    (tmp_path / "settings").touch()
    with (tmp_path / "orders.db").open("w"), (tmp_path / "settings").open():
        assert evidence.written_files([os.getpid()]) == {str(tmp_path / "orders.db")}
