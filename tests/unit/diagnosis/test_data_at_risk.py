"""The data at risk and the check of the backups claim only what is proved."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from controlplane.diagnosis.data_at_risk import DataAtRisk, risk_of
from controlplane.kube.backup_health import gaps_of, problems_of, summary_of
from controlplane.kube.backups import (
    BackupPlan,
    BackupReport,
    BackupRequests,
    BackupStatus,
    RestoreTrial,
    StorageReport,
    is_trial_due,
)
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica.diagnosis_metrics import backup_metrics

pytestmark = pytest.mark.quick

NOW_MS = 1_800_000_000_000
TOMORROW_MS = NOW_MS + 86_400_000
PASSED = RestoreTrial(ended_ms=NOW_MS, passed=True)
HEALTHY = BackupStatus(
    BackupPlan(place="/backups", since_ms=1),
    BackupRequests(),
    BackupReport(checked_ms=NOW_MS, point_ms=NOW_MS - 1_000),
    BackupReport(point_ms=NOW_MS - 5_000, waiting_since_ms=NOW_MS - 5_000),
    PASSED,
    PASSED,
    StorageReport("remote", "m1", since_ms=1),
)


def leader(status):
    return StatusResponse(name="m1", leader="m1", data_at_risk=risk_of(status, math.inf, NOW_MS))


def shown(status):
    return str(DataAtRisk.of([leader(status)], "m1"))


def passes_check(status):
    return not [*problems_of(status, NOW_MS), *gaps_of(status, [], ())]


@pytest.mark.parametrize(
    ("change", "start", "passes"),
    [
        ({}, "losing all machines now would lose the last 1.0 s", True),
        ({"plan": BackupPlan(place="s3://bucket")}, "losing all machines now", True),
        ({"storage": StorageReport("own", "m2", 1)}, "the backups are on a replica's own disk", False),
        ({"storage": StorageReport("own", "r1", 1, is_local_cluster=True)}, "the backups are on a replica's", True),
        ({"storage": StorageReport("attached", "m1", 1)}, "if the backup location outlives the machines", True),
        ({"storage": StorageReport("remote", "m1", since_ms=0)}, "if the backup location outlives the machines", True),
    ],
)
def test_the_status_says_what_the_location_survives(change, start, passes):
    status = replace(HEALTHY, **change)
    assert shown(status).startswith(start)
    assert (leader(status).data_at_risk.survives == "machines") is start.startswith("losing all machines")
    assert passes_check(status) is passes


@pytest.mark.parametrize(
    ("part", "change"),
    [
        ("objects", {"objects": BackupReport(checked_ms=TOMORROW_MS, point_ms=TOMORROW_MS)}),
        ("objects", {"objects_trial": RestoreTrial(ended_ms=NOW_MS)}),
        ("volumes", {"volumes": BackupReport(point_ms=TOMORROW_MS, waiting_since_ms=TOMORROW_MS)}),
        ("volumes", {"volumes": replace(HEALTHY.volumes, has_unknown_point=True, overdue={"shop/data": "unknown"})}),
        ("volumes", {"volumes_trial": RestoreTrial(ended_ms=NOW_MS)}),
    ],
)
def test_a_time_in_the_future_or_a_failed_trial_makes_the_loss_unknown(part, change):
    status = replace(HEALTHY, **change)
    assert f"an unknown period of changes to {part}" in shown(status)
    assert [one.labels["part"] for one in next(backup_metrics(leader(status))).samples if one.value == math.inf] == [
        part
    ]
    assert not passes_check(status)


def test_a_trial_in_the_future_is_repeated_and_has_no_age():
    trial = replace(PASSED, ended_ms=TOMORROW_MS)
    status = replace(HEALTHY, volumes_trial=trial)
    assert is_trial_due(status.plan, trial, status.requests, NOW_MS)
    assert "an unknown time ago" in summary_of(status, NOW_MS)["trial of volumes"]
    assert not passes_check(status)


def test_backups_that_were_enabled_in_the_future_get_trials_and_can_be_overdue():
    plan = replace(HEALTHY.plan, since_ms=TOMORROW_MS)
    assert is_trial_due(plan, RestoreTrial(), BackupRequests(), NOW_MS)
    status = replace(HEALTHY, plan=plan, volumes=BackupReport(waiting_since_ms=1))
    assert [one.cause for one in problems_of(status, NOW_MS)] == ["backup_overdue"]
