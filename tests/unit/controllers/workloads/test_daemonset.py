"""DaemonSets on the real API, while nodes join and leave."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.client.interface import InvalidError
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Taint
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.controllers.workload_rig import Fleet, add_node, fleet
from tests.unit.controllers.workloads.daemonset_support import SET

pytestmark = pytest.mark.usefixtures("managers_client")


def template(image: str = "host", **spec: Any) -> dict[str, Any]:
    containers = [{"name": "main", "image": image, "command": ["sleep"]}]
    return {"metadata": {"labels": {"app": "log"}}, "spec": {"containers": containers, **spec}}


async def places(f: Fleet) -> list[str]:
    return sorted(pod.spec.nodeName for pod in (await f.pods()).values())


async def images(f: Fleet) -> list[str]:
    return sorted(pod.spec.containers[0].image for pod in (await f.pods()).values())


async def test_every_node_has_one_pod_also_the_one_that_comes_later() -> None:
    async with fleet() as f:
        assert await f.apply(SET) == []
        await f.live(1)
        assert await places(f) == ["node-0", "node-1", "node-2"]
        await add_node(f, "node-9")
        await f.live(1)
        assert await places(f) == ["node-0", "node-1", "node-2", "node-9"]
        status = await f.status(DaemonSet, "log")
        assert status == {
            "currentNumberScheduled": 4, "desiredNumberScheduled": 4, "numberAvailable": 4, "numberMisscheduled": 0,
            "numberReady": 4, "observedGeneration": 1, "updatedNumberScheduled": 4,
        }  # fmt: skip


async def test_selectors_and_taints_keep_pods_off_nodes_and_a_cordon_does_not() -> None:
    async with fleet() as f:
        node = await f.client.get(Node, "node-0")
        node.spec.taints.append(Taint(key="only", value="db", effect="NoSchedule"))
        await f.client.update(node)
        node = await f.client.get(Node, "node-1")
        node.spec.unschedulable = True
        node.spec.taints.append(Taint(key="node.kubernetes.io/unschedulable", effect="NoSchedule"))
        await f.client.update(node)
        await f.apply(SET)
        await f.live(1)
        assert await places(f) == ["node-1", "node-2"]
        await f.apply(SET, template=template(nodeSelector={"kubernetes.io/hostname": "node-2"}))
        await f.pass_time(3)
        assert await places(f) == ["node-2"]


async def test_an_update_replaces_one_pod_at_a_time_and_can_be_undone() -> None:
    async with fleet() as f:
        await f.apply(SET)
        await f.live(1)
        least = 3

        def watch(_old: Pod | None, _new: Pod | None) -> None:
            nonlocal least
            ready = [p for p in f.caches.of(Pod).list() if any(c.status == "True" for c in p.status.conditions)]
            least = min(least, sum(not p.metadata.HasField("deletionTimestamp") for p in ready))

        f.caches.of(Pod).on_change(watch)
        await f.apply(SET, template=template("host:2"))
        await f.live(4)
        assert (await images(f), least) == (["host:2"] * 3, 2)
        row: Any = KindInfo(Unstructured, "ControllerRevision", "apps/v1", "controllerrevisions", "unstructured", True)
        assert len((await f.client.list(row)).items) == 2
        await f.apply(SET)
        await f.live(4)
        assert await images(f) == ["host"] * 3
        assert len((await f.client.list(row)).items) == 2


async def test_a_surge_starts_the_new_pod_before_the_old_one_ends() -> None:
    async with fleet() as f:
        surge = {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
        await f.apply(SET, updateStrategy=surge)
        await f.live(1)
        counts = set()
        await f.apply(SET, updateStrategy=surge, template=template("host:2"))
        for _ in range(40):
            await f.live(0.1)
            pods = (await f.pods()).values()
            counts.add(sum(p.status.phase == "Running" and not p.metadata.HasField("deletionTimestamp") for p in pods))
        assert await images(f) == ["host:2"] * 3
        assert counts == {3, 4}


async def test_on_delete_waits_until_somebody_deletes() -> None:
    async with fleet() as f:
        await f.apply(SET, updateStrategy={"type": "OnDelete"})
        await f.live(1)
        await f.apply(SET, updateStrategy={"type": "OnDelete"}, template=template("host:2"))
        await f.live(1)
        assert await images(f) == ["host"] * 3
        await f.client.delete(Pod, next(iter(await f.pods())), namespace="default")
        await f.live(1)
        assert await images(f) == ["host", "host", "host:2"]


async def test_at_rest_nothing_is_written() -> None:
    async with fleet() as f:
        await f.apply(SET)
        await f.live(2)
        before = (await f.client.list(Node)).resource_version
        await f.live(3)
        assert (await f.client.list(Node)).resource_version == before


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"selector": {"matchLabels": {"app": "x"}}}, "`selector` does not match template `labels`"),
        ({"template": template(restartPolicy="Never")}, 'Unsupported value: "Never"'),
        ({"updateStrategy": {"rollingUpdate": {"maxUnavailable": 0}}}, "cannot be 0 when maxSurge is 0"),
        ({"updateStrategy": {"rollingUpdate": {"maxSurge": "10%"}}}, "may not be set when maxUnavailable is non-zero"),
    ],
)
async def test_what_a_daemon_set_cannot_mean_is_refused(changes: dict[str, Any], said: str) -> None:
    async with fleet(0) as f:
        with pytest.raises(InvalidError) as refused:
            await f.apply(SET, **changes)
        assert said in str(refused.value)
