"""Which backups of volumes a cleanup deletes, and when it runs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.controllers.backups.agents import GATEWAY
from controlplane.controllers.backups.upkeep import PlaceUpkeep
from controlplane.kube.backups import NEXT_RESTORE, RESTORE, RESTORED, BackupRequests, RestoreOrder, RestoreTrial
from controlplane.kube.volume_history import HISTORY, ReplacedFiles, VolumeHistory
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume, SaveResult, SaveVolumes, VolumeJob
from tests.unit.controllers.backups.support import DAY_S, HOUR_MS, TermRig

pytestmark = pytest.mark.quick

DAMAGE = RestoreTrial(ended_ms=1, passed=False, intact=False)


def with_three_backups(**settings: Any) -> TermRig:
    rig = TermRig(**settings)
    for snapshot, hours_ago in (("old", 48), ("middle", 1), ("new", 0)):
        rig.add_backup(snapshot, hours_ago=hours_ago, cluster=settings.get("cluster_id", "c1"))
    return rig


def upkeep_of(rig: TermRig, trial: RestoreTrial) -> PlaceUpkeep:
    return PlaceUpkeep(rig.term, SimpleNamespace(requested=False, is_active=False), trial)


@pytest.mark.parametrize(
    ("settings", "kept"),
    [
        ({}, {"new"}),
        ({"keep_last": 2}, {"middle", "new"}),
        ({"keep_hourly": 2}, {"middle", "new"}),
        ({"keep_daily": 2}, {"old", "new"}),
        ({"spared_ms": TermRig().clock.wall_ms() - 2 * HOUR_MS}, {"old", "new"}),
    ],
    ids=["none", "last", "hourly", "daily", "spared by a restore"],
)
async def test_each_rule_keeps_its_backups(settings: dict[str, int], kept: set[str]) -> None:
    assert await with_three_backups(**settings).clean_up() == kept


async def test_the_last_backup_that_a_trial_has_read_stays() -> None:
    rig = with_three_backups()
    rig.add_backup("tried", hours_ago=5, tried_ms=1)
    assert await rig.clean_up() == {"tried", "new"}


async def test_all_backups_of_a_volume_stay_while_its_last_one_is_unreadable() -> None:
    assert await with_three_backups().clean_up("v") == {"old", "middle", "new"}


async def test_the_backup_of_replaced_files_stays_for_a_week() -> None:
    rig = with_three_backups()
    rig.add_backup("replaced", hours_ago=5, replaced_ms=rig.clock.wall_ms())
    rig.clock.advance(7 * DAY_S - 1)
    assert await rig.clean_up() == {"replaced", "new"}
    rig.clock.advance(1)
    assert await rig.clean_up() == {"new"}


async def test_the_newest_backup_stays_even_if_it_has_replaced_files() -> None:
    rig = TermRig()
    rig.add_backup("replaced", handle="former", replaced_ms=1)
    assert await rig.clean_up() == {"replaced"}


async def test_the_rules_apply_to_a_volume_whose_backups_have_stopped() -> None:
    rig = with_three_backups(keep_last=2)
    rig.clock.advance(100 * DAY_S)
    assert await rig.clean_up() == {"middle", "new"}


async def test_the_last_backup_of_a_deleted_volume_stays_for_30_days_after_the_deletion() -> None:
    rig = TermRig()
    rig.add_backup("last", hours_ago=100 * 24, volume="deleted")
    assert await rig.clean_up() == {"last"}
    rig.clock.advance(30 * DAY_S - 1)
    assert await rig.clean_up() == {"last"}
    rig.clock.advance(1)
    assert await rig.clean_up() == set()


async def test_a_snapshot_stays_while_one_of_its_volumes_needs_it() -> None:
    rig = with_three_backups()
    rig.add_volume("log", "log")
    rig.add_backup("old", hours_ago=48, volume="log", handle="log")
    assert await rig.clean_up() == {"old", "new"}


async def test_a_snapshot_stays_while_another_cluster_lists_it() -> None:
    rig = with_three_backups()
    rig.add_backup("old", cluster="c2")
    assert await rig.clean_up() == {"old", "new"}


async def test_a_restored_copy_of_a_cluster_deletes_no_backup() -> None:
    assert await with_three_backups(cluster_id="the original").clean_up() == {"old", "middle", "new"}


@pytest.mark.parametrize("annotation", [RESTORE, NEXT_RESTORE])
async def test_the_backups_that_an_order_names_stay(annotation: str) -> None:
    rig = with_three_backups()
    rig.annotate(annotation, RestoreOrder(backup="v-old", group={"log": "v-middle"}))
    assert await rig.clean_up() == {"old", "middle", "new"}


async def test_the_last_backup_of_the_present_directory_stays_during_a_restore() -> None:
    rig = with_three_backups()
    rig.add_backup("foreign", hours_ago=-1, handle="former")
    rig.annotate(RESTORE, RestoreOrder(backup="v-old"))
    assert await rig.clean_up() == {"old", "new", "foreign"}


async def test_the_source_of_a_copy_stays_until_the_copy_has_its_own_backup() -> None:
    rig = with_three_backups()
    rig.add_volume("copy", "copy").metadata.annotations[RESTORED] = RestoreOrder(backup="v-old").encode()
    assert await rig.clean_up() == {"old", "new"}


@pytest.mark.parametrize(
    ("is_deleted", "days", "kept"), [(False, 8, {"old", "new"}), (True, 6, {"old", "new"}), (True, 8, {"new"})]
)
async def test_the_backups_that_an_undo_needs_stay(is_deleted: bool, days: int, kept: set[str]) -> None:
    rig = with_three_backups()
    rig.annotate(HISTORY, VolumeHistory(changed_ms=rig.clock.wall_ms(), replaced=(ReplacedFiles(backup="v-old"),)))
    await rig.sync()
    if is_deleted:
        rig.inventory.stored.clear()
    rig.clock.advance(days * DAY_S)
    assert await rig.clean_up() == kept


async def test_a_snapshot_that_is_only_partly_recorded_stays_for_a_week() -> None:
    rig = TermRig()
    rig.add_backup("partial", parts=2)
    assert await rig.clean_up() == {"partial"}
    rig.clock.advance(7 * DAY_S + 1)
    assert await rig.clean_up() == set()


async def test_a_recorded_snapshot_stays_although_a_failed_job_has_reported_it() -> None:
    rig = with_three_backups()
    rig.catalog.abandoned.add("new")
    assert await rig.clean_up() == {"new"}


async def test_a_new_backup_keeps_its_record_while_the_listing_of_the_place_lags() -> None:
    rig = TermRig()
    await rig.catalog.record([rig.volume], "home", SaveResult(volumes=[SavedVolume(snapshot="unlisted")]))
    await rig.sync()
    assert list(rig.catalog.backups) == ["v-unlisted"]


@pytest.mark.parametrize("obstacle", ["", "disabled", "damage", "running trial"])
async def test_backups_expire_only_while_they_are_enabled_and_the_place_is_known_to_be_intact(obstacle: str) -> None:
    rig = with_three_backups(enabled=obstacle != "disabled")
    upkeep = upkeep_of(rig, DAMAGE if obstacle == "damage" else RestoreTrial())
    if obstacle == "running trial":
        await upkeep.advance(BackupRequests(trial=1), [])
    rig.clock.advance(upkeep.clean_up_every_s)
    await upkeep.sync()
    assert len(rig.place.saved) == (3 if obstacle else 1)


async def test_a_trial_that_gets_no_answer_fails_and_keeps_the_unreadable_volumes_spared() -> None:
    rig = with_three_backups()
    upkeep = upkeep_of(rig, RestoreTrial(ended_ms=1, intact=True, unreadable={"v": "a blob is missing"}))
    await rig.sync()
    await upkeep.advance(BackupRequests(trial=1), [[rig.volume]])
    rig.clock.advance(upkeep.clean_up_every_s)
    rig.agents.enforce_deadlines()
    await upkeep.advance(BackupRequests(trial=1), [[rig.volume]])
    trial = RestoreTrial.decode(rig.client.patch.call_args.args[2]["data"]["volumes-trial"])
    assert (trial.passed, trial.unreadable) == (False, {"v": "a blob is missing"})


@pytest.mark.parametrize("obstacle", ["", "damage", "running backup"])
async def test_restic_prunes_only_an_intact_place_that_no_job_uses(obstacle: str) -> None:
    rig = TermRig()
    upkeep = upkeep_of(rig, RestoreTrial(ended_ms=rig.clock.wall_ms(), passed=obstacle != "damage"))
    rig.catalog.has_deleted = True
    if obstacle == "running backup":
        rig.agents.start("home", VolumeJob(id="1", save=SaveVolumes()))
    await upkeep.advance(BackupRequests(), [])
    assert [job.node for job in rig.agents.of_kind("forget")] == ([] if obstacle else [GATEWAY])
