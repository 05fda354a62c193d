"""Which pods of a DaemonSet are deleted, and which stay."""

from __future__ import annotations

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.event_loop.cooperative import run_cooperatively
from controlplane.controllers.cluster_time import ages_at
from controlplane.controllers.workloads.daemonset_decide import DaemonStep, decide, new_pod
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.scheduler.agent_support_support import with_runtime
from tests.unit.scheduler.mixed_nodes_support import with_kubelet

NOW_S = 1_000
SET = DaemonSet(metadata={"name": "log", "namespace": "default", "uid": "set"})


def pod(suffix: str, node: str, *, age_s: int = 100, revision: str = "new", phase: str = "Running") -> Pod:
    made = new_pod(SET, node, revision, suffix)
    made.spec.nodeName, made.status.phase, made.metadata.creationTimestamp.seconds = node, phase, NOW_S - age_s
    made.status.conditions.add(type="Ready", status=str(phase == "Running"))
    return made


async def deleted(*pods: Pod, strategy: object = None, taints: object = None) -> list[str]:
    """The pods that the next step deletes in a cluster with the nodes a and b. Only a has the taints."""
    nodes = [Node(metadata={"name": "a"}, spec={"taints": taints}), Node(metadata={"name": "b"})]
    owner = DaemonSet(metadata=SET.metadata, spec={"updateStrategy": strategy})
    parts = decide(
        owner, "new", nodes, pods, node_is_up=lambda _: True, ready_for_s=lambda _: 100, age_s=ages_at(NOW_S)
    )
    return [one.metadata.name for one in (await run_cooperatively(parts, ManualClock())).delete]


async def test_the_oldest_of_several_pods_on_a_node_stays() -> None:
    assert await deleted(pod("1", "a", age_s=5), pod("2", "a"), pod("3", "b", age_s=1)) == ["log-1"]


async def test_without_surge_only_the_oldest_pod_of_a_node_stays_whatever_its_revision() -> None:
    assert await deleted(pod("1", "a", revision="old"), pod("2", "a", age_s=5), pod("3", "b")) == ["log-2"]


async def test_a_failed_pod_is_deleted_only_after_a_delay() -> None:
    assert await deleted(pod("1", "a", age_s=9, phase="Failed"), pod("2", "b", age_s=10, phase="Failed")) == ["log-2"]


async def test_a_pod_of_a_removed_node_is_deleted_unless_it_is_terminating() -> None:
    terminating = pod("3", "gone")
    terminating.metadata.deletionTimestamp.seconds = NOW_S
    assert await deleted(pod("1", "a"), pod("2", "gone"), terminating) == ["log-2"]


async def step_with_bandwidth_limit(*pods: Pod) -> DaemonStep:
    """The next step after a change of the template that the kubelet k can enforce, but not the agents a and b."""
    limited = DaemonSet(metadata=SET.metadata)
    limited.spec.template.metadata.annotations["kubernetes.io/egress-bandwidth"] = "1M"
    limited.spec.updateStrategy.rollingUpdate.maxUnavailable.intVal = 3
    nodes = [with_runtime("a"), with_runtime("b"), with_kubelet()]
    parts = decide(
        limited, "new", nodes, pods, node_is_up=lambda _: True, ready_for_s=lambda _: 100, age_s=ages_at(NOW_S)
    )
    return await run_cooperatively(parts, ManualClock())


async def test_a_node_gets_no_pod_whose_protections_it_lacks() -> None:
    step = await step_with_bandwidth_limit()
    assert (step.create, step.status.desiredNumberScheduled) == (["k"], 1)


async def test_a_rollout_keeps_the_old_pod_of_a_node_that_would_refuse_the_new_one() -> None:
    """The rollout deleted the pods of all such nodes, and then reported success."""
    step = await step_with_bandwidth_limit(pod("1", "a", revision="old"), pod("2", "k"))
    assert (step.delete, step.create) == ([], [])
    assert (step.status.updatedNumberScheduled, step.status.desiredNumberScheduled) == (1, 2)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("strategy", "pods", "expected"),
    [
        ({"type": "OnDelete"}, [pod("1", "a", revision="old", phase="Pending")], []),
        (
            {"rollingUpdate": {"maxUnavailable": {"intVal": 1}}},
            [pod("1", "a", revision="old"), pod("2", "b", phase="Pending")],
            [],
        ),
        (
            {"rollingUpdate": {"maxSurge": {"intVal": 1}}},
            [pod("1", "a", revision="old"), pod("2", "a", phase="Pending")],
            [],
        ),
        ({"rollingUpdate": {"maxSurge": {"intVal": 1}}}, [pod("1", "a", revision="old"), pod("2", "a")], ["log-1"]),
    ],
)
async def test_an_old_pod_stays_until_the_strategy_allows_its_deletion(
    strategy: dict[str, object], pods: list[Pod], expected: list[str]
) -> None:
    assert await deleted(*pods, strategy=strategy) == expected


@pytest.mark.quick
@pytest.mark.parametrize(("effect", "expected"), [("NoSchedule", []), ("NoExecute", ["log-1"])])
async def test_only_a_taint_that_evicts_deletes_a_running_pod(effect: str, expected: list[str]) -> None:
    assert await deleted(pod("1", "a"), taints=[{"key": "mine", "effect": effect}]) == expected


@pytest.mark.quick
@pytest.mark.parametrize(("phase", "expected"), [("Pending", []), ("Running", ["log-1"])])
async def test_with_surge_an_old_pod_without_a_successor_stays_until_enough_others_are_available(
    phase: str, expected: list[str]
) -> None:
    pods = pod("1", "a", revision="old"), pod("2", "b", phase=phase)
    strategy, taints = {"rollingUpdate": {"maxSurge": {"intVal": 1}}}, [{"key": "mine", "effect": "NoSchedule"}]
    assert await deleted(*pods, strategy=strategy, taints=taints) == expected
