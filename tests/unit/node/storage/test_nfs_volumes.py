"""NFS volumes, with a program ``mount`` that mounts memory in place of the server's directory."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.files.directories import is_mounted, unmount_below
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.storage.nfs_volumes import NfsExport, release_nfs
from node.storage.pod_sources import BoundVolume
from node.storage.volumes import PodVolumes, VolumeError, mounts_of

pytestmark = pytest.mark.hosts  # mounting needs root


class NfsClaims:
    async def volume(self, _pod: Pod, _claim: str) -> BoundVolume:
        return BoundVolume("pv", nfs=NfsExport("fd00::1", "/media", read_only=True, options=("vers=4.1",)))


@pytest.fixture
def layout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Layout]:
    (tmp_path / "mount").write_text(
        f"""#!/bin/sh
echo "$*" >> {tmp_path}/calls
case "$*" in *refusing*) echo access denied by server >&2; exit 32;; esac
for target; do :; done
exec {shutil.which("mount")} -t tmpfs -o size=1m nfs "$target"
"""
    )
    (tmp_path / "mount").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    made = Layout(tmp_path / "node")
    made.prepare()
    made.make_pod("u1")
    yield made
    unmount_below(tmp_path)


async def start(layout: Layout, source: dict[str, Any]) -> Path:
    """Prepare the volume of a pod, and return the directory that its container gets."""
    container = {"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    spec = {"volumes": [{"name": "v", "volumeSource": source}], "containers": [container]}
    pod, anything = Pod(metadata={"uid": "u1"}, spec=spec), NfsClaims()  # type: ignore[arg-type]
    await PodVolumes(layout, anything, SystemClock()).make(pod, anything)  # type: ignore[arg-type]
    return mounts_of(layout, pod, pod.spec.containers[0], {})[0].source


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ({"nfs": {"server": "files", "path": "/media"}}, "-t nfs -o nosuid,nodev -- files:/media"),
        ({"persistentVolumeClaim": {"claimName": "c"}}, "-t nfs -o nosuid,nodev,vers=4.1,ro -- [fd00::1]:/media"),
    ],
)
async def test_a_volume_is_mounted_once_and_again_after_a_reboot(
    layout: Layout, tmp_path: Path, source: dict[str, Any], words: str
) -> None:
    target = await start(layout, source)
    await start(layout, source)
    unmount_below(target)
    await start(layout, source)
    assert (tmp_path / "calls").read_text().splitlines() == [f"{words} {target}"] * 2
    assert is_mounted(target)
    assert not target.is_relative_to(layout.pod("u1"))
    release_nfs(layout, "u1")
    assert not target.parent.exists()


async def test_a_pod_does_not_start_on_the_empty_mount_point(layout: Layout) -> None:
    for _ in range(2):
        with pytest.raises(VolumeError, match="access denied by server"):
            await start(layout, {"nfs": {"server": "refusing", "path": "/"}})


async def test_a_sub_path_on_a_silent_server_does_not_block_the_agent(
    layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = {"nfs": {"server": "nas", "path": "/media"}}
    await start(layout, source)
    container = {"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v", "subPath": "part"}]}
    pod = Pod(
        metadata={"uid": "u1"}, spec={"containers": [container], "volumes": [{"name": "v", "volumeSource": source}]}
    )
    loop, loop_ran, waits = asyncio.get_running_loop(), threading.Event(), []

    def wait_for_server(_path: Path) -> None:
        loop.call_soon_threadsafe(loop_ran.set)
        waits.append(loop_ran.wait(10))

    monkeypatch.setattr(os, "statvfs", wait_for_server)
    claims: Any = NfsClaims()
    (mount,) = await PodVolumes(layout, claims, SystemClock()).mounts(pod, pod.spec.containers[0], {})
    assert (waits, mount.inside) == ([True], "part")
