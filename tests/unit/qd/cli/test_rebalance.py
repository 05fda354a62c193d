"""``qd rebalance`` and the pods in ``qd status``, on an API without controllers."""

from __future__ import annotations

import pytest
from rich.console import Console

from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.qd.cli.status import render
from controlplane.qd.machine import status
from tests.unit.qd.cli.rebalance_support import crowd
from tests.unit.qd.cli.rig import Rig
from tests.unit.rebalance.support import nodes, workload


def test_a_dry_run_shows_the_moves_of_the_chosen_deployments(rig: Rig) -> None:
    before = rig.get(ReplicaSet, crowd(rig))
    for words in ((), ("deployment/web",), ("-n", "default")):
        assert rig.ok("rebalance", "--dry-run", *words) == "default/web: web-0-0 can move from n0 to n1 (dry run)\n"
    assert rig.ok("rebalance", "-n", "kube-public") == "no Deployments found\n"
    assert rig.get(ReplicaSet, before.metadata.name) == before
    assert [rig.run("rebalance", word).exit_code for word in ("missing", "pod/web")] == [1, 2]


def test_the_request_is_withdrawn_after_the_timeout(rig: Rig) -> None:
    before = rig.get(ReplicaSet, crowd(rig))
    result = rig.run("rebalance", "--timeout", "1ms")
    assert (result.exit_code, "the pods are not spread" in result.stderr) == (1, True)
    assert rig.get(ReplicaSet, before.metadata.name).metadata.annotations == before.metadata.annotations


def test_the_command_gives_up_if_no_rebalancer_runs(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.qd.cli.rebalance._BEGIN_S", 0.2)
    before = rig.get(ReplicaSet, crowd(rig))
    result = rig.run("rebalance")
    assert (result.exit_code, "the cluster begins no move" in result.stderr) == (1, True)
    assert rig.get(ReplicaSet, before.metadata.name).metadata.annotations == before.metadata.annotations


def test_the_automatic_mode_is_stored_in_the_cluster(rig: Rig) -> None:
    said = [rig.ok("rebalance", "--auto", word).split()[-1] for word in ("show", "on", "show", "off")]
    assert said == ["off", "on", "on", "off"]
    assert rig.run("rebalance", "--auto", "on", "-n", "default").exit_code == 2


def test_status_mentions_the_risk_but_finds_no_problem() -> None:
    found = status._summary(nodes(2), workload([3, 0]).pods, None, is_current=True)
    assert (found.pods, found.ready, found.findings) == ({"Running": 3}, 3, [])
    assert found.risks == [
        "all 3 ready pods of Deployment default/web run on n0, and would fail together. Run `qd rebalance`"
    ]


def test_status_does_not_count_the_pods_of_a_dead_node() -> None:
    cluster = nodes(2)
    cluster[1].status.conditions[0].status = "Unknown"
    found = status._summary(cluster, workload([2, 1]).pods, None, is_current=True)
    assert (found.pods, found.ready, found.risks) == ({"Running": 2, "Unknown": 1}, 2, [])


def test_status_without_a_leader_does_not_claim_that_pods_run() -> None:
    """Regression: a survivor that had rebooted ran nothing, and said "4 Running; 4 ready"."""
    found = status._summary(nodes(2), workload([2, 2]).pods, None, is_current=False)
    console = Console(width=200)
    with console.capture() as capture:
        render(status.ClusterStatus(None, 0, [], found.nodes, [], found.pods, found.ready, [], None), console)
    assert "pods: 4 Unknown; no node can report without a leader" in capture.get()
    assert [(node.ready, node.status) for node in found.nodes] == [(False, "Unknown")] * 2
