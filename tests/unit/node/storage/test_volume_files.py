"""An update of a ConfigMap's volume takes no mount away from a container, and empties none."""

from __future__ import annotations

import contextlib
import os
import random
from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from node.runtime.base import Mount
from node.runtime.cri.parts import make_mount_points
from node.storage.volumes import PodVolumes
from tests.unit.node.storage.volumes_support import Volumes

KEYS = {"app": "app.conf", "covered": "covered.conf", "user": "db/user", "word": "db/word", "deep": "db/tls/key"}
MOUNT_POINTS = ("covered.conf", "db/word", "db/cache", "extra/dir")


class ConfiguredPod(Volumes):
    """The container ``main`` mounts other volumes inside of a ConfigMap, and ``part`` mounts its directory ``db``."""

    def __init__(self, tmp_path: Path) -> None:
        super().__init__(tmp_path)
        items = [{"key": key, "path": path} for key, path in KEYS.items()]
        source = {"localObjectReference": {"name": "cm"}, "items": items, "optional": True}
        self.pod.spec.volumes.add(name="v", volumeSource={"configMap": source})
        self.pod.spec.volumes.add(name="directory", volumeSource={"emptyDir": {}})
        host_file = {"path": str(tmp_path / "file"), "type": "FileOrCreate"}
        self.pod.spec.volumes.add(name="file", volumeSource={"hostPath": host_file})
        self.main = self.pod.spec.containers[0]
        self.main.volumeMounts.add(name="v", mountPath="/settings/")
        for path in MOUNT_POINTS:
            name = "file" if path in KEYS.values() else "directory"
            self.main.volumeMounts.add(name=name, mountPath=f"/settings/{path}")
        self.part = self.pod.spec.containers.add(name="part", image="host")
        self.part.volumeMounts.add(name="v", mountPath="/part", subPath="db")

    def set_keys(self, keys, text: str) -> None:
        self.objects.config_maps["cm"] = ConfigMap(data=dict.fromkeys(keys, text))

    async def start(self, container) -> Path:
        """Do what a new agent does for a container on containerd. Return the directory of its first mount."""
        await self.make()
        mounts = await PodVolumes(self.layout, self.objects, self.clock).mounts(self.pod, container, {})
        make_mount_points(self.layout.volumes(self.pod.metadata.uid), mounts)
        return (mounts[0].source / mounts[0].inside).resolve()

    def versions(self) -> list[Path]:
        return [one for one in self.path("v").glob("..*") if one.is_dir(follow_symlinks=False)]


def contents(directory: Path) -> dict[str, str]:
    return {str(one.relative_to(directory)): one.read_text() for one in directory.rglob("*") if one.is_file()}


@contextlib.contextmanager
def failing_disk(rand: random.Random):
    def sometimes(call):
        def changed(*arguments, **options):
            if rand.random() < 0.1:
                raise OSError("the disk fails")
            return call(*arguments, **options)

        return changed

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(OSError):
        for name in ("replace", "symlink", "unlink", "mkdir", "chmod"):
            patch.setattr(os, name, sometimes(getattr(os, name)))
        yield


@pytest.mark.parametrize("seed", range(4))
async def test_mounts_outlast_random_updates_and_disk_errors(tmp_path: Path, seed: int) -> None:
    rand, pod = random.Random(seed), ConfiguredPod(tmp_path)
    pod.set_keys(["user", *rand.sample(sorted(KEYS), 2)], "first")
    whole, part = await pod.start(pod.main), await pod.start(pod.part)
    of_part = contents(part)
    with contextlib.ExitStack() as opened:
        points = {path: os.open(whole / path, os.O_PATH) for path in MOUNT_POINTS}
        for descriptor in points.values():
            opened.callback(os.close, descriptor)
        for step in range(25):
            keys = rand.sample(sorted(KEYS), rand.randint(0, len(KEYS)))
            pod.set_keys(keys, f"text {step}")
            with failing_disk(rand):
                await pod.refresh()
            await pod.refresh()
            assert contents(part) == of_part != {}
            assert all(os.path.samestat(os.stat(whole / path), os.fstat(points[path])) for path in points)
            for key, path in KEYS.items():  # another container sees the covered keys too
                text = (whole / path).read_text() if (whole / path).exists(follow_symlinks=False) else ""
                assert text == (f"text {step}" if key in keys else ""), path
            if "user" in keys and rand.random() < 0.3:
                part = await pod.start(pod.part)
                of_part = contents(part)
                assert of_part["user"] == f"text {step}"
    pod.set_keys(KEYS, "last")
    await pod.refresh()
    assert len(pod.versions()) == 2
    await pod.start(pod.part)
    assert len(pod.versions()) == 1


async def test_a_container_that_was_added_later_gets_a_lasting_mount_point(tmp_path: Path) -> None:
    pod = ConfiguredPod(tmp_path)
    mounts = list(pod.main.volumeMounts)
    del pod.main.volumeMounts[1:]
    pod.set_keys(KEYS, "first")
    await pod.start(pod.main)
    whole = await pod.start(pod.pod.spec.containers.add(name="late", volumeMounts=mounts))
    assert all((whole / path).resolve() == whole / path for path in MOUNT_POINTS)
    assert {(whole / path).read_text() for path in KEYS.values()} == {"first"}


async def test_a_mount_below_the_link_to_the_current_version_does_not_empty_the_volume(tmp_path: Path) -> None:
    pod = ConfiguredPod(tmp_path)
    pod.main.volumeMounts.add(name="directory", mountPath="/settings/..data/cache")
    pod.set_keys(KEYS, "first")
    whole = await pod.start(pod.main)
    assert {(whole / path).read_text() for path in KEYS.values()} == {"first"}


@pytest.mark.parametrize("is_absolute", [False, True])
def test_no_mount_point_is_created_through_a_link_out_of_a_volume(tmp_path: Path, is_absolute: bool) -> None:
    volume, foreign = tmp_path / "volumes/v", tmp_path / "foreign"
    volume.mkdir(parents=True)
    foreign.mkdir()
    (volume / "out").symlink_to(foreign if is_absolute else "../../foreign")
    outer = [Mount("/own", volume, read_only=True), Mount("/host", foreign, read_only=True)]
    make_mount_points(volume.parent, [*outer, Mount("/own/out/a/b", volume), Mount("/host/a", volume)])
    assert not list(foreign.iterdir())
