"""Every fault that a chaos experiment can leave behind is a problem with a cause and a remedy.

``tests/e2e/test_status_of_faults.py`` checks the same with real faults."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from chaos.cluster.undo import Injection, UndoList
from chaos.faults import REGISTRY
from controlplane.diagnosis.cluster import diagnose
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.diagnosis.readings import of_link
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.diagnosis.workload import of_nodes
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.local_cluster.facts import facts_of
from tests.unit.diagnosis.answers import NAMES, down, up
from tests.unit.diagnosis.symptoms import CAUSE_OF

CUT = {"r3": "no answer"}


def with_r3(third: ReplicaAnswer, **others: object) -> list[ClusterFinding]:
    return diagnose([up("r1", **others), up("r2", **others), third], "r1")


def symptom(cause: str) -> list[ClusterFinding]:
    """The diagnosis of a cluster on other machines, whose answers show this cause."""
    silent = Node(metadata={"name": "node-1"}, status={"conditions": [{"type": "Ready", "status": "Unknown"}]})
    slow = [finding.to_message() for finding in of_link("r3", "r1", [0.2, 0.15, 0.3], heartbeat_s=0.05)]
    return {
        "replica_down": with_r3(down("r3"), unreached=CUT),
        "node_not_ready": list(of_nodes([silent])),
        "disk_refuses": with_r3(down("r3", closed="closed, its disk is full"), unreached=CUT),
        "clock_off": with_r3(up("r3", clock_s=5)),
        "link_down": with_r3(up("r3"), unreached=CUT),
        "link_slow": with_r3(up("r3", findings=slow)),
        "manager_down": with_r3(up("r3", manager="down")),
        "no_majority": diagnose([down(name) for name in NAMES], None),
    }[cause]


@pytest.mark.parametrize("fault", REGISTRY)
def test_a_fault_that_is_not_undone_is_named_with_the_command_that_heals_it(fault: str, tmp_path: Path) -> None:
    says = REGISTRY[fault].doc
    UndoList(tmp_path / "chaos").add("a-run", Injection(fault, (), {}, (), quorum_lost=False, says=says))
    spec = SimpleNamespace(fixtures=(), store=(), replicas=())
    cluster = SimpleNamespace(root=tmp_path, names=NAMES, spec=spec, state=lambda _: "S")
    (found,) = diagnose([up(name) for name in NAMES], "r1", local=facts_of(cluster))
    assert says in found.what
    assert "qd chaos heal" in found.remedy


@pytest.mark.parametrize("fault", CAUSE_OF)
def test_the_effect_of_a_fault_is_found_without_the_list_of_undo_steps(fault: str) -> None:
    assert fault in REGISTRY
    first = symptom(CAUSE_OF[fault])[0]
    assert first.cause == CAUSE_OF[fault]
    assert first.remedy
