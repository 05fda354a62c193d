"""A silent node gets replacements for its pods at once, but loses no pod. API, scheduler and controllers are real."""

from __future__ import annotations

import json
from typing import Any

import pytest
import yaml

from controlplane.base.rand import SeededRand
from controlplane.controllers.cluster_time import ages_at
from controlplane.controllers.workloads.lost_pods_decide import decide_lost_pods
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_mobility import lost_mark, with_lost_mark
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import ApplyRequest
from tests.unit.controllers.workload_rig import Fleet, fleet

WEB = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec: {replicas: 3, selector: {matchLabels: {app: web}}}
"""
QUOTA = "{apiVersion: v1, kind: ResourceQuota, metadata: {name: all}, spec: {hard: {pods: 3}}}"


def template(image: str = "host", **spec: Any) -> dict[str, Any]:
    return {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "main", "image": image}], **spec}}


def apart(key: str) -> dict[str, Any]:
    terms = [{"topologyKey": key, "labelSelector": {"matchLabels": {"app": "web"}}}]
    return template(affinity={"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}})


async def start(f: Fleet, manifest: str = WEB, **changes: Any) -> tuple[set[str], str]:
    """Return the names of the pods, and the node of the first one."""
    await f.apply(manifest, **{"template": template(), **changes})
    await f.live(1)
    pods = await f.pods()
    return set(pods), pods[min(pods)].spec.nodeName


async def serving(f: Fleet) -> set[str]:
    pods = (await f.pods()).items()
    running = ((name, pod) for name, pod in pods if pod.metadata.uid in f.alive and pod.spec.nodeName not in f.silent)
    return {name for name, pod in running if pod_is_ready(pod)}


async def silence(f: Fleet, node: str) -> None:
    f.silent.add(node)
    await f.live(5)


async def assert_only_originals_remain(f: Fleet, originals: set[str]) -> None:
    f.silent.clear()
    await f.pass_time(9)
    assert await serving(f) == set(await f.pods()) == originals
    assert not any(map(lost_mark, (await f.pods()).values()))


@pytest.mark.parametrize(
    ("manifest", "quota"),
    [(WEB, QUOTA), ("{apiVersion: v1, kind: ReplicationController, metadata: {name: web}, spec: {replicas: 3}}", "")],
    ids=["Deployment with a full quota", "ReplicationController"],
)
async def test_a_replacement_serves_at_once_and_goes_when_the_node_returns(manifest: str, quota: str) -> None:
    """Regression: an agent that paused for 5 s lost its pods and their files."""
    async with fleet() as f:
        if quota:
            await f.apply(quota)
            await f.live(0.2)
        originals, node = await start(f, manifest)
        await silence(f, node)
        assert (len(await serving(f)), len(await f.pods())) == (3, 4)
        await f.lead()
        await assert_only_originals_remain(f, originals)


async def test_a_lost_pod_is_in_no_status_and_blocks_no_rollout() -> None:
    async with fleet() as f:
        originals, node = await start(f)
        await silence(f, node)
        status = await f.status(Deployment, "web")
        assert (status["replicas"], status["availableReplicas"]) == (3, 3)
        await f.apply(WEB, template=template("new"))
        await f.live(4)
        assert len(await serving(f) - originals) == len(await f.pods()) == 3


async def test_a_lost_pod_does_not_keep_its_replacement_out_of_its_zone() -> None:
    async with fleet(labels={"zone": "a"}) as f:
        _, node = await start(f, replicas=1, template=apart("zone"))
        await silence(f, node)
        assert len(await serving(f)) == 1


async def test_a_pending_replacement_does_not_join_the_original_on_the_returning_node() -> None:
    async with fleet() as f:
        originals, node = await start(f, template=apart("kubernetes.io/hostname"))
        await silence(f, node)
        f.silent.clear()
        await f.live(1.5)
        assert {name for name, pod in (await f.pods()).items() if pod.spec.nodeName} == originals
        await assert_only_originals_remain(f, originals)


async def test_a_replacement_preempts_no_pod_while_the_original_may_return() -> None:
    async with fleet(2) as f:
        high = "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 9}"
        await f.cluster.api.apply(ApplyRequest(manifest=json.dumps(yaml.safe_load(high)).encode()))
        big = [{"name": "main", "image": "host", "resources": {"requests": {"cpu": "3"}}}]
        _, node = await start(f, replicas=1, template=template(containers=big, priorityClassName="high"))
        await f.apply("{apiVersion: v1, kind: Pod, metadata: {name: low}, spec: {}}", containers=big)
        await f.live(0.5)
        await silence(f, node)
        assert await serving(f) == {"low"}
        await f.client.delete(Node, node)
        await f.pass_time(12)
        assert "low" not in await f.pods()


async def test_a_template_that_names_the_dead_node_gets_no_replacement() -> None:
    async with fleet() as f:
        originals, node = await start(f, template=template(nodeName="node-0"))
        await silence(f, node)
        assert set(await f.pods()) == originals


async def test_a_lost_pod_is_deleted_after_50_seconds_and_its_toleration() -> None:
    tolerations = [{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 0}]
    async with fleet() as f:
        originals, node = await start(
            f, replicas=1, template=template(tolerations=[{**tolerations[0], "effect": "NoExecute"}])
        )
        f.silent.add(node)
        await f.pass_time(49)
        assert originals < set(await f.pods())
        await f.pass_time(2)
        assert set(await f.pods()) == await serving(f) != originals


async def test_silence_does_not_count_while_the_control_plane_is_cut_off() -> None:
    """Regression: after a long loss of the network, the nodes that returned last had lost their pods."""
    toleration = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 0}
    async with fleet() as f:
        originals, node = await start(
            f, replicas=1, template=template(tolerations=[toleration | {"effect": "NoExecute"}])
        )
        f.silent = {"node-0", "node-1", "node-2"}
        await f.pass_time(55)
        f.silent = {node}
        await f.pass_time(48)
        assert originals < set(await f.pods())
        await f.pass_time(4)
        assert originals.isdisjoint(await f.pods())


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
async def test_flapping_nodes_and_new_managers_cost_no_original_pod(seed: int) -> None:
    rand = SeededRand(seed)
    async with fleet(4) as f:
        originals, _ = await start(f, replicas=rand.randint(1, 5))
        for _ in range(10):
            f.silent = {f"node-{rand.randint(0, 3)}" for _ in range(rand.randint(0, 2))}
            if not rand.randint(0, 3):
                await f.lead()
            await f.pass_time(rand.randint(1, 8))
            assert originals <= {pod.metadata.name for pod in f.alive.values()}
        await assert_only_originals_remain(f, originals)
        assert not any(node.spec.taints for node in (await f.client.list(Node)).items)


@pytest.mark.parametrize("seed", range(5))
def test_a_return_deletes_no_original_and_costs_no_ready_pod(seed: int) -> None:
    rand = SeededRand(seed)
    for _ in range(200):
        rs = ReplicaSet(spec={"replicas": rand.randint(1, 4)})
        pods = []
        for age in range(rand.randint(1, 8)):
            pod = Pod(metadata={"name": str(age), "uid": str(age), "creationTimestamp": {"seconds": age}})
            pod.spec.nodeName = ("up", "down")[rand.randint(0, 1)]
            pod.status.conditions.add(type="Ready", status=("True", "False")[rand.randint(0, 1)])
            pods.append(with_lost_mark(pod, "", 1000 * rand.randint(0, 1000)) if rand.randint(0, 1) else pod)
        plan = decide_lost_pods(rs, pods, lambda node: node == "up", lambda _pod: 10.0, ages_at(1000))
        back = [pod for pod in plan.counted if lost_mark(pod)]
        assert all(pod.spec.nodeName == "up" for pod in back)
        assert all(int(pod.metadata.name) >= rs.spec.replicas for pod in plan.delete)
        assert sum(map(pod_is_ready, plan.delete)) <= sum(map(pod_is_ready, back))
        assert not plan.returned or len(plan.counted) <= rs.spec.replicas


@pytest.mark.parametrize(
    ("original", "replacement", "lost_for_s", "goes"),
    [
        ("True", "True", 9, True),
        ("False", "False", 9, False),
        ("False", "True", 900, False),
        ("False", "False", 900, True),
    ],
)
def test_when_the_replacement_of_a_returned_pod_goes(
    original: str, replacement: str, lost_for_s: int, goes: bool
) -> None:
    old, new = (
        Pod(metadata={"name": name, "uid": name}, status={"conditions": [{"type": "Ready", "status": ready}]})
        for name, ready in (("a", original), ("b", replacement))
    )
    rs, pods = ReplicaSet(spec={"replicas": 1}), [with_lost_mark(old, "", 0), new]
    plan = decide_lost_pods(rs, pods, lambda _node: True, lambda _pod: 5.0, ages_at(lost_for_s))
    assert plan.delete == ([new] if goes else [])
