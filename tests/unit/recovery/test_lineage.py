"""Several clusters in one place: which one is restored, and with whose keys. The place is the one of release 0.5.0."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from controlplane.base.errors import ConfigError
from controlplane.kube.backups import BackupSettings
from controlplane.local.pki import Pki
from controlplane.qd.machine.backups import ClusterKeys, save_keys, save_keys_in
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.backups.enable import _take_place
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore.first_machine import restore_cluster
from controlplane.raft.snapshots import encode_snapshot_file, read_snapshot_file
from controlplane.recovery.lineage import backup_periods, lineage_of, other_writer
from controlplane.recovery.names import ClusterName, SegmentName
from controlplane.recovery.place import BackupPlace, keys_of
from controlplane.recovery.point_in_time import materialize
from controlplane.recovery.repository import Repository

GOLDEN = Path(__file__).parents[2] / "golden" / "0.5.0"
AUTHORITY = (GOLDEN / "place-ca.crt").read_text()
SECOND = 0xB
OTHER = MachineSettings("m1", "127.0.0.1", cluster_cidr="127.201.0.0/16", service_cidr="127.202.0.0/16")


class SharedPlace:
    def __init__(self, folder):
        self.folder, self.url = folder, str(shutil.copytree(GOLDEN / "place", folder / "place"))
        self.key = Path(shutil.copy(GOLDEN / "place.key", folder))
        self.key.chmod(0o600)
        settings = BackupSettings(place=self.url, key=self.key.read_text().strip())
        self.settings = replace(settings, place_id=BackupPlace(settings).stored_id())
        self.storage = BackupPlace(self.settings)
        (self.first,) = backup_periods(self.storage)
        self.snapshot = self.state().path
        self.ranges = ClusterKeys.decode(self.storage.cluster_keys(), "").options
        Pki.create(folder / "other/pki")

    def state(self, **options):
        return materialize(self.url, key_file=self.key, scratch=self.folder / "scratch", **options)

    def add_backup(self, snapshot, after_ms):
        """Save a state as a backup of the second cluster, at a time after the last backup of the first."""
        info, chunks = read_snapshot_file(snapshot)
        info.header.cluster_id, info.header.created_at_ms = SECOND, self.first.last_ms + after_ms
        (self.folder / "added").write_bytes(b"".join(encode_snapshot_file(info.header, chunks)))
        Repository(self.storage, ClusterName(SECOND), keys_of(self.settings)).save(self.folder / "added", saved_by="")

    async def restore(self):
        """Restore a machine, and return its authority."""
        source, options = Source(self.url, key_file=self.key), {"name": "n1", "address": "127.0.0.1"}
        await restore_cluster(source, None, options, self.folder / "n1", new_authority=False, old_access=OldAccess.END)
        return (self.folder / "n1/pki/ca.crt").read_text()


@pytest.fixture
def place(tmp_path, monkeypatch):
    monkeypatch.setattr("controlplane.qd.machine.founding.check_ports", lambda _machine, **_: None)
    monkeypatch.setattr("controlplane.qd.machine.requirements._why_no_nftables", lambda: "not in this test")
    return SharedPlace(tmp_path)


def test_the_time_chooses_between_a_cluster_and_its_successor(place):
    place.add_backup(place.snapshot, 1000)
    for name in ("catalog", "undo", "keys"):
        shutil.copytree(Path(place.url, str(ClusterName(SECOND))), Path(place.url, name))
    assert len(backup_periods(place.storage)) == 2
    assert place.state().cluster_id == SECOND
    assert place.state(to_time_ms=place.first.last_ms).cluster_id == place.first.cluster.cluster_id


@pytest.mark.parametrize(
    ("snapshot", "after_ms", "why"),
    [
        (GOLDEN / "saved.snapshot", 1000, "restored from each other"),
        (None, -1000, "same time"),
        (None, 10**13, "in the future"),
    ],
)
def test_the_user_must_choose_between_unrelated_or_concurrent_clusters(place, snapshot, after_ms, why):
    place.add_backup(snapshot or place.snapshot, after_ms)
    with pytest.raises(ConfigError, match=f"(?s){why}.*--cluster {place.first.cluster.shown}"):
        place.state()
    assert place.state(cluster=place.first.cluster.shown).cluster_id == place.first.cluster.cluster_id


@pytest.mark.parametrize(
    ("own_id", "silent_ms", "wanted"), [(1, 0, ClusterName(SECOND)), (SECOND, 0, None), (1, 60_000, None)]
)
async def test_a_recently_used_place_is_watched_for_other_writers(place, own_id, silent_ms, wanted):
    async def sleep(_seconds):
        place.add_backup(place.snapshot, 1000)

    clock = Mock(wall_ms=lambda: place.first.last_ms + silent_ms, sleep=sleep)
    assert await other_writer(place.storage, own_id, clock) == wanted


@pytest.mark.parametrize("silent_s", [0, 10])
async def test_an_idle_cluster_that_only_renews_its_leases_counts_as_a_writer(place, silent_s):
    """Regression: the rehearsal of a restore took over the place between two renewals."""

    async def sleep(seconds):
        nonlocal silent_s
        silent_s += seconds
        if silent_s == 12:
            place.add_backup(place.snapshot, 12_000)

    clock = Mock(wall_ms=lambda: place.first.last_ms + 1000 * silent_s, sleep=sleep)
    assert await other_writer(place.storage, 1, clock) == ClusterName(SECOND)


async def test_a_cluster_counts_as_a_writer_after_its_clock_has_gone_back(place):
    place.add_backup(place.snapshot, 86_400_000)

    async def sleep(_seconds):
        with place.storage.writing(f"{ClusterName(SECOND)}/log/{SegmentName(900, 901, 1, 1, place.first.last_ms)}"):
            pass

    clock = Mock(wall_ms=lambda: place.first.last_ms, sleep=sleep)
    assert await other_writer(place.storage, 1, clock) == ClusterName(SECOND)


def test_the_snapshots_name_the_owner_of_a_place_without_a_marked_lineage(place):
    forgotten = BackupSettings(place=place.url)
    with pytest.raises(ConfigError, match="backups of another cluster"):
        _take_place(forgotten, place.key, "unrelated")
    lineage = lineage_of(Repository(place.storage, place.first.cluster, keys_of(place.settings)))
    assert _take_place(forgotten, place.key, lineage) == place.settings


async def test_the_keys_of_a_second_cluster_do_not_replace_those_of_the_first(place, capsys):
    save_keys_in(replace(place.settings, cluster_id=f"{SECOND:016x}"), OTHER, place.folder / "other")
    assert await place.restore() == AUTHORITY
    assert "its certificates stay valid" in capsys.readouterr().err


def test_the_location_has_the_flags_of_the_machine_that_started_last(place):
    settings, folder = replace(place.settings, cluster_id=f"{SECOND:016x}"), place.folder / "other"

    def save(flag, **options):
        save_keys_in(settings, replace(OTHER, replica_args=(flag,)), folder, **options)
        return ClusterKeys.decode(BackupPlace(settings).cluster_keys(), "")

    assert save("--heartbeat-ms=60", keeps_flags=True).replica_flags == ("--heartbeat-ms=60",)
    assert save("--heartbeat-ms=70", keeps_flags=True).replica_flags == ("--heartbeat-ms=60",)
    (folder / "pki/ca.key").unlink()
    saved = save("--heartbeat-ms=80")
    assert saved.replica_flags == ("--heartbeat-ms=80",)
    assert "ca.key" in saved.files


async def test_the_authority_of_another_cluster_is_not_restored(place, capsys):
    """Regression: the restore took the authority that a second cluster had saved, and called the certificates valid."""
    other = ClusterKeys.of(OTHER, place.folder / "other")
    place.storage.save_cluster_keys(other.encode())
    with pytest.raises(ConfigError, match="--cluster-cidr and --service-cidr"):
        await place.restore()
    place.storage.save_cluster_keys(replace(other, options=place.ranges).encode())
    assert await place.restore() != other.files["ca.crt"]
    assert "need new certificates" in capsys.readouterr().err


async def test_a_machine_keeps_the_keys_of_an_earlier_cluster_in_its_folder_of_backups(place):
    backups = place.folder / "other/backups"
    shutil.copytree(Path(place.url, str(place.first.cluster)), backups / str(place.first.cluster))
    (backups / "cluster-keys.json").write_bytes(place.storage.cluster_keys())
    save_keys(OTHER, place.folder / "other")
    place.url = str(backups)
    assert await place.restore() == AUTHORITY
