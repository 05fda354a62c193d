"""A PersistentVolume that is a directory follows its ``mountOptions``."""

from __future__ import annotations

import pytest

from controlplane.kube.protections import Protection
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from node.kubelet.container_config import ContainerConfigs
from node.runtime.base import RuntimeFeatures
from node.storage.mount_options import restrictions_of
from node.storage.pod_sources import BoundVolume
from node.storage.volumes import VolumeError
from tests.unit.node.support import NoSources, make_pod
from tests.unit.node.virtual import VirtualClock


class OneVolume(NoSources):
    def __init__(self, found):
        self.found = found

    async def volume(self, pod, claim):
        return self.found


async def mount_of(layout, found, **settings):
    pod = make_pod("a")
    pod.spec.volumes.add(name="v", volumeSource={"persistentVolumeClaim": {"claimName": "data"}})
    pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/data")
    configs = ContainerConfigs(layout, OneVolume(found), clock=VirtualClock(), node_name="n", host_ip="", **settings)
    return (await configs.make(pod, pod.spec.containers[0], "127.0.0.2", 0)).mounts[0]


def test_the_restrictions_are_the_restricting_options_and_read_only_of_the_driver():
    spec = {"mountOptions": ["noatime,noexec", "nosuid"], "persistentVolumeSource": {"csi": {"readOnly": True}}}
    assert restrictions_of(PersistentVolume(spec=spec)) == ("noexec", "nosuid", "ro")


async def test_the_restrictions_also_apply_to_a_restart_without_the_control_plane(layout, tmp_path):
    for found in (BoundVolume("pv", path=str(tmp_path), restrictions=("noexec", "ro")), None):
        mount = await mount_of(layout, found)
        assert (mount.options, mount.read_only) == (("noexec", "ro"), True)


async def test_a_runtime_that_cannot_apply_an_option_does_not_get_the_container(layout, tmp_path):
    found = BoundVolume("pv", path=str(tmp_path), restrictions=("noexec",))
    features = RuntimeFeatures(lacking={Protection.MOUNT_OPTIONS: ""})
    with pytest.raises(VolumeError, match="the mount options noexec of /data need the default runtime"):
        await mount_of(layout, found, images=True, features=lambda: features)
