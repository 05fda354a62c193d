"""``qd snapshot restore`` for a stopped local cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.replaced import keep_data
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
