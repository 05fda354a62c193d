"""Backups and restores of real files, with restic and with a real process as the container."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.client.restic.command import Restic, ResticError, repository_in
from controlplane.kube.backups import FENCE_S
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume
from node.backup import hooks, pause, reading
from node.backup.fence import VolumeFence
from node.runtime.base import ContainerInfo
from tests.unit.node.backup.support import WritingPod, needs_restic

pytestmark = pytest.mark.slow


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
    await fence.close()  # the agent stops, and no replica has confirmed its goodbye
    fence = new_fence()
    for is_paused in (True, True, False):
        await fence.look()
        assert pod.is_paused() == is_paused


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
