"""Controllers and scheduler reach the states that Kubernetes has reached, also under faults."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from controlplane.client.workqueue import WorkQueue
from controlplane.controllers.expectations import Expectations
from controlplane.controllers.workloads import deployment_decide
from controlplane.controllers.workloads.cronjob import CronJobController
from tests.controller_diff import comparison, recorded, simulated
from tests.controller_diff.comparison import FAULT_RATES, Difference, are_compatible, under_faults
from tests.controller_diff.histories import FAMILIES
from tests.controller_diff.steps import create, patch, volume

ANSWERS = recorded.load_all()
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}, "storageClassName": "$H"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ANSWERS)
def test_a_history_ends_as_on_kubernetes(name):
    history, wanted = ANSWERS[name]["history"], ANSWERS[name]["kubernetes"]
    found = simulated.play(history)[-1]
    assert are_compatible(wanted, found), Difference(history, [], wanted, found)


@pytest.mark.slow
def test_a_bound_claim_takes_its_volume_back_when_a_user_clears_the_reference():
    """Regression: the volume stayed Available, so that another claim could get its data."""
    history = [volume(1, ["ReadWriteOnce"]), create("PersistentVolumeClaim", "a", CLAIM)]
    _, bound, cleared = simulated.play([*history, patch("PersistentVolume", "$H-v1", spec={"claimRef": None})])
    assert cleared == bound


@pytest.mark.slow
def test_a_claim_is_lost_when_its_volume_goes_after_a_user_has_cleared_the_reference():
    history = [volume(1, ["ReadWriteOnce"]), create("PersistentVolumeClaim", "a", CLAIM)]
    history.append({"delete": "PersistentVolume", "name": "$H-v1", "policy": "Background"})
    (claim,) = simulated.play([*history, patch("PersistentVolume", "$H-v1", spec={"claimRef": None})])[-1]
    assert "phase=Lost" in claim
    assert "capacity" not in claim


@pytest.mark.slow
def test_a_deleted_claim_takes_its_volume_back_while_a_pod_uses_it():
    data = {"name": "data", "persistentVolumeClaim": {"claimName": "a"}}
    history = [
        {"node": 1, "labels": {}},
        volume(1, ["ReadWriteOnce"]),
        create("PersistentVolumeClaim", "a", CLAIM),
        create("Pod", "user", {"containers": [{"name": "main", "image": "ready"}], "volumes": [data]}),
        {"delete": "PersistentVolumeClaim", "name": "a", "policy": "Background"},
    ]
    *_, bound, cleared = simulated.play([*history, patch("PersistentVolume", "$H-v1", spec={"claimRef": None})])
    assert cleared == bound


def _seeds(family, count):
    """Return seeds with the highest rate of faults."""
    first = [one.__name__ for one in FAMILIES].index(family)
    return [(first + len(FAMILIES) * number + 1) * len(FAULT_RATES) - 1 for number in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("family", sorted({one.__name__ for one in FAMILIES}))
def test_faults_lead_to_no_other_states(family):
    results = [under_faults(seed) for seed in _seeds(family, 3)]
    assert [str(found) for found, _ in results if found] == []
    assert sum((faults for _, faults in results), Counter())


#: A seed that has found each of these faults.
REGRESSIONS = {
    "a CronJob lost its lastSuccessfulTime": 553,
    "a quota kept counting a replaced pod": 2151,
    "the preemptor outlived its term": 2183,
    "a Job lost its condition Suspended": 2751,
    "a pending pod got no condition PodScheduled": 1004807,
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", REGRESSIONS)
def test_a_seed_that_has_failed_passes(fault):
    found, _ = under_faults(REGRESSIONS[fault])
    assert found is None, str(found)


def _leave_a_task(self, *_):
    self.left = asyncio.create_task(WorkQueue("left", self.env.clock).run_workers(None, 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "bug", "rule"),
    [
        ("cron_jobs", (CronJobController, "_report_ended", _leave_a_task), "outlived their term"),
        ("jobs", (Expectations, "expect_creation", lambda *_: None), "violation: a Job"),
        ("deployments", (deployment_decide, "step_new", lambda bounds, *_: bounds.desired), "exceeded maxSurge"),
        ("deployments", (deployment_decide, "step_old", lambda _b, _new, old: [0] * len(old)), "maxUnavailable"),
    ],
)
def test_the_search_finds_a_planted_bug(family, bug, rule, monkeypatch):
    monkeypatch.setattr(*bug)
    monkeypatch.setattr(comparison, "_PLAYS_WITHOUT_FAULTS", 1)
    monkeypatch.setattr(comparison, "_without_faults", comparison._without_faults.__wrapped__)
    assert any(rule in str(under_faults(seed)[0]) for seed in _seeds(family, 40))


def test_a_kept_difference_hides_no_other_field():
    theirs = ["Job a SuccessCriteriaMet=True"]
    assert are_compatible(theirs, ["Job a SuccessCriteriaMet=True Suspended=True"])
    assert not are_compatible(theirs, ["Job a SuccessCriteriaMet=True Suspended=True failed=1"])
    assert not are_compatible(["Job a"], ["Job a Suspended=True"])


@pytest.mark.parametrize(
    ("policy", "theirs", "ours", "is_kept"),
    [
        ("Parallel", "terminating", "", True),
        ("OrderedReady", "terminating", "", False),
        ("Parallel", "ready terminating", "ready", False),
        ("Parallel", "", "terminating", False),
    ],
)
def test_only_unavailable_pods_of_a_parallel_set_may_stop_later_than_on_kubernetes(policy, theirs, ours, is_kept):
    wanted, found = ([f"Pod a-0 {one} version=1", "Pod a-1 terminating version=1"] for one in (theirs, ours))
    history = [create("StatefulSet", "a", {"podManagementPolicy": policy})]
    assert bool(Difference(history, [], wanted, found).explanations()) == is_kept


@pytest.mark.parametrize(
    ("spec", "is_kept"), [({"template": {}, "replicas": 5}, True), ({"template": {}}, False), ({"replicas": 5}, False)]
)
def test_an_old_replica_set_may_differ_only_after_a_new_template_with_a_new_size(spec, is_kept):
    before, theirs = ["ReplicaSet a@1 wanted=2"], ["ReplicaSet a@1 wanted=4"]
    assert bool(Difference([patch("Deployment", "a", spec=spec)], before, theirs, before).explanations()) == is_kept
