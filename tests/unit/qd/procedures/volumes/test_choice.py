"""The choice among the volumes of a claim. A restore took the backup of the new, empty volume, and exited with 0."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from controlplane.base.errors import ConfigError
from controlplane.controllers.backups.backups_decide import expired
from controlplane.kube.backups import RESTORED, BackupPlan, RestoreOrder, VolumeBackup
from controlplane.kube.volume_history import HISTORY, ReplacedFiles, VolumeHistory
from controlplane.kube.volume_lineage import source_volume
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.procedures.partial_restore import from_backups
from controlplane.qd.procedures.volumes.choice import AmbiguousRestoreError, BackupChoice

DAY_MS = 86_400_000


def saved(time_ms, *volumes, **fields):
    """One snapshot. The volume ``data-2`` is the second one of the claim ``shop/data``."""
    snapshot = f"{time_ms:08}"
    return [
        VolumeBackup(name, f"shop/{name.partition('-')[0]}", handle=name, snapshot=snapshot, time_ms=time_ms, **fields)
        for name in volumes
    ]


def volume(name, handle="", **metadata):
    claim = {"namespace": "shop", "name": name.partition("-")[0]}
    spec = {"claimRef": claim, "persistentVolumeSource": {"csi": {"volumeHandle": handle or name}}}
    return PersistentVolume(metadata={"name": name, **metadata}, spec=spec, status={"phase": "Bound"})


def outcomes(backups, choose, time_ms=None, volumes=()):
    """Return the result of a restore, or the result of each choice that it offers."""
    try:
        return [choose(BackupChoice(backups, time_ms, volumes))]
    except AmbiguousRestoreError as error:
        return [choose(BackupChoice(backups, one.time_ms, one.volumes)) for one in error.choices]


def of_claim(*live, is_copy=False):
    return lambda choice: choice.for_claim("shop/data", live, is_copy=is_copy).time_ms


def of_namespace(*bound, retained=()):
    volumes = {f"shop/{one.spec.claimRef.name}": one for one in bound}
    return lambda choice: [one.time_ms for _, one in sorted(choice.for_namespace(volumes, retained).items())]


THREE = [
    *saved(10, "data-1"),
    *saved(20, "data-1", files=3, size_bytes=2048),
    *saved(30, "data-2"),
    *saved(40, "data-3"),
]


@pytest.mark.parametrize("live", [(), (volume("data-3"),)])
@pytest.mark.parametrize(
    ("time_ms", "offered"),
    [(None, [40, 30, 20]), (45, [40, 30, 20]), (35, [30, 20]), (30, [30]), (25, [20]), (15, [10])],
)
def test_each_volume_with_a_backup_up_to_the_time_is_offered(live, time_ms, offered):
    assert outcomes(THREE, of_claim(*live), time_ms) == offered


def test_a_claim_with_one_volume_gets_its_newest_backup():
    backups = [*THREE[:2], *saved(30, "other-1"), *saved(40, "other-2")]
    assert outcomes(backups, of_claim(volume("data-1"))) == [20]
    assert outcomes(backups, of_namespace(volume("data-1"))) == [[20]]


def test_a_time_chooses_among_the_backups_of_the_named_volume():
    assert outcomes(THREE, of_claim(), 15, ["data-1"]) == [10]


@pytest.mark.parametrize("choose", [of_claim(), of_namespace(volume("data-3"))])
@pytest.mark.parametrize(
    ("time_ms", "volumes", "error"),
    [
        (None, ["other-1"], "no backup of this volume"),
        (25, ["data-2"], "no backup of this volume of that time"),
        (None, ["data-1", "data-2"], "only one --volume|both volumes of shop/data"),
    ],
)
def test_a_volume_that_cannot_be_restored_is_refused(choose, time_ms, volumes, error):
    with pytest.raises(ConfigError, match=error):
        outcomes([*THREE, *saved(50, "other-1")], choose, time_ms, volumes)


def test_a_recreated_claim_of_the_same_pod_needs_a_choice_unless_the_restore_is_a_copy():
    backups = [*saved(10, "data-1", "wal-1"), *saved(20, "data-1", "wal-2")]
    live = volume("data-1"), volume("wal-2")
    assert outcomes(backups, of_claim(*live)) == [20, 10]
    assert outcomes(backups, of_claim(*live, is_copy=True)) == [20]
    assert outcomes(backups, of_namespace(*live)) == [[20, 20], [10, 10]]


def test_each_choice_for_a_namespace_settles_all_its_claims():
    backups = [*saved(5, "kv-1"), *saved(6, "kv-2"), *THREE, *saved(50, "web-1")]
    choose = of_namespace(volume("data-3"), volume("kv-2"), volume("web-1"))
    assert outcomes(backups, choose) == [[40, 6, 50], [30, 5, 50], [20, 5, 50]]
    assert outcomes(backups, choose, volumes=["data-1"]) == [[20, 6, 50], [20, 5, 50]]


def test_a_namespace_whose_new_volume_has_no_backup_offers_the_earlier_volumes():
    assert outcomes(THREE[:3], of_namespace(volume("data-3"))) == [[30], [20]]
    assert outcomes(THREE[:3], of_namespace(volume("data-3"), retained=["data-3"])) == [[]]


@pytest.mark.parametrize("changes", [{"source_volume": "data-1"}, {"volume": "restored-0a"}])
def test_a_volume_with_restored_files_needs_no_choice(changes):
    assert outcomes([*THREE[:3], replace(THREE[3], **changes)], of_claim()) == [40]


def test_a_repeated_restore_does_not_take_the_discarded_files_of_the_new_volume():
    restored = volume("data-3", "new", annotations={RESTORED: RestoreOrder(backup=THREE[1].name).encode()})
    assert outcomes(THREE, of_claim(restored)) == [20]
    assert outcomes(THREE, of_namespace(restored)) == [[20]]


@pytest.mark.parametrize(("days", "count"), [(29, 2), (31, 1)])
def test_a_retained_earlier_volume_is_offered_for_30_days(days, count):
    backups = [*saved(10, "data-1"), *saved(days * DAY_MS, "data-2")]
    assert len(outcomes(backups, of_claim(volume("data-2", creationTimestamp={"seconds": 1})))) == count


def test_the_source_of_the_files_follows_their_directory():
    earlier, empty = THREE[1], THREE[3]
    later = replace(empty, handle="new", snapshot="later", source_volume="data-1")

    def source(handle, parent, *backups):
        replaced = (ReplacedFiles(handle="discarded", backup=empty.name),)
        history = VolumeHistory(handle="new", backup=parent.name, replaced=replaced)
        live = volume("data-3", annotations={HISTORY: history.encode()})
        return source_volume(live, handle, {one.name: one for one in backups})

    assert source("new", earlier, earlier, empty) == "data-1"
    assert source("discarded", earlier, earlier, empty) == ""
    assert source("new", earlier, empty, later) == "data-1"  # the restored backup has expired
    assert source("new", later, later) == "data-1"  # after a move or a fail-over
    assert source("new", empty, empty, later) == ""  # after an undo


def test_retention_counts_the_backups_of_each_volume_separately():
    new = [one for day in range(1, 30) for one in saved(day * DAY_MS, "data-2")]
    gone = expired(
        [*THREE[:2], *new], BackupPlan(keep_last=2, keep_hourly=0, keep_daily=0), ["data-2"], [], 29 * DAY_MS
    )
    assert {one.volume for one in gone} == {"data-2"}


@pytest.mark.parametrize("more", [[], ["--yes"], ["--dry-run"]])
def test_the_command_lists_the_volumes_and_repeats_the_options_in_each_choice(monkeypatch, more):
    def returning(value):
        async def answer(*_arguments, **_options):
            return value

        return answer

    @asynccontextmanager
    async def without_client(_self):
        yield None  # so any write fails the test

    monkeypatch.setattr(CliSettings, "connected", without_client)
    monkeypatch.setattr(from_backups, "current_status", returning(SimpleNamespace(plan=BackupPlan())))
    monkeypatch.setattr(from_backups, "list_backups", returning(THREE[:3]))
    monkeypatch.setattr(from_backups, "list_local_volumes", returning([]))
    words = ["--folder", "my cluster", "-n", "shop", "backup", "restore", "--claim", "data", "--as", "copy"]
    result = CliRunner().invoke(cli, [*words, *more, "--no-undo"])
    start = "  qd --folder 'my cluster' --namespace shop backup restore --claim data --to-time"
    end = " ".join(("--as copy", *more, "--no-undo"))
    assert result.exit_code == 2
    assert result.stderr.splitlines()[1:] == [
        "the claim shop/data has backups of these volumes, the latest first:",
        "  data-2: 1970-01-01T00:00:00.030Z; at the end 0 B in 0 files",
        "  data-1: 1970-01-01T00:00:00.010Z to 1970-01-01T00:00:00.020Z; at the end 2.0 KiB in 3 files",
        "choose with one of these commands:",
        f"{start} 1970-01-01T00:00:00.030Z --volume data-2 {end}",
        f"{start} 1970-01-01T00:00:00.020Z --volume data-1 {end}",
    ]


def test_a_restore_takes_the_last_backup_whatever_the_clock_was():
    backups = [*saved(DAY_MS, "data-1", order_ms=DAY_MS), *saved(200, "data-1", order_ms=DAY_MS + 1)]
    assert outcomes(backups, of_claim(volume("data-1"))) == [200]


def test_a_restore_to_a_time_does_not_take_a_later_backup_whose_clock_was_behind():
    backups = [*saved(200, "data-1"), *saved(300, "data-1"), *saved(100, "data-1", order_ms=301)]
    assert BackupChoice(backups, 250).of_volume(volume("data-1")).time_ms == 200


@pytest.mark.parametrize("time_ms", [None, 300])
def test_a_restore_skips_a_snapshot_with_a_damaged_volume(time_ms):
    backups = [*saved(100, "data-1", "wal-1"), *saved(200, "data-1"), *saved(200, "wal-1", damaged=True)]
    assert outcomes(backups, of_claim(volume("data-1")), time_ms) == [100]
