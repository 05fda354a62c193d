"""Backups and restores of real files, with restic and with a real process as the container."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.base.restic import Restic, ResticError, repository_in
from controlplane.kube.backups import FENCE_S
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import ReadBackups, RestoreVolume, SaveResult, SaveVolumes
from node.backup import hooks, pause, reading
from node.backup.fence import VolumeFence
from node.backup.saving import VolumeJobError, VolumeSaver, VolumeUsers
from node.layout import Layout
from node.runtime.base import ContainerInfo, ContainerState, ExecResult
from node.storage.persistent_volumes import PersistentVolumes

pytestmark = pytest.mark.slow
needs_restic = pytest.mark.needs("restic", "restic")

#: Writes the same counter to a file and to mapped memory, first to one and then to the other.
WRITER = """
import itertools, mmap, os, time
plain, mapped = os.open("plain", os.O_RDWR | os.O_CREAT), os.open("mapped", os.O_RDWR | os.O_CREAT)
os.ftruncate(mapped, 12)
memory = mmap.mmap(mapped, 12)
for count in itertools.count():
    os.pwrite(plain, b"%12d" % count, 0)
    memory[:] = b"%12d" % count
    if not count:
        print(flush=True)
    time.sleep(0.002)
"""


class WritingPod:
    """A pod that writes to the volume ``v``. It also stands for the runtime, and records the hooks that run."""

    def __init__(self, folder: Path) -> None:
        self.layout = Layout(folder / "node")
        self.layout.prepare()
        self.volumes = PersistentVolumes(self.layout, SystemClock())
        self.volumes.make("v")
        self.path = self.volumes.path("v")
        self.process = subprocess.Popen([sys.executable, "-IS", "-c", WRITER], cwd=self.path, stdout=subprocess.PIPE)
        assert self.process.stdout is not None
        self.process.stdout.readline()
        self.pod = Pod()
        self.pod.metadata.uid, self.pod.metadata.name = "u1", "db"
        self.pod.spec.containers.add(name="main")
        self.commands: list[str] = []
        self.snapshots: list[str] = []
        runtime: Any = self
        users = VolumeUsers(runtime, lambda _: ["u1"], lambda _: self.pod)
        self.saver = VolumeSaver(self.layout, folder / "journal", users, pause.PausedContainers(), SystemClock())

    def list_containers(self) -> list[ContainerInfo]:
        return [ContainerInfo("container-of-test", "u1", "main", 0, "host", ContainerState.RUNNING, self.process.pid)]

    async def exec_sync(self, _container: str, argv: Sequence[str], _timeout_s: float) -> ExecResult:
        self.commands.append(argv[0])
        return ExecResult(int(argv[0] == "false"), "it said no")

    def is_paused(self) -> bool:
        return psutil.Process(self.process.pid).status() == psutil.STATUS_STOPPED

    async def save(self, restic: Restic) -> SaveResult:
        return await self.saver.save(restic, SaveVolumes(handles=["v"]), lambda _: None, self.snapshots.append)


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[WritingPod]:
    made = WritingPod(tmp_path)
    with made.process:
        yield made
        made.process.kill()


@needs_restic
async def test_a_volume_in_use_comes_back_as_it_was_at_one_moment_and_damage_is_noticed(
    pod: WritingPod, tmp_path: Path
) -> None:
    restic, clock = Restic(str(tmp_path / "repository"), "secret"), SystemClock()
    await restic.run("init")
    with (pod.path / "sparse").open("wb") as file:
        file.truncate(8 << 20)
    (pod.path / "link").symlink_to("/nowhere")
    (pod.path / "hard").hardlink_to(pod.path / "sparse")
    owner = 4242 if os.geteuid() == 0 else os.geteuid()
    os.chown(pod.path, owner, -1)
    pod.path.chmod(0o2750)

    saved = await pod.save(restic)
    assert (saved.method, saved.pause_ms > 0, pod.is_paused()) == ("paused", True, False)
    await reading.restore(restic, RestoreVolume(source=saved.volumes[0], handle="w"), pod.volumes, clock, print)
    back = pod.volumes.path("w")
    assert int((back / "plain").read_text()) - int((back / "mapped").read_text()) in (0, 1)
    assert (back.stat().st_uid, back.stat().st_mode & 0o7777) == (owner, 0o2750)
    assert (back / "link").readlink() == Path("/nowhere")
    assert (back / "hard").samefile(back / "sparse")
    assert ((back / "sparse").stat().st_size, (back / "sparse").stat().st_blocks) == (8 << 20, 0)

    for pack in (tmp_path / "repository").glob("data/*/*"):
        pack.chmod(0o600)
        pack.write_bytes(bytes(pack.stat().st_size))
    with pytest.raises(VolumeJobError, match="cannot be read"):
        await reading.read_samples(restic, ReadBackups(volumes=saved.volumes), SystemRand(), print)
    with pytest.raises(ResticError):
        await reading.restore(restic, RestoreVolume(source=saved.volumes[0], handle="x"), pod.volumes, clock, print)
    assert pod.volumes.handles() == ["v", "w"]


async def test_a_missing_restic_is_reported_with_advice(pod: WritingPod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    with pytest.raises(ResticError, match="apt install restic"):
        await pod.save(Restic("rest:nowhere", "secret"))


async def test_a_node_that_is_cut_off_pauses_pods_that_can_fail_over_also_across_a_restart(
    pod: WritingPod, tmp_path: Path
) -> None:
    silent_s = FENCE_S - 1

    def new_fence() -> VolumeFence:
        def containers(handles: Any) -> list[ContainerInfo]:
            return pod.list_containers() if "v" in handles else []

        return VolumeFence(tmp_path / "fence", containers, lambda: silent_s, pause.PausedContainers(), SystemClock())

    fence = new_fence()
    fence.watch(["v"])
    await fence.look()
    assert not pod.is_paused()
    silent_s = FENCE_S
    await fence.look()
    fence, silent_s = new_fence(), 0
    await fence.look()
    assert pod.is_paused()  # the new session may yet say that the pod was replaced
    await fence.look()
    await fence.look()
    assert not pod.is_paused()


@pytest.mark.parametrize(
    ("notes", "argv", "timeout_s"),
    [
        ({"pre.hook.backup.velero.io/command": "/bin/a b"}, ("/bin/a b",), 30),
        ({"hook.backup.velero.io/command": '["a", "b"]', "hook.backup.velero.io/timeout": "1m30s"}, ("a", "b"), 90),
        ({"pre.hook.backup.velero.io/command": "[1", "pre.hook.backup.velero.io/timeout": "300"}, ("[1",), 30),
    ],
)
def test_hooks_are_read_as_velero_reads_them(notes: dict[str, str], argv: tuple[str, ...], timeout_s: int) -> None:
    pod = Pod()
    pod.metadata.annotations.update(notes)
    pod.spec.containers.add(name="first")
    assert hooks.pre_hook(pod) == hooks.BackupHook("first", argv, timeout_s, required=True)


def test_a_bucket_is_named_in_the_way_of_restic() -> None:
    found = repository_in("s3://b/prefix/?endpoint_url=http://minio:9000&region=eu", {"AWS_ACCESS_KEY_ID": "id"})
    assert found == ("s3:http://minio:9000/b/prefix/volumes", {"AWS_ACCESS_KEY_ID": "id", "AWS_DEFAULT_REGION": "eu"})
