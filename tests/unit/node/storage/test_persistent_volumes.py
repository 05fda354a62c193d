"""Persistent volumes are directories that outlive pods. The tests cover who makes and removes them, and that the agent
touches nothing else."""

from __future__ import annotations

import asyncio
import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.base.errors import StatusError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.rules.environment import ContainerConfigError
from node.storage.persistent_volumes import PersistentVolumes, give_to_group
from node.storage.pod_sources import BoundVolume
from node.storage.volumes import PodVolumes, mounts_of
from tests.unit.node.storage.volumes_support import FACTS, Objects
from tests.unit.node.support import make_pod
from tests.unit.node.virtual import VirtualClock


class Node:
    """The node's volumes, and the pod ``a``, which mounts the claim ``data`` at /data."""

    def __init__(self, state: Path) -> None:
        self.layout = Layout(state)
        self.layout.prepare()
        self.volumes = PersistentVolumes(self.layout, VirtualClock())
        self.objects = Objects()
        self.pod = make_pod("a")
        self.pod.spec.volumes.add(name="v").volumeSource.persistentVolumeClaim.claimName = "data"
        self.pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/data")
        self.layout.make_pod(self.pod.metadata.uid)

    async def start(self) -> Path:
        """Start the container, and return the claim's directory as the container sees it."""
        await PodVolumes(self.layout, self.objects, VirtualClock()).make(self.pod, FACTS)
        (mount,) = mounts_of(self.layout, self.pod, self.pod.spec.containers[0], {})
        return mount.source / mount.inside


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path / "state")


async def test_a_pod_finds_what_the_one_before_it_left(node: Node) -> None:
    node.volumes.make("pvc-1")
    node.objects.volumes["data"] = BoundVolume("pvc-1", handle="pvc-1")
    ((await node.start()) / "file").write_text("kept")
    node.volumes.make("pvc-1")  # a repeated request changes nothing
    successor = Node(node.layout.root)  # another agent with the same state directory
    successor.pod.metadata.uid = "uid-b"
    successor.layout.make_pod("uid-b")
    successor.objects.volumes = node.objects.volumes
    assert ((await successor.start()) / "file").read_text() == "kept"
    successor.objects.silent = True
    assert ((await successor.start()) / "file").read_text() == "kept", "a container starts again without a replica"


async def test_a_sub_path_is_made_and_a_claim_can_be_read_only(node: Node) -> None:
    node.volumes.make("pvc-1")
    node.objects.volumes["data"] = BoundVolume("pvc-1", handle="pvc-1")
    node.pod.spec.containers[0].volumeMounts[0].subPath = "a/b"
    node.pod.spec.volumes[0].volumeSource.persistentVolumeClaim.readOnly = True
    assert (await node.start()).is_dir()
    (mount,) = mounts_of(node.layout, node.pod, node.pod.spec.containers[0], {})
    assert (mount.source, mount.inside, mount.read_only) == (node.layout.persistent / "pvc-1", "a/b", True)


async def test_what_is_not_there_is_named_and_never_made_anew(node: Node) -> None:
    with pytest.raises(ContainerConfigError, match='"data" not found or not bound'):
        await node.start()
    node.objects.volumes["data"] = BoundVolume("nfs")
    with pytest.raises(ContainerConfigError, match="this kind of volume is not supported"):
        await node.start()
    node.objects.volumes["data"] = BoundVolume("pvc-1", handle="pvc-1")
    with pytest.raises(ContainerConfigError, match=r"the directory .*pvc-1 does not exist on this node"):
        await node.start()
    node.volumes.make("pvc-1")
    await node.start()
    (node.layout.persistent / "pvc-1").rmdir()
    with pytest.raises(ContainerConfigError, match="no longer exists on this node"):
        await node.start()


async def test_a_volume_of_another_driver_is_refused_as_what_a_pod_waits_for(node: Node) -> None:
    """Regression: an earlier release stored such a volume as bound. Its handle made the pod's start fail, and the agent
    never tried again."""
    node.objects.volumes["data"] = BoundVolume("pv", handle="projects/a/disks/b")
    with pytest.raises(ContainerConfigError, match=r'volume "pv": .* cannot name a directory'):
        await node.start()


async def test_a_path_of_the_host_can_be_a_volume(node: Node, tmp_path: Path) -> None:
    node.objects.volumes["data"] = BoundVolume("pv", path=str(tmp_path / "disk"))
    with pytest.raises(ContainerConfigError, match="the directory"):
        await node.start()
    node.objects.volumes["data"] = BoundVolume(
        "pv", path=str(tmp_path / "disk"), type="DirectoryOrCreate", is_host_path=True
    )
    assert await node.start() == tmp_path / "disk"


