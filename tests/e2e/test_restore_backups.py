"""After a disaster, a restore continues the backups in the location that it was given, or says that they are off."""

from __future__ import annotations

import shutil

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.support import cluster_up
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
UP = ("--replicas", "1", "--nodes", "0", "--port-base", "25700")
LOCATION = ("backups", "--key-file", "secret")
RESTORE = ("snapshot", "restore", "--yes")


@pytest.fixture
def qd(tmp_path):
    with cluster_up(tmp_path, *UP) as made:
        (tmp_path / "secret").touch(0o600)
        (tmp_path / "secret").write_text(made.ok("backup", "enable", "backups", "--every", "7h").stdout)
        yield made


def lose_the_replica(qd):
    qd.ok("local", "kill", "r1")
    shutil.rmtree(LocalCluster.open(qd.root).replica_dir("r1"))


def assert_backups_continue(qd):
    assert "every 7 h" in qd.ok("backup", "status", "--check").stdout
    qd.ok("backup", "now")
    assert len(list(qd.folder.glob("backups/*-*/snapshots"))) == 2
    qd.ok("status", "--check")


def test_a_restore_from_the_location_continues_the_backups(qd):
    lose_the_replica(qd)
    assert "backups continue" in qd.ok(*RESTORE, *LOCATION).stderr
    assert_backups_continue(qd)


def test_a_restore_from_a_file_says_that_backups_are_off(qd):
    qd.ok("snapshot", "save", "file.qdsnap")
    lose_the_replica(qd)
    advice = f"`qd backup enable {qd.folder / 'backups'}`"
    assert advice in qd.ok(*RESTORE, "file.qdsnap").stderr
    status = qd.run("status", "--check")
    assert status.returncode == 1
    assert advice in status.stdout
    assert "Upgrade" not in status.stdout


def test_a_new_running_cluster_continues_the_backups_that_it_is_restored_from(qd):
    qd.clean_up()
    qd.ok("local", "up", *UP)
    assert "backups continue" in qd.ok(*RESTORE, *LOCATION, "--force").stderr
    assert_backups_continue(qd)


def test_a_copy_leaves_the_location_to_an_idle_original_without_nodes(qd, tmp_path):
    (tmp_path / "copy").mkdir()
    with cluster_up(tmp_path / "copy", *UP[:-1], "25800") as copy:
        said = copy.ok(*RESTORE, "../backups", "--key-file", "../secret", "--force").stderr
        assert "still writes" in said
        assert copy.run("backup", "status", "--check").returncode == 1


def test_a_member_that_is_started_by_hand_continues_the_backups(qd):
    lose_the_replica(qd)
    cluster = LocalCluster.open(qd.root)
    cluster.renew_token()
    member = ("--name", "r1", "--data-dir", str(cluster.replica_dir("r1")))
    founding = ("--initial-cluster", cluster.spec.initial_cluster, "--cluster-token", cluster.spec.token)
    assert "backups continue" in qd.ok(*RESTORE, *LOCATION, *member, *founding).stderr
    cluster.start("r1")
    wait_until(lambda: len(list(qd.folder.glob("backups/*-*/snapshots"))) == 2, 60)
    wait_until(lambda: qd.run("status", "--check").returncode == 0, 60)
    assert_backups_continue(qd)
    assert not list(cluster.replica_dir("r1").glob("restored-from*"))
