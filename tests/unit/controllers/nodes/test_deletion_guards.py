"""The pods that stay although their node is tainted, silent or dead."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.nodes.session_table import SessionTable
from controlplane.controllers.nodes.nodelifecycle import NodeLifecycle
from controlplane.controllers.nodes.nodelifecycle_decide import (
    Cause,
    NodeHealth,
    NodeVerdict,
    PodFate,
    fate_of,
)
from controlplane.controllers.nodes.tainteviction import TaintEviction
from controlplane.kube.objects import SUSPECT_CONDITION
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.controllers.mock_environment import mock_environment

pytestmark = pytest.mark.quick

UNREACHABLE = "node.kubernetes.io/unreachable"
OF_STATEFUL_SET = [{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "controller": True}]


@pytest.mark.parametrize(
    ("key", "effect", "phase", "is_evicted"),
    [
        ("repair", "NoExecute", "Running", True),
        ("repair", "NoSchedule", "Running", False),
        ("repair", "NoExecute", "Succeeded", False),
        (UNREACHABLE, "NoExecute", "Running", False),
    ],
)
async def test_a_taint_evicts_no_finished_pod_and_leaves_silent_agents_to_the_lifecycle(
    key: str, effect: str, phase: str, is_evicted: bool
) -> None:
    conditions = [{"type": "Ready", "status": "Unknown"}, {"type": SUSPECT_CONDITION, "status": "True"}]
    taints = [{"key": key, "effect": effect}]
    node = Node(metadata={"name": "n"}, spec={"taints": taints}, status={"conditions": conditions})
    env = mock_environment(node, Pod(status={"phase": phase}))
    eviction = TaintEviction(env)
    await eviction.reconcile("n")
    env.clock.advance(3_600)
    await eviction.reconcile("n")
    assert env.client.discard.called == is_evicted


@pytest.mark.parametrize(
    ("health", "owners", "tolerated_s", "fate"),
    [
        (NodeHealth.DEAD, [], 0, PodFate.DELETED),
        (NodeHealth.SUSPECT, [], 0, PodFate.STAYS),
        (NodeHealth.DEAD, [], 900, PodFate.STAYS),
        (NodeHealth.DEAD, OF_STATEFUL_SET, 0, PodFate.STAYS),
    ],
)
def test_a_terminating_pod_is_removed_only_if_it_is_given_up_and_has_no_ordinal(
    health: NodeHealth, owners: Any, tolerated_s: int, fate: PodFate
) -> None:
    toleration = {"key": UNREACHABLE, "operator": "Exists", "tolerationSeconds": tolerated_s}
    metadata = {"name": "db-0", "deletionTimestamp": {"seconds": 1}, "ownerReferences": owners}
    pod = Pod(metadata=metadata, spec={"tolerations": [toleration]})
    assert fate_of(pod, NodeVerdict(health, "", 10, Cause.SILENT, silent_for_s=14), lambda _: True, 14_000) is fate


async def test_the_pod_of_a_dead_node_is_deleted_by_its_uid_so_that_a_successor_stays() -> None:
    env = mock_environment()
    await NodeLifecycle(env, SessionTable())._delete(Pod(metadata={"uid": "old"}), "node is dead", "dead")
    assert env.client.delete.call_args.kwargs["uid"] == "old"
