"""``qd snapshot restore`` for a stopped local cluster."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError, StorageError
from controlplane.qd.cli_common.common import CliSettings, CommandError
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.replaced import keep_data
from controlplane.qd.local_cluster.restore import restore_replicas
from controlplane.qd.procedures.whole_restore import local
from controlplane.qd.procedures.whole_restore.way_back import state_saved
from tests.unit.qd.cli.commands import qd


def test_local_restore_asks_first(cluster: LocalCluster, snapshot_file: Path) -> None:
    token = cluster.spec.token
    result = qd("snapshot", "restore", str(snapshot_file), "--force", stdin="n\n")
    assert result.exit_code == 1
    assert "Replace the data of 1 control-plane replicas" in result.stderr
    assert LocalCluster.open(cluster.root).spec.token == token


@pytest.mark.parametrize("is_mount", [False, True])
def test_each_restore_keeps_the_replaced_data_in_a_folder_of_its_own(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, is_mount: bool
) -> None:
    data = cluster.replica_dir(cluster.spec.replicas[0].name)
    monkeypatch.setattr(Path, "is_mount", lambda path: is_mount and path == data)
    for text in ("first", "second"):
        (data / "wal").mkdir(parents=True)
        (data / "wal" / "log").write_text(text)
        (data / ".hidden").write_text(text)
        keep_data(cluster)
        assert data.exists() == is_mount
        assert not list(data.glob("*"))
    for name in ("wal/log", ".hidden"):
        kept = [(cluster.root / f"before-restore-{number}" / data.name / name).read_text() for number in (1, 2)]
        assert kept == ["first", "second"]


def test_a_data_directory_that_is_a_link_to_another_disk_stays_there(cluster: LocalCluster, tmp_path: Path) -> None:
    link = cluster.replica_dir(cluster.spec.replicas[0].name)
    (tmp_path / "disk" / "wal").mkdir(parents=True)
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(tmp_path / "disk")
    keep_data(cluster)
    assert (link.is_symlink(), list(link.iterdir())) == (True, [])
    assert (cluster.root / "before-restore-1" / link.name / "wal").is_dir()


@pytest.mark.quick
def test_a_restore_is_refused_while_a_replica_runs(cluster: LocalCluster, snapshot_file: Path) -> None:
    cluster.start("r1")
    result = qd("snapshot", "restore", str(snapshot_file), "--force", "--dry-run")
    assert "still running: r1" in result.stderr


@pytest.fixture
def present_file(cluster: LocalCluster) -> Path:
    """A file in the data directory of the replica."""
    cluster.replica_dir("r1").mkdir(parents=True, exist_ok=True)
    (path := cluster.replica_dir("r1") / "present").write_text("data")
    return path


@pytest.mark.quick
def test_a_restore_keeps_the_data_that_it_replaces(
    cluster: LocalCluster, snapshot_file: Path, present_file: Path
) -> None:
    restore_replicas(cluster, snapshot_file)
    assert (cluster.root / "before-restore-1" / "r1" / present_file.name).read_text() == "data"


@pytest.mark.quick
def test_the_snapshot_of_another_cluster_replaces_no_data(
    cluster: LocalCluster, snapshot_file: Path, present_file: Path
) -> None:
    with pytest.raises(ConfigError, match="belongs to cluster"):
        restore_replicas(cluster, snapshot_file, force=False)
    assert present_file.exists()


@pytest.mark.quick
def test_a_restore_without_room_replaces_no_data(
    cluster: LocalCluster, snapshot_file: Path, present_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = shutil.disk_usage(cluster.root)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    with pytest.raises(StorageError, match="the replicas' new data"):
        restore_replicas(cluster, snapshot_file)
    assert present_file.exists()


@pytest.mark.quick
async def test_no_restore_begins_if_the_present_state_cannot_be_saved(tmp_path: Path) -> None:
    (tmp_path / "undo").touch()
    with pytest.raises(CommandError, match="nothing was changed"):
        async with state_saved(CliSettings(folder=tmp_path), None):
            pytest.fail("the restore has begun")


@pytest.mark.quick
@pytest.mark.parametrize("more", [(), ("--dry-run", "--yes")])
def test_no_data_is_replaced_in_a_dry_run_or_without_confirmation(
    snapshot_file: Path, present_file: Path, monkeypatch: pytest.MonkeyPatch, more: tuple[str, ...]
) -> None:
    monkeypatch.setattr(local, "restore_replicas", lambda *_, **__: pytest.fail("the data is being replaced"))
    result = qd("snapshot", "restore", str(snapshot_file), "--force", *more, stdin="n\n")
    assert present_file.exists()
    assert "the data of 1 control-plane replicas" in result.output