@pytest.mark.quick
async def test_only_the_volume_itself_is_removed_and_not_while_a_pod_has_it(node: Node, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "file").write_text("stays")
    for handle in ("pvc-1", "pvc-2"):
        node.volumes.make(handle)
    node.objects.volumes["data"] = BoundVolume("pvc-1", handle="pvc-1")
    place = await node.start()
    (place / "link").symlink_to(outside)
    (place / "deep").mkdir()
    (place / "deep" / "file").write_text("goes")
    with pytest.raises(StatusError, match="still used by pod uid-a"):
        node.volumes.remove("pvc-1")
    (node.layout.volumes("uid-a") / "v").unlink()
    node.volumes.remove("pvc-1")
    node.volumes.remove("pvc-1")  # a repeated request changes nothing
    assert not place.exists()
    await PersistentVolumes(node.layout, VirtualClock()).sweep()  # the next agent does the same if this one ends now
    assert os.listdir(node.layout.persistent) == ["pvc-2"]
    assert (outside / "file").read_text() == "stays"


@pytest.mark.parametrize("handle", ["", "..", "../pods", "a/b", "/tmp", ".going-x", "a\0b", "x" * 300])
def test_a_handle_is_a_name_and_no_path(node: Node, handle: str) -> None:
    before = sorted(node.layout.root.rglob("*"))
    for change in (node.volumes.make, node.volumes.remove):
        with pytest.raises(StatusError, match="cannot name a directory"):
            change(handle)
    assert sorted(node.layout.root.rglob("*")) == before


def test_a_group_gets_all_that_is_in_a_volume_and_nothing_that_links_lead_to(tmp_path: Path) -> None:
    """The test uses the agent's own group, so it needs no root."""
    volume, outside = tmp_path / "volume", tmp_path / "outside"
    (volume / "sub").mkdir(parents=True, mode=0o700)
    outside.write_text("")
    outside.chmod(0o600)
    for place in (volume / "file", volume / "sub" / "file"):
        place.write_text("")
        place.chmod(0o600)
    (volume / "link").symlink_to(outside)
    (volume / "broken").symlink_to("nowhere")
    give_to_group(volume, os.getegid())
    modes = {str(one.relative_to(tmp_path)): stat.S_IMODE(one.stat().st_mode) for one in (volume, volume / "sub")}
    assert all(mode & 0o2070 == 0o2070 for mode in modes.values()), modes
    assert stat.S_IMODE((volume / "sub" / "file").stat().st_mode) == 0o660
    assert stat.S_IMODE(outside.stat().st_mode) == 0o600


@pytest.mark.quick
def test_only_its_own_cluster_has_a_node_make_and_remove_volumes(node: Node) -> None:
    """A cluster that was restored from a snapshot of this one has the same nodes, and may delete its claims."""
    with pytest.raises(StatusError, match="no cluster that it knows yet"):
        node.volumes.check_cluster("")
    node.volumes.cluster_id = "c1"
    node.volumes.check_cluster("c1")
    with pytest.raises(StatusError, match="this node belongs to cluster c1, not to 'c2'"):
        node.volumes.check_cluster("c2")


@pytest.fixture
def deep(tmp_path: Path) -> Iterator[Path]:
    """Three thousand nested directories."""
    top = tmp_path / "deep"
    top.mkdir()
    place = os.open(top, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("d", dir_fd=place)
        inner = os.open("d", os.O_RDONLY, dir_fd=place)
        os.close(place)
        place = inner
    os.close(place)
    yield top
    subprocess.run(["rm", "-rf", tmp_path], check=True)  # pytest cannot remove them


async def test_a_removed_volume_with_very_deep_directories_harms_no_agent(node: Node, deep: Path) -> None:
    """Any container can make such directories. Regression: they ended the agent that removed the volume, and every
    agent after it."""
    node.volumes.make("pvc-1")
    os.rename(deep, node.layout.persistent / "pvc-1" / "deep")
    node.volumes.remove("pvc-1")
    await node.volumes.sweep()
    assert "pvc-1" not in os.listdir(node.layout.persistent)


def test_very_deep_directories_are_not_given_to_a_group(deep: Path) -> None:
    """Regression: the pod's start failed with an unexpected exception, and the agent never tried again."""
    with pytest.raises(OSError, match=r"nested too deeply|Too many open files"):
        give_to_group(deep, os.getegid())


async def test_two_containers_that_start_together_share_a_claim(node: Node) -> None:
    """Regression: the second container failed because the first had made the link meanwhile, and started some seconds
    late."""
    node.volumes.make("pvc-1")

    class Slow(Objects):
        async def volume(self, pod: Pod, claim: str) -> BoundVolume | None:
            await asyncio.sleep(0)
            return BoundVolume("pvc-1", handle="pvc-1")

    node.objects = Slow()
    first, second = await asyncio.gather(node.start(), node.start())
    assert first == second == node.layout.persistent / "pvc-1"


def test_the_folder_of_volumes_is_private_unless_a_pod_of_an_earlier_release_needs_it(tmp_path: Path) -> None:
    """The running containers of release 0.6.0 reach their claims through that folder, by ``$QD_VOLUMES``."""
    layout = Layout(tmp_path / "state")
    layout.volumes("old").mkdir(parents=True)
    layout.pod("old").chmod(0o710)
    layout.volume("old", "data").symlink_to(layout.persistent_volume("pvc-1"))
    layout.prepare()
    assert stat.S_IMODE(layout.persistent.stat().st_mode) == 0o711
    layout.volume("old", "data").unlink()
    layout.prepare()
    assert stat.S_IMODE(layout.persistent.stat().st_mode) == 0o700
