"""Which pods move where, and why others stay."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest

from controlplane.kube.pod_moves import RECORD
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.rebalance.plan import Blocked, Move, Workload, concentrated, plan_moves, snapshot_of
from controlplane.rebalance.record import MoveRecord
from tests.unit.rebalance.support import nodes, workload

SIBLINGS = "labelSelector: {matchLabels: {app: web}}"
WHEN = "DuringSchedulingIgnoredDuringExecution"
ZONE_A = "{matchExpressions: [{key: zone, operator: In, values: [a]}]}"


def outcome(web: Workload, cluster: Sequence[Node], **options: Any) -> tuple[list[int], str]:
    """The number of pods on each node after all moves, and the obstacle."""
    counts, reason = Counter(pod.spec.nodeName for pod in web.pods), ""
    for step in plan_moves(web, snapshot_of(cluster, web.pods), **options):
        if isinstance(step, Blocked):
            reason = step.reason
        else:
            counts.update({step.pod.spec.nodeName: -1, step.node: 1})
    return [counts[node.metadata.name] for node in cluster], reason


@pytest.mark.parametrize(
    ("before", "after"),
    [([3, 0, 0], [1, 1, 1]), ([2, 1, 0], [1, 1, 1]), ([1, 0, 0], [1, 0, 0]), ([2, 1, 1], [2, 1, 1]),
     ([9, 4, 0, 0], [3, 4, 3, 3]), ([5], [5])],
)  # fmt: skip
def test_pods_move_until_the_nodes_differ_by_at_most_one(before: list[int], after: list[int]) -> None:
    assert outcome(workload(before), nodes(len(before))) == (after, "")


@pytest.mark.parametrize(
    ("pod_spec", "spec", "reason"),
    [
        ("nodeSelector: {zone: a}", "", "no emptier node fits: 2 node(s) didn't match Pod's node affinity/selector"),
        ("volumes: [{name: d, persistentVolumeClaim: {claimName: d}}]", "", "keeps data in the volume d"),
        ("volumes: [{name: d, emptyDir: {}}]", "", "use --delete-emptydir-data"),
        ("nodeName: n0", "", "tied to its node"),
        ("schedulerName: other", "", "belongs to the scheduler other"),
        ("", "strategy: {type: Recreate}", "allows no additional pod"),
        ("", "strategy: {rollingUpdate: {maxSurge: 0}}", "allows no additional pod"),
        ("", "paused: true", "paused"),
        ("", "replicas: 5", "being scaled"),
        (f"affinity: {{podAffinity: {{required{WHEN}: [{{topologyKey: host, {SIBLINGS}}}]}}}}", "", "pod affinity"),
        (f"affinity: {{nodeAffinity: {{preferred{WHEN}: [{{weight: 1, preference: {ZONE_A}}}]}}}}", "", "prefer n0"),
    ],
)
def test_pods_stay_with_a_reason(pod_spec: str, spec: str, reason: str) -> None:
    counts, said = outcome(workload([3, 0, 0], pod_spec, spec), nodes(3))
    assert counts == [3, 0, 0]
    assert reason in said


def test_empty_dirs_move_on_request() -> None:
    web = workload([2, 0], "volumes: [{name: d, emptyDir: {}}]")
    assert outcome(web, nodes(2), deletes_empty_dirs=True) == ([1, 1], "")


@pytest.mark.parametrize("state", ["cordoned", "dead", "NoSchedule", "PreferNoSchedule", "full", "avoided"])
def test_a_node_that_should_get_no_pods_gets_none(state: str) -> None:
    cluster = nodes(3)
    cluster[1].spec.unschedulable = state == "cordoned"
    cluster[1].status.conditions[0].status = "Unknown" if state == "dead" else "True"
    cluster[1].status.allocatable["pods"].string = "0" if state == "full" else "110"
    if state.endswith("Schedule"):
        cluster[1].spec.taints.add(key="other", effect=state)
    assert outcome(workload([4, 0, 0]), cluster, avoided=["n1"] if state == "avoided" else [])[0] == [2, 0, 2]


def test_a_spread_constraint_must_hold_after_the_old_pod_has_gone() -> None:
    constraint = f"maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, {SIBLINGS}"
    spread = f"topologySpreadConstraints: [{{{constraint}}}]"
    counts, reason = outcome(workload([2, 1, 1, 0], spread), nodes(4))
    assert (counts, "topology spread" in reason) == ([2, 1, 1, 0], True)


def test_nothing_moves_during_a_rollout_or_while_a_pod_is_not_ready() -> None:
    web = workload([3, 0])
    rolling = Workload(web.deployment, web.replica_set, [ReplicaSet(spec={"replicas": 1})], web.pods, ())
    assert outcome(rolling, nodes(2)) == ([3, 0], "a rollout is in progress")
    web.pods[0].status.conditions[0].status = "False"
    assert outcome(web, nodes(2)) == ([3, 0], "it wants 3 pods, and 2 of its 3 pods are ready")


def test_a_budget_keeps_a_pod_whose_replacement_would_not_count_for_it() -> None:
    def budget(healthy: int, **labels: str) -> PodDisruptionBudget:
        status = {"currentHealthy": healthy, "desiredHealthy": healthy}
        return PodDisruptionBudget(spec={"selector": {"matchLabels": labels}}, status=status)

    web = workload([2, 0], budgets=[budget(2, app="web"), budget(1, role="leader")])
    web.pods[0].metadata.labels["role"] = "leader"
    assert list(plan_moves(web, snapshot_of(nodes(2), web.pods))) == [Move(web.pods[1], "n1")]


@pytest.mark.parametrize(
    ("counts", "pod_spec", "is_risk"),
    [([3, 0], "", True), ([2, 1], "", False), ([1, 0], "", False), ([3], "", False),
     ([3, 0], "nodeSelector: {zone: a}", False)],
)  # fmt: skip
def test_a_deployment_on_one_node_is_a_risk_if_another_could_help(
    counts: list[int], pod_spec: str, is_risk: bool
) -> None:
    found = list(concentrated(nodes(len(counts)), workload(counts, pod_spec).pods))
    assert found == ([("default/web", "n0", 3)] if is_risk else [])


def test_the_record_limits_moves_and_pauses_longer_after_each_failure() -> None:
    record = MoveRecord()
    for now_s in range(10_000, 10_010):
        assert record.allows_move(3, now_s)
        record = record.with_move(now_s)
    assert [record.allows_move(3, now_s) for now_s in (13_599, 13_600)] == [False, True]
    record = record.with_failure("a", 20_000).with_failure("b", 21_000)
    assert MoveRecord.of(ReplicaSet(metadata={"annotations": {RECORD: record.encode()}})) == record
    assert [record.allows_move(3, now_s) for now_s in (22_199, 22_200)] == [False, True]


@pytest.mark.parametrize("text", ["", "[]", '{"moves": "x"}', '{"moves": null}', '{"moves": 1e999}'])
def test_a_damaged_record_is_empty(text: str) -> None:
    assert MoveRecord.of(ReplicaSet(metadata={"annotations": {RECORD: text}})) == MoveRecord()


def test_pods_that_are_not_safe_to_evict_stay() -> None:
    web = workload([3, 0, 0])
    for pod in web.pods:
        pod.metadata.annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] = "false"
    counts, reason = outcome(web, nodes(3))
    assert counts == [3, 0, 0]
    assert "safe-to-evict=false" in reason


@pytest.mark.quick
def test_nothing_moves_before_the_controllers_have_seen_a_change() -> None:
    budget = PodDisruptionBudget(metadata={"name": "b", "generation": 1}, spec={"selector": {}})
    assert "is needed by the PodDisruptionBudget b" in outcome(workload([2, 0], budgets=[budget]), nodes(2))[1]
    web = workload([2, 0])
    web.deployment.metadata.generation = web.deployment.status.observedGeneration + 1
    assert outcome(web, nodes(2)) == ([2, 0], "a rollout is in progress")


@pytest.mark.quick
def test_a_pod_that_writes_to_its_machine_stays() -> None:
    web = workload([2, 0], "volumes: [{name: d, hostPath: {path: /data}}]")
    for pod in web.pods:
        pod.spec.containers[0].volumeMounts.add(name="d", mountPath="/data")
    counts, reason = outcome(web, nodes(2))
    assert counts == [2, 0]
    assert "keeps data in the volume d" in reason
    assert not list(concentrated(nodes(2), web.pods))
