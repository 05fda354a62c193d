"""The metrics name the objects with problems, within a limit, and tell the data at risk."""

from __future__ import annotations

import math

import pytest

from controlplane.diagnosis.data_at_risk import DataAtRisk
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.workload import of_nodes
from controlplane.kube.backup_health import problems_of
from controlplane.kube.backups import BackupPlan, BackupReport, BackupStatus
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica.diagnosis_metrics import NAMED_MAX, ProblemCounts, backup_metrics, problem_metrics


def crashing(namespace: str, workload: str, count: int) -> ClusterFinding:
    pods = tuple(f"{namespace}/{workload}-{number}" for number in range(count))
    return ClusterFinding("pod_crashing", "", "", workload, pods=pods, kind="Pod")


def exported(*findings: ClusterFinding) -> tuple[float, list[str]]:
    counts = ProblemCounts()
    counts.add(findings)
    totals, objects = problem_metrics(counts)
    names = ["{kind} {namespace}/{name}".format(**one.labels) for one in objects.samples]
    return sum(one.value for one in totals.samples), names


def test_many_crashing_pods_hide_no_other_workload_or_namespace() -> None:
    total, names = exported(crashing("a", "web", 300), crashing("a", "worker", 1))
    assert (total, len(names), "Pod a/worker-0" in names) == (301, NAMED_MAX, True)
    total, names = exported(*(crashing("a", f"job{number}", 1) for number in range(300)), crashing("b", "db", 1))
    assert (total, len(names), "Pod b/db-0" in names) == (301, NAMED_MAX, True)


def test_a_dead_node_is_named_also_after_its_finding_was_sent() -> None:
    (finding,) = of_nodes([Node(metadata={"name": "m2"})])
    assert exported(ClusterFinding.from_message(finding.to_message())) == (1, ["Node /m2"])


def test_problems_of_backups_name_their_claim_or_their_part() -> None:
    objects = BackupReport(checked_ms=1, failures={"objects": "gone"})
    volumes = BackupReport(
        failures={"shop/db": "failed", "old backups": "stay"},
        warnings={"the replaced directory of shop/old": "has no backup"},
        overdue={"shop/late": "has had no backup"},
    )
    data = {"plan": BackupPlan().encode(), "objects": objects.encode(), "volumes": volumes.encode()}
    assert sorted(one[3:] for one in problems_of(BackupStatus.of(data), 1)) == [
        ("Backup", "", "objects"),
        ("Backup", "", "volumes"),
        *(("PersistentVolumeClaim", "shop", name) for name in ("db", "late", "old")),
    ]


def replica(name: str, leader: str, objects_s: float, **risk: object) -> StatusResponse:
    return StatusResponse(
        name=name, leader=leader, data_at_risk={"survives": "machines", "objects_seconds": objects_s, **risk}
    )


def test_only_the_leader_exports_the_data_at_risk() -> None:
    at_risk, lag, _ = backup_metrics(replica("r1", "r1", 163, volumes_seconds=900))
    assert {one.labels["part"]: one.value for one in at_risk.samples} == {"objects": 163, "volumes": 900}
    assert lag.samples[0].value == 163
    at_risk, lag, _ = backup_metrics(replica("r2", "r1", 170))
    assert at_risk.samples == []
    assert math.isnan(lag.samples[0].value)


@pytest.mark.parametrize(
    ("leader", "loss"),
    [
        ("r1", "the last 0.5 s of changes to objects, and 11 min of changes to volumes"),
        ("r2", "an unknown period of changes to objects"),
        (None, "the last 0.5 s of changes to objects, and 11 min of changes to volumes"),
    ],
)
def test_the_figure_is_that_of_the_leader_or_else_the_lowest_and_is_rounded_up(leader: str | None, loss: str) -> None:
    statuses = [replica("r2", "", math.inf), replica("r1", "", 0.41, volumes_seconds=601)]
    assert str(DataAtRisk.of(statuses, leader)) == f"losing all machines now would lose {loss}"
    assert DataAtRisk.of([StatusResponse(name="r1")], leader) is None
