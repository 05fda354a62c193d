"""A wall clock that jumps lets no backup expire early, and makes no outdated backup the newest."""

from __future__ import annotations

import random
from dataclasses import replace
from unittest.mock import patch

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.timing.witnessed_time import ClockWatch, WitnessedTime
from controlplane.controllers.backups.backups_decide import expired
from controlplane.controllers.backups.replaced import history_after
from controlplane.controllers.backups.saves import VolumeSaves
from controlplane.kube.backups import BackupPlan, RestoreOrder, VolumeBackup
from controlplane.pb.quarterdeck.v1.backup_pb2 import SaveResult
from tests.unit.controllers.backups.support import DAY_S, HOUR_MS, TermRig

pytestmark = pytest.mark.quick

DAY_MS = 1000 * DAY_S


class WrongClock(ManualClock):
    error_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.error_ms


class ClockRig(TermRig):
    def __init__(self, **settings):
        with patch("tests.unit.controllers.backups.support.ManualClock", WrongClock):
            super().__init__(**settings)

    async def back_up(self, snapshot, **options):
        self.clock.advance(1)
        self.place.saved[snapshot] = "files"
        result = SaveResult(time_ms=self.clock.wall_ms(), volumes=[{"snapshot": snapshot, "handle": "present"}])
        await self.catalog.record([self.volume], "home", result, **options)

    def starts_a_backup(self):
        VolumeSaves(self.term, 0).start([[self.volume]], scheduled=True)
        return bool(self.agents.jobs)


@pytest.mark.parametrize("errors_ms", [(DAY_MS, 0), (0, -DAY_MS)])
async def test_the_later_backup_is_the_newest_even_after_the_wrong_time_has_passed(errors_ms):
    rig = ClockRig()
    for snapshot, error_ms in zip(("earlier", "later"), errors_ms, strict=True):
        rig.clock.error_ms = error_ms
        await rig.back_up(snapshot)
    rig.clock.advance(2 * DAY_S)
    assert rig.catalog.current(rig.volume).snapshot == "later"
    assert await rig.clean_up() == {"later"}


async def test_replaced_files_that_are_saved_late_do_not_become_the_newest_backup():
    rig = ClockRig()
    await rig.back_up("before")
    await rig.back_up("after")
    await rig.back_up("replaced", is_replaced=True, follows="v-before")
    ranked = sorted(rig.catalog.backups.values(), key=lambda one: one.rank)
    assert [one.snapshot for one in ranked] == ["before", "replaced", "after"]


@pytest.mark.parametrize("days_later", [0, 1])
async def test_a_backup_from_the_future_is_repeated_and_never_looks_fresh(days_later):
    rig = ClockRig()
    rig.clock.error_ms = DAY_MS
    await rig.back_up("future")
    assert not rig.starts_a_backup()
    rig.clock.error_ms = 0
    await rig.catalog.mark_misdated([rig.volume])
    rig.clock.advance(days_later * DAY_S)
    assert rig.catalog.current(rig.volume).point_ms(rig.clock.wall_ms()) == 0
    assert rig.starts_a_backup()


async def test_a_damaged_backup_protects_nothing_and_is_repeated_before_its_time():
    rig = ClockRig()
    rig.add_backup("good", hours_ago=1)
    rig.add_backup("bad", damaged=True)
    await rig.sync()
    assert rig.catalog.current(rig.volume).snapshot == "good"
    assert not rig.starts_a_backup()
    rig.clock.advance(120)
    assert rig.starts_a_backup()


async def test_a_replaced_directory_stays_if_its_last_backup_is_damaged():
    rig = ClockRig()
    rig.add_backup("bad", handle="old", damaged=True)
    await rig.sync()
    order = RestoreOrder("o", "v-other", old_node="home", old_handle="old", group={"v": "v-other"})
    assert history_after(rig.term, rig.volume, order).unused == {}


@pytest.mark.parametrize(("before_ms", "after_ms"), [(0, 40 * DAY_MS), (-40 * DAY_MS, 0)])
async def test_the_backups_of_a_deleted_volume_stay_for_30_real_days(before_ms, after_ms):
    rig = ClockRig()
    rig.clock.error_ms = before_ms
    await rig.back_up("last")
    rig.inventory.stored.clear()
    await rig.clean_up()
    rig.clock.error_ms = after_ms
    assert await rig.clean_up() == {"last"}
    rig.clock.advance(29 * DAY_S)
    assert await rig.clean_up() == {"last"}
    rig.clock.advance(2 * DAY_S)
    assert await rig.clean_up() == set()


@pytest.mark.parametrize("error_days", [-10_000, -3, 1, 3, 400])
def test_backups_with_a_wrong_time_displace_no_daily_backup(error_days):
    now_ms = 20_000 * DAY_MS + HOUR_MS
    plan = BackupPlan(keep_last=1, keep_hourly=0, keep_daily=7)
    good = [VolumeBackup("v", snapshot=f"good-{day}", time_ms=now_ms - day * DAY_MS) for day in range(7)]
    wrong = VolumeBackup("v", snapshot="wrong", time_ms=now_ms + error_days * DAY_MS, order_ms=now_ms + 1)
    during = WitnessedTime(now_ms).advanced(wrong.time_ms, 0)
    for time in (during, during.advanced(now_ms + 1, 0)):
        assert expired([*good, wrong], plan, ["v"], [], time.now_ms, time.gaps) == []


def test_a_backup_from_the_far_future_expires_like_its_neighbours():
    plan = BackupPlan(keep_last=1, keep_hourly=0, keep_daily=3)
    backups = [VolumeBackup("v", snapshot=str(day), time_ms=day * DAY_MS, order_ms=day) for day in range(1, 6)]
    backups[1] = replace(backups[1], time_ms=400 * DAY_MS)
    assert {one.snapshot for one in expired(backups, plan, ["v"], [], 5 * DAY_MS)} == {"1", "2"}


@pytest.mark.parametrize("seed", range(20))
def test_no_jump_and_no_new_manager_makes_a_stored_time_older_than_it_is(seed):
    chance = random.Random(seed)
    clock = WrongClock()
    watch = ClockWatch(clock)
    stamps = []
    for _ in range(60):
        stamps.append((clock.wall_ms(), clock.monotonic()))
        stored = WitnessedTime.decode(watch.read().encode())
        clock.advance(chance.choice((0, DAY_S, 5 * DAY_S)))
        clock.error_ms = chance.choice((0, 0, 1, -1, 40, -40)) * DAY_MS
        if chance.random() < 0.3:
            watch = ClockWatch(clock)
            watch.resume(stored)
        time = watch.read()
        for time_ms, made_s in stamps:
            assert time.age_ms(time_ms) <= 1000 * (clock.monotonic() - made_s) + 6 * HOUR_MS


def test_a_new_manager_continues_the_ages():
    clock = ManualClock()
    began_ms = clock.wall_ms()
    watch = ClockWatch(clock)
    for _ in range(10):
        clock.advance(HOUR_MS / 1000 - 60)
        stored = watch.read()
        clock.advance(60)
        watch = ClockWatch(clock)
        watch.resume(stored)
    assert watch.read().age_ms(began_ms) == 10 * HOUR_MS
