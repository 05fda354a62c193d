"""Local volumes on block devices. Each test has its own loop device on a temporary file."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.files.directories import remove_tree, unmount_below
from controlplane.base.host.mount_table import read_mounts
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.machine.uninstall import delete_data
from node.kubelet.container_config import ContainerConfigs
from node.layout import Layout
from node.runtime.base import Mount
from node.storage.device_volumes import FileSystem, release_devices
from node.storage.pod_sources import BoundVolume
from node.storage.volumes import PodVolumes, VolumeError, mounts_of
from tests.unit.node.storage.volumes_support import FACTS, Objects
from tests.waiting import eventually

pytestmark = pytest.mark.hosts  # mounting needs root

SIZE = 8 << 20


class Disk:
    """A device, and a node whose claim ``data`` is bound to it."""

    def __init__(self, folder: Path, device: Path) -> None:
        self.device = device
        self.layout = Layout(folder / "node")
        self.objects: Any = Objects()
        self.objects.volumes["data"] = BoundVolume("pv", path=str(device), file_system=FileSystem())

    def change(self, **fields: Any) -> None:
        self.objects.volumes["data"] = replace(self.objects.volumes["data"], **fields)

    async def start(self, pod: Pod, *, formats: bool = True) -> Mount:
        """Prepare the volume of a pod with a new agent."""
        self.layout.prepare()
        await PodVolumes(self.layout, self.objects, SystemClock(), formats_devices=formats).make(pod, FACTS)
        return mounts_of(self.layout, pod, pod.spec.containers[0], {})[0]

    async def check_refused(self, pod: Pod, why: str, *, formats: bool = True) -> None:
        before = self.device.read_bytes()
        with pytest.raises(VolumeError, match=why):
            await self.start(pod, formats=formats)
        is_unchanged = self.device.read_bytes() == before
        assert is_unchanged


def pod_of(uid: str = "a", *, raw: bool = False, read_only: bool = False) -> Pod:
    pod = Pod(metadata={"uid": uid}, spec={"securityContext": {"fsGroup": 1234}})
    pod.spec.volumes.add(name="v", volumeSource={"persistentVolumeClaim": {"claimName": "data", "readOnly": read_only}})
    container = pod.spec.containers.add(name="main", image="app")
    if raw:
        container.volumeDevices.add(name="v", devicePath="/dev/v")
    else:
        container.volumeMounts.add(name="v", mountPath="/v")
    return pod


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    (tmp_path / "image").write_bytes(bytes(SIZE))
    device = subprocess.check_output(["losetup", "--find", "--show", tmp_path / "image"], text=True).strip()
    yield Disk(tmp_path, Path(device))
    unmount_below(tmp_path)
    subprocess.run(["losetup", "--detach", device], check=True)


async def test_pods_share_a_device_until_the_last_one_is_removed(disk: Disk) -> None:
    disk.change(file_system=FileSystem("ext4", ("noexec",)))
    first, second = await asyncio.gather(disk.start(pod_of("a")), disk.start(pod_of("b")))
    (first.source / "file").write_text("kept")
    remove_tree(disk.layout.pod("a"))
    await release_devices(disk.layout, "a")
    assert (second.source / "file").stat().st_gid == 1234
    assert os.statvfs(second.source).f_flag & (flags := os.ST_NOEXEC | os.ST_NODEV | os.ST_NOSUID) == flags
    await release_devices(disk.layout, "b")
    assert not any(mount.mount_point.startswith(str(disk.layout.root)) for mount in read_mounts())


@pytest.mark.parametrize("interrupt", [unmount_below, delete_data], ids=["reboot", "uninstall"])
async def test_files_survive(disk: Disk, tmp_path: Path, interrupt: Any) -> None:
    ((await disk.start(pod_of())).source / "file").write_text("kept")
    interrupt(tmp_path)
    assert ((await disk.start(pod_of())).source / "file").read_text() == "kept"


async def test_formatting_needs_the_flag_and_a_writable_volume(disk: Disk) -> None:
    await disk.check_refused(pod_of(), f"--format-blank-devices.*`mkfs.ext4 {disk.device}`", formats=False)
    await disk.check_refused(pod_of(read_only=True), "only writable volumes")
    disk.change(file_system=FileSystem(options=("noatime,ro",)))
    await disk.check_refused(pod_of(), "only writable volumes")


@pytest.mark.parametrize(
    ("offset", "data", "why"),
    [(510, b"\x55\xaa", "cannot mount"), (0, b"rows", "not blank"), (SIZE - 4, b"rows", "not blank")],
    ids=["partition table", "data at the start", "data at the end"],
)
async def test_a_device_with_content_is_not_formatted(disk: Disk, offset: int, data: bytes, why: str) -> None:
    disk.device.write_bytes(bytes(offset) + data)
    await disk.check_refused(pod_of(), why)


async def test_a_device_in_use_is_not_formatted(disk: Disk) -> None:
    with os.fdopen(os.open(disk.device, os.O_RDONLY | os.O_EXCL)):
        await disk.check_refused(pod_of(), "busy")
    disk.change(is_block=True)
    await disk.start(pod_of("b", raw=True))
    disk.change(is_block=False)
    await disk.check_refused(pod_of(), "a pod uses it")


async def test_nothing_is_formatted_if_blkid_fails(disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "blkid").write_text("#!/bin/sh\necho read error >&2; exit 2")
    (tmp_path / "blkid").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    await disk.check_refused(pod_of(), "cannot mount")


async def test_a_pod_gets_its_own_device_file_again_after_a_reboot(disk: Disk, tmp_path: Path) -> None:
    disk.change(is_block=True)
    mount = await disk.start(pod_of(raw=True))
    unmount_below(tmp_path)
    assert not mount.source.exists()
    assert await disk.start(pod_of(raw=True)) == Mount("/dev/v", mount.source, is_device=True)
    mount.source.write_bytes(b"rows")
    assert disk.device.read_bytes()[:4] == b"rows"
    assert mount.source.stat().st_gid == 1234 != disk.device.stat().st_gid


async def test_a_mismatched_volume_mode_is_refused(disk: Disk) -> None:
    await disk.check_refused(pod_of(raw=True), "has volumeMode Filesystem, but is specified in volumeDevices")
    disk.change(is_block=True)
    await disk.check_refused(pod_of(), "has volumeMode Block, but is specified in volumeMounts")


async def test_the_default_runtime_refuses_a_read_only_device(disk: Disk) -> None:
    disk.change(is_block=True)
    disk.layout.prepare()
    pod = pod_of(raw=True, read_only=True)
    configs = ContainerConfigs(disk.layout, disk.objects, node_name="n", host_ip="127.0.0.1", clock=SystemClock())
    with pytest.raises(VolumeError, match="--runtime cri"):
        await configs.make(pod, pod.spec.containers[0], "127.0.0.2", 0)


async def test_a_cancelled_start_lets_mkfs_finish(disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mkfs.ext4").write_text(f"#!/bin/sh\ncd {tmp_path}; touch began; sleep 0.5 && touch ended")
    (tmp_path / "mkfs.ext4").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    start = asyncio.create_task(disk.start(pod_of()))
    await eventually((tmp_path / "began").exists)
    start.cancel()
    await asyncio.wait([start])
    assert (tmp_path / "ended").exists()
