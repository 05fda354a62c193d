"""The attach/detach controller on the real API. The tests play the kubelets and the driver's attacher."""

from __future__ import annotations

import asyncio
import json
import random
from unittest.mock import patch

import pytest

from controlplane.client.fenced import FencedClient
from controlplane.controllers.storage.attachments import AttachDetachController
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import OUT_OF_SERVICE
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.storage_v1_pb2 import VolumeAttachment
from controlplane.pb.quarterdeck.v1.api_pb2 import ApplyRequest
from tests.unit.api.support import Cluster
from tests.unit.controllers import real_api_support

ROW, DISK = info_of(VolumeAttachment).as_type, "kubernetes.io/csi/disk.test^handle"


class AttachRig(real_api_support.Replica):
    """The nodes a and b have kubelets, and each may have a pod with the same claim."""

    async def apply(self, kind, name, version="v1", annotations=None, **spec):
        values = {
            "apiVersion": version,
            "kind": kind,
            "metadata": {"name": name, "annotations": annotations},
            "spec": spec,
        }
        await self.cluster.api.apply(ApplyRequest(manifest=json.dumps(values).encode(), default_namespace="default"))

    async def bind(self, mode="ReadWriteOnce"):
        size, csi = {"storage": "1Gi"}, {"driver": "disk.test", "volumeHandle": "handle"}
        claim = {"namespace": "default", "name": "data"}
        await self.apply("PersistentVolume", "pv", accessModes=[mode], capacity=size, csi=csi, claimRef=claim)
        await self.apply(
            "PersistentVolumeClaim", "data", accessModes=[mode], resources={"requests": size}, volumeName="pv"
        )
        await self.status(info_of(PersistentVolumeClaim).as_type, "data", phase="Bound")

    async def status(self, kind, name, **status):
        namespace = "default" if info_of(kind).namespaced else ""
        return await self.client.patch(kind, name, {"status": status}, namespace=namespace, subresource="status")

    async def add_pod(self, node):
        volumes = [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]
        await self.apply("Pod", node, nodeName=node, volumes=volumes, containers=[{"name": "a", "image": "a"}])

    async def remove_pod(self, node, grace_s=0):
        await self.client.delete(Pod, node, namespace="default", grace_period_s=grace_s)

    async def attachments(self):
        return [as_message(one, VolumeAttachment) for one in (await self.client.list(ROW)).items]

    async def agents(self):
        for one in await self.attachments():
            if one.metadata.HasField("deletionTimestamp"):
                await self.client.patch(ROW, one.metadata.name, {"metadata": {"finalizers": None}})
            elif not one.status.attached:
                await self.client.patch(ROW, one.metadata.name, {"metadata": {"finalizers": ["test/attacher"]}})
                await self.status(ROW, one.metadata.name, attached=True)

    async def holders(self, after_s=0):
        self.clock.advance(after_s)
        await self.live(0.6)
        reported = [node.metadata.name for node in (await self.client.list(Node)).items if node.status.volumesAttached]
        assert reported == sorted(one.spec.nodeName for one in await self.attachments())
        return "".join(reported)


@pytest.fixture
async def rig():
    with patch.object(real_api_support, "all_controllers", list):
        made = AttachRig(await Cluster().start(), [AttachDetachController])
    for name in "ab":
        await made.apply("Node", name, annotations={"volumes.kubernetes.io/controller-managed-attach-detach": "true"})
        await made.status(Node, name, conditions=[{"type": "Ready", "status": "True"}])
    await made.lead()
    yield made
    await made.stop()


@pytest.mark.parametrize(("required", "holders"), [(True, "ab"), (False, "")])
async def test_a_shared_volume_is_attached_to_all_kubelets_if_its_driver_needs_that(rig, required, holders):
    await rig.apply("CSIDriver", "disk.test", "storage.k8s.io/v1", attachRequired=required)
    await rig.apply("Node", "agent")
    for node in ("a", "b", "agent"):
        await rig.add_pod(node)
    assert await rig.holders() == ""
    await rig.bind("ReadWriteMany")
    assert await rig.holders() == holders


@pytest.mark.slow
@pytest.mark.parametrize("end", ["unmounted", "out of service", "six minutes", "node deleted"])
async def test_a_mounted_volume_moves_only_when_that_is_safe_or_forced(rig, end):
    await rig.bind()
    await rig.add_pod("a")
    assert await rig.holders() == "a"
    ready = [{"type": "Ready", "status": "True" if end == "unmounted" else "Unknown"}]
    await rig.status(Node, "a", volumesInUse=[DISK], conditions=ready)
    await rig.status(Pod, "a", containerStatuses=[{"name": "a", "state": {"running": {}}}])
    await rig.add_pod("b")
    await rig.remove_pod("a", grace_s=30)
    assert await rig.holders() == await rig.holders(400) == "a"
    assert "Multi-Attach error" in str(vars(rig.events))
    await rig.remove_pod("a")
    assert await rig.holders() == await rig.holders(400 if end == "unmounted" else 350) == "a"
    if end == "unmounted":
        await rig.status(Node, "a", volumesInUse=[])
    elif end == "out of service":
        await rig.client.patch(Node, "a", {"spec": {"taints": [{"key": OUT_OF_SERVICE, "effect": "NoExecute"}]}})
    elif end == "node deleted":
        await rig.client.delete(Node, "a")
        await rig.live(0.5)
        assert [one.spec.nodeName for one in await rig.attachments()] == ["a"]
    assert await rig.holders(0 if end == "out of service" else 10) == "b"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
async def test_a_ready_node_never_loses_a_mounted_volume_and_never_shares_it(rig, seed, monkeypatch):
    """The controller's writes are delayed, leaders change, and kubelets mount for pods that are gone already."""
    rand, pods, mounted = random.Random(seed), set(), set()
    gate, write = asyncio.Semaphore(0), FencedClient.write

    async def delayed(client, call):
        await gate.acquire()
        return await write(client, call)

    monkeypatch.setattr(FencedClient, "write", delayed)
    await rig.bind()
    for _ in range(300):
        node = rand.choice("ab")
        match rand.choices(["pod", "mount", "unmount", "attacher", "write", "wait", "lead"], [4, 4, 6, 4, 6, 2, 0.5])[
            0
        ]:
            case "pod":
                await (rig.remove_pod if node in pods else rig.add_pod)(node)
                pods ^= {node}
            case "mount" if (await rig.status(Node, node, volumesInUse=[DISK])).status.volumesAttached:
                mounted.add(node)
            case "unmount":
                mounted.discard(node)
                await rig.status(Node, node, volumesInUse=[])
            case "attacher":
                await rig.agents()
            case "write" if gate.locked():
                gate.release()
            case "wait":
                rig.clock.advance(rand.choice([1, 400]))
            case "lead":
                await rig.lead()
        for _ in range(40):
            await asyncio.sleep(0)
        found = await rig.attachments()
        usable = {
            one.spec.nodeName for one in found if one.status.attached and not one.metadata.deletionTimestamp.seconds
        }
        assert len(found) <= 1
        assert mounted <= usable
    monkeypatch.setattr(FencedClient, "write", write)
    gate.release()
    for node in "ab":
        await rig.status(Node, node, volumesInUse=[])
    await rig.live(1)
    assert await rig.holders(60) in (pods or {""})
