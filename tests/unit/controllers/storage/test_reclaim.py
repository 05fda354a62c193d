"""The conditions under which the data of a volume stays."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from controlplane.controllers.storage.attachments_decide import attachment_name, plan_attachments
from controlplane.controllers.storage.volumes import VolumeController
from controlplane.controllers.storage.volumes_decide import autoscaler_annotations, new_volume
from controlplane.kube.backups import RESTORE, RestoreOrder
from controlplane.kube.volumes import LOCAL_PROVISIONER, VOLUME_FINALIZER
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass, VolumeAttachment
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.controllers.mock_environment import mock_environment

pytestmark = pytest.mark.quick


class Reclaiming:
    """A volume with the policy Delete, whose claim is neither in the cache nor in the store."""

    def __init__(self) -> None:
        source = {"csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": "v", "volumeAttributes": {"node": "n"}}}
        self.volume = PersistentVolume(
            metadata={"name": "v", "uid": "volume", "finalizers": [VOLUME_FINALIZER]},
            spec={
                "persistentVolumeSource": source,
                "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"namespace": "default", "name": "data", "uid": "claim"},
            },
        )
        self.env = mock_environment(Node(metadata={"name": "n"}))
        self.client = self.env.client
        self.client.find.return_value = None
        self.client.get.return_value = self.volume

    async def removes_data(self) -> bool:
        agents = AsyncMock()
        controller = VolumeController(self.env, agents, lambda: "c1")
        await controller._settle_volume(self.volume)
        return agents.ask.called


async def test_a_released_volume_is_deleted_by_its_uid_so_that_a_successor_stays() -> None:
    rig = Reclaiming()
    assert await rig.removes_data()
    assert rig.client.delete.call_args.kwargs == {"uid": "volume"}


@pytest.mark.parametrize("fields", [b"{}", b'{"spec": {"accessModes": 5}}'], ids=["valid", "unreadable"])
async def test_the_data_stays_if_only_the_cache_lacks_the_claim(fields: bytes) -> None:
    rig = Reclaiming()
    rig.client.find.return_value = Unstructured(metadata={"name": "data", "uid": "claim"}, fields={"text": fields})
    assert not await rig.removes_data()


async def test_the_data_stays_if_the_policy_is_retain() -> None:
    rig = Reclaiming()
    rig.volume.spec.persistentVolumeReclaimPolicy = "Retain"
    assert not await rig.removes_data()


async def test_the_data_stays_if_the_volume_has_changed_since_the_cache_saw_it() -> None:
    rig = Reclaiming()
    rig.client.get.return_value = PersistentVolume(metadata={"resourceVersion": "newer"})
    assert not await rig.removes_data()


async def test_the_data_stays_during_a_restore() -> None:
    rig = Reclaiming()
    rig.volume.metadata.annotations[RESTORE] = RestoreOrder("1").encode()
    assert not await rig.removes_data()


async def test_the_volume_of_another_driver_is_left_to_that_driver() -> None:
    rig = Reclaiming()
    rig.volume.spec.persistentVolumeSource.csi.driver = "disks.example.com"
    assert not await rig.removes_data()
    rig.client.delete.assert_not_called()


async def test_a_volume_stays_while_its_node_is_missing() -> None:
    rig = Reclaiming()
    rig.volume.spec.persistentVolumeSource.csi.volumeAttributes["node"] = "missing"
    assert not await rig.removes_data()
    rig.client.delete.assert_not_called()


async def test_a_deleted_volume_keeps_its_finalizer_while_it_is_bound() -> None:
    rig = Reclaiming()
    rig.volume.metadata.deletionTimestamp.seconds = 1
    rig.volume.status.phase = "Bound"
    rig.client.find.return_value = Unstructured(metadata={"name": "data", "uid": "claim"})
    assert not await rig.removes_data()
    rig.client.patch.assert_not_called()


def test_a_volume_on_a_kubelet_is_always_retained() -> None:
    node = Node(metadata={"annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}})
    volume = new_volume(PersistentVolumeClaim(), StorageClass(reclaimPolicy="Delete"), node)
    assert volume.spec.persistentVolumeReclaimPolicy == "Retain"


def test_a_machine_with_a_volume_is_marked_against_scale_down() -> None:
    marks = autoscaler_annotations({}, has_volumes=True)
    assert marks["cluster-autoscaler.kubernetes.io/scale-down-disabled"] == "true"


@pytest.mark.parametrize("is_overdue", [False, True])
@pytest.mark.parametrize("ready", ["True", "Unknown", "node deleted"])
def test_a_mounted_disk_is_detached_only_from_a_lost_node_after_the_time_limit(ready: str, is_overdue: bool) -> None:
    disk = "kubernetes.io/csi/disks.example.com^1"
    status = {"volumesInUse": [disk], "conditions": [{"type": "Ready", "status": ready}]}
    node = None if ready == "node deleted" else Node(metadata={"name": "n"}, status=status)
    name = attachment_name(disk, "n")
    plan = plan_attachments(node, {}, {name: VolumeAttachment()}, [name] if is_overdue else [])
    assert bool(plan.detach) == (is_overdue and ready != "True")
