"""The small disk fault with real mounts. The process that moves the data may be killed at any step."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from chaos.faults import small_disk
from chaos.faults.small_disk import SmallDisk
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan

# On machines without loop mounts, failpoints simulate the disk faults. CI must run these tests.
needs_loop_mounts = pytest.mark.skipif(
    small_disk.missing() is not None and "CI" not in os.environ, reason=str(small_disk.missing())
)


def killed_while_copying(directory: Path) -> Path:
    """The state after a runner was killed while it copied the data: the small disk is mounted beside the directory."""
    image, place = (directory.with_name(f"{directory.name}.{what}") for what in ("disk.new", "mount"))
    with image.open("wb") as file:
        file.truncate(4 << 20)
    place.mkdir()
    small_disk._run("mke2fs", "-q", "-F", "-t", "ext2", str(image))
    small_disk._run("mount", "-o", "loop", str(image), str(place))
    return place


@pytest.fixture
def data(tmp_path: Path) -> Path:
    directory = tmp_path / "r1"
    directory.mkdir()
    (directory / "log").write_text("acknowledged")
    return directory


@pytest.mark.slow
@needs_loop_mounts
def test_killed_while_copying_nothing_stays_mounted(data: Path) -> None:
    """Regression: neither `qd chaos heal` nor the removal of the cluster unmounted the disk."""
    place = killed_while_copying(data)
    try:
        SmallDisk(data).settle()
        assert not os.path.ismount(place)
        assert [path.name for path in data.parent.iterdir()] == ["r1"]
        assert (data / "log").read_text() == "acknowledged"
    finally:
        subprocess.run(["umount", str(place)], check=False, capture_output=True)


@pytest.mark.slow
@needs_loop_mounts
def test_a_cluster_is_destroyed_with_whatever_is_mounted_in_it(tmp_path: Path) -> None:
    cluster = LocalCluster.create(tmp_path / "here", plan(replicas=1, nodes=0, port_base=21_750))
    cluster.replica_dir("r1").mkdir()
    place = killed_while_copying(cluster.replica_dir("r1"))
    try:
        cluster.destroy()
        assert not cluster.root.exists()
    finally:
        subprocess.run(["umount", str(place)], check=False, capture_output=True)


@pytest.mark.quick
def test_data_that_were_copied_back_survive_a_crash_before_their_renaming(data: Path) -> None:
    data.rename(data.with_name("r1.back"))
    SmallDisk(data).settle()
    assert (data / "log").read_text() == "acknowledged"


@pytest.mark.quick
@pytest.mark.parametrize("is_mounted", [True, False])
def test_the_image_stays_while_it_has_the_only_copy_of_the_data(
    data: Path, is_mounted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    (image := data.with_name("r1.disk")).touch()
    if not is_mounted:
        (data / "log").unlink()
    monkeypatch.setattr(os.path, "ismount", lambda path: is_mounted and path == data)
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, 0, "", ""))
    SmallDisk(data).settle()
    assert image.exists()
