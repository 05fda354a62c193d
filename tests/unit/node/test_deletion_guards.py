"""The files that an agent keeps when it tidies up."""

from __future__ import annotations

import hashlib
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.images.pulled import PulledImages
from node.kubelet import eviction
from node.kubelet.container_worker import ContainerWorker
from node.layout import Layout
from node.storage.leftovers import release_storage
from node.storage.mount_points import MountPoints
from node.storage.persistent_volumes import PersistentVolumes
from node.storage.volume_files import VolumeFile, VolumeUse, update

pytestmark = pytest.mark.quick


@pytest.fixture
def layout(tmp_path: Path) -> Layout:
    layout = Layout(tmp_path)
    layout.prepare()
    return layout


def write(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("precious")
    return path


def test_discarding_unfinished_restores_leaves_the_volumes(layout: Layout) -> None:
    data = write(layout.persistent_volume("v") / "data")
    PersistentVolumes(layout, ManualClock()).discard_staged()
    assert data.exists()


def test_the_release_of_a_mount_point_never_deletes_files_in_it(layout: Layout) -> None:
    points = MountPoints(".shares")
    data = write(points.make(layout, "pod", "share") / "data")
    with pytest.raises(OSError, match="not empty"):
        points.release(layout, "pod")
    assert data.exists()


@pytest.mark.parametrize(("reason", "stays"), [("", True), ("Evicted", False)])
async def test_a_finished_pod_keeps_its_containers_files_unless_it_was_evicted(
    layout: Layout, reason: str, stays: bool
) -> None:
    data = write(layout.container_dir("pod", "main") / "data")
    pod = Pod(metadata={"uid": "pod"}, spec={"containers": [{"name": "main"}]}, status={"reason": reason})
    await release_storage(layout, pod)
    assert data.exists() == stays


def test_an_update_of_a_projected_volume_leaves_another_volume_inside_it(tmp_path: Path) -> None:
    update(tmp_path, {"key": VolumeFile(b"old", 0o644)}, None, VolumeUse())
    data = write(tmp_path / "nested" / "data")
    update(tmp_path, {"key": VolumeFile(b"new", 0o644)}, None, VolumeUse())
    assert data.exists()


def test_an_evicted_pod_keeps_a_small_log(tmp_path: Path) -> None:
    log = write(tmp_path / "0.log")
    eviction._cut_logs(tmp_path)
    assert log.read_text() == "precious"


async def test_the_previous_run_of_a_container_stays_for_its_log() -> None:
    runs = [SimpleNamespace(id=n, attempt=n, pod_uid="pod", name="main", log_path=Path()) for n in range(3)]
    scope = MagicMock(uid="pod", call=AsyncMock())
    scope.deps.runtime.list_containers.return_value = runs
    await ContainerWorker._drop_old_runs(SimpleNamespace(_scope=scope, container=SimpleNamespace(name="main")))
    scope.deps.runtime.remove_container.assert_called_once_with(0)


def test_a_blob_stays_while_an_image_has_it_or_a_pull_has_just_released_it(tmp_path: Path) -> None:
    images, digest = PulledImages(tmp_path), f"sha256:{hashlib.sha256(b'precious').hexdigest()}"
    images.load()
    blob = write(images._place(digest))
    images._remove_garbage([{"digest": digest}], partial=False)
    assert blob.exists()
    with images.holding([digest]):
        pass
    images._remove_garbage([], partial=False)
    assert blob.exists()
    images.collect(partial=False)
    assert not blob.exists()


def test_the_search_for_damage_removes_no_intact_blob(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    images, digest = PulledImages(tmp_path), f"sha256:{hashlib.sha256(b'precious').hexdigest()}"
    blob = write(images._place(digest))
    monkeypatch.setattr(images, "digest_of", lambda _: digest)
    assert (images.remove_damaged("db"), blob.exists()) == (False, True)
