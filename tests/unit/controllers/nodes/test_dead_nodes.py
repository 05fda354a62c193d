"""The pods of a dead node on the real API: their readiness, and the taint ``out-of-service``."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client import ConflictError
from controlplane.kube.objects import OUT_OF_SERVICE, node_is_ready, pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.controllers.workload_rig import Fleet, fleet

SET = """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: db, image: host}]}
"""


async def silence_one(f: Fleet) -> Pod:
    """Start the StatefulSet, and wait until the node of a pod is dead. Return that pod."""
    await f.apply(SET)
    await f.live(1)
    lost = (await f.pods())["db-1"]
    f.silent.add(lost.spec.nodeName)
    await f.pass_time(8)
    return lost


async def set_out_of_service(f: Fleet, name: str, effect: str = "NoExecute") -> None:
    node = await f.client.get(Node, name)
    taints = [taint for taint in node.spec.taints if taint.key != OUT_OF_SERVICE]
    del node.spec.taints[:]
    node.spec.taints.extend(taints)
    if effect:
        node.spec.taints.add(key=OUT_OF_SERVICE, value="nodeshutdown", effect=effect)
    await f.client.update(node)


async def add_pod(f: Fleet, name: str, node: str, *, finalizers: Any = (), tolerations: Any = ()) -> None:
    pod = Pod(metadata={"name": name, "namespace": "default", "finalizers": finalizers})
    pod.spec.MergeFrom(type(pod.spec)(nodeName=node, tolerations=tolerations))
    pod.spec.containers.add(name="main", image="host")
    await f.client.create(pod)


async def test_pods_of_a_dead_node_are_not_ready_until_it_returns_even_without_a_new_report() -> None:
    async with fleet() as f:
        lost = await silence_one(f)
        assert {name for name, pod in (await f.pods()).items() if pod_is_ready(pod)} == {"db-0", "db-2"}
        await f.pass_time(10)
        f.silent.clear()
        await f.pass_time(3)
        assert not pod_is_ready((await f.pods())["db-1"]), "the pod may have died with its machine"
        await f.pass_time(4)
        again = (await f.pods())["db-1"]
        assert (again.metadata.uid, pod_is_ready(again)) == (lost.metadata.uid, True)


async def test_pods_are_ready_with_their_node_after_a_short_silence() -> None:
    """Regression: after an agent was paused for 7 s, its database had no endpoint for another 5 s."""
    async with fleet() as f:
        await silence_one(f)
        f.silent.clear()
        await f.pass_time(1.5)
        assert pod_is_ready((await f.pods())["db-1"])


async def test_a_pod_that_its_returning_agent_reports_as_not_ready_stays_so() -> None:
    async with fleet() as f:
        await silence_one(f)
        f.silent.clear()
        pod = (await f.pods())["db-1"]
        next(one for one in pod.status.conditions if one.type == "Ready").reason = "ContainersNotReady"
        await f.client.update_status(pod)
        await f.pass_time(8)
        assert not pod_is_ready((await f.pods())["db-1"])


@pytest.mark.parametrize("returns", [True, False])
async def test_a_report_that_arrives_before_the_node_is_ready_counts_only_if_the_node_returns(returns: bool) -> None:
    async with fleet() as f:
        lost = await silence_one(f)
        pod = (await f.pods())["db-1"]
        pod.status.CopyFrom(lost.status)
        await f.client.update_status(pod)
        await f.pass_time(1)
        assert pod_is_ready((await f.pods())["db-1"])
        if returns:
            f.silent.clear()
        await f.pass_time(6)
        assert pod_is_ready((await f.pods())["db-1"]) == returns


async def test_out_of_service_frees_a_stateful_pod_and_spares_pods_that_tolerate_it() -> None:
    async with fleet() as f:
        lost = await silence_one(f)
        node = lost.spec.nodeName
        await add_pod(f, "held", node, finalizers=["example.com/hold"])
        await add_pod(f, "tolerant", node, tolerations=[{"operator": "Exists"}])
        await set_out_of_service(f, node)
        await f.live(1.5)
        pods = await f.pods()
        assert (pods["db-1"].spec.nodeName != node, pods["db-1"].status.phase) == (True, "Running")
        assert (pods["held"].status.phase, pods["held"].metadata.deletionGracePeriodSeconds) == ("Failed", 0)
        assert not pods["tolerant"].metadata.HasField("deletionTimestamp")
        f.silent.clear()
        await f.live(1)
        assert lost.metadata.uid not in f.alive
        assert [taint.key for taint in (await f.client.get(Node, node)).spec.taints] == [OUT_OF_SERVICE]


async def test_out_of_service_with_no_schedule_removes_only_terminating_pods() -> None:
    async with fleet() as f:
        lost = await silence_one(f)
        await set_out_of_service(f, lost.spec.nodeName, "NoSchedule")
        await f.live(1)
        assert (await f.pods())["db-1"].metadata.uid == lost.metadata.uid
        await f.client.delete(Pod, "db-1", namespace="default")
        await f.live(1)
        assert (await f.pods())["db-1"].metadata.uid != lost.metadata.uid


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_running_stateful_pod_is_removed_only_from_a_dead_node_that_is_out_of_service(seed: int) -> None:
    rand = SeededRand(seed)
    async with fleet() as f:
        await f.apply(SET)
        excused: set[str] = set()
        for _ in range(120):
            name = f"node-{rand.randint(0, 2)}"
            match rand.randint(0, 19):
                case 0 | 1:
                    f.silent = set() if name in f.silent else {name}
                case 2 | 3:
                    with suppress(ConflictError):
                        await set_out_of_service(f, name, ("", "", "NoSchedule", "NoExecute")[rand.randint(0, 3)])
                case 4 if pods := sorted(await f.pods()):
                    await f.client.delete(Pod, pods[rand.randint(0, len(pods) - 1)], namespace="default")
                case 5:
                    await f.lead()
            await f.pass_time(0.5)
            for node in (await f.client.list(Node)).items:
                if not node_is_ready(node) and any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints):
                    excused |= {uid for uid, pod in f.alive.items() if pod.spec.nodeName == node.metadata.name}
            assert f.alive.keys() - {pod.metadata.uid for pod in (await f.pods()).values()} <= excused
