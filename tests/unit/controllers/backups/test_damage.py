"""What the controller does when the place loses data."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from controlplane.controllers.backups.pack_watch import PackSummary
from controlplane.controllers.backups.upkeep import PlaceUpkeep
from controlplane.kube.backups import BackupRequests, RestoreTrial
from controlplane.pb.quarterdeck.v1.backup_pb2 import VolumeJobStatus
from tests.unit.controllers.backups.support import TermRig

pytestmark = pytest.mark.quick


async def run_trial(rig: TermRig, upkeep: PlaceUpkeep, *damaged: str) -> RestoreTrial | None:
    """Answer a trial, if the controller starts one."""
    await upkeep.sync()
    await upkeep.watch_packs()
    await upkeep.advance(BackupRequests(), [[rig.volume]])
    for job in rig.agents.of_kind("read"):
        unreadable = {one.handle: "lost" for one in job.message.read.volumes if one.snapshot in damaged}
        job.status = VolumeJobStatus(done=True, progress="read", unreadable=unreadable, damaged_snapshots=damaged)
        await upkeep.advance(BackupRequests(), [[rig.volume]])
        return RestoreTrial.decode(rig.client.patch.call_args.args[2]["data"]["volumes-trial"])
    return None


@pytest.mark.parametrize("witness", ["listing", "gateway"])
@pytest.mark.parametrize("stays_damaged", [False, True])
async def test_a_loss_starts_a_trial_and_the_next_backup_another(witness: str, stays_damaged: bool) -> None:
    rig = TermRig(keep_last=9)
    rig.add_backup("old", hours_ago=2)
    rig.add_backup("lost", hours_ago=1)
    rig.place.made["job"] = ["old", "lost"]
    passed = RestoreTrial(ended_ms=rig.clock.wall_ms(), passed=True)
    upkeep = PlaceUpkeep(rig.term, SimpleNamespace(requested=False, is_active=False), passed)
    assert await run_trial(rig, upkeep) is None

    if witness == "listing":
        rig.place.damaged.add("lost")
    else:
        rig.agents.found_damage = True
    trial = await run_trial(rig, upkeep, "lost")
    assert (trial.passed, trial.found_damage, trial.unreadable) == (False, False, {"v": "lost"})
    assert rig.catalog.current(rig.volume).snapshot == "old"
    assert await run_trial(rig, upkeep, "lost") is None

    rig.add_backup("new")
    trial = await run_trial(rig, upkeep, *(["lost"] if stays_damaged else []))
    assert trial.passed
    assert ("1 damaged backup" in trial.result) == rig.catalog.backups["v-lost"].damaged == stays_damaged
    assert await run_trial(rig, upkeep) is None


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_new_manager_doubts_the_backups_from_an_earlier_loss_until_the_trial_ends(is_lost: bool) -> None:
    first, second = TermRig(keep_last=9), TermRig(keep_last=9)
    first.place.made["job"] = ["old", "lost"]
    await first.catalog.packs.look()

    second.add_backup("lost")
    second.place.made["job"] = ["old", "lost", "later"]
    await second.place.packs()
    second.place.damaged = {"lost"} if is_lost else set()
    second.catalog.packs.summary = PackSummary.decode(first.catalog.packs.summary.encode())
    passed = RestoreTrial(ended_ms=second.clock.wall_ms(), passed=True)
    upkeep = PlaceUpkeep(second.term, SimpleNamespace(requested=False, is_active=False), passed)
    await upkeep.watch_packs()
    await upkeep.advance(BackupRequests(), [[second.volume]])
    assert upkeep.is_in_doubt == is_lost
    assert (await run_trial(second, upkeep, "lost") is not None) == is_lost
    assert not upkeep.is_in_doubt


async def test_a_new_manager_repeats_a_failed_trial_after_the_healing_backup() -> None:
    """Regression: ``--check`` failed for another hour, although the volume had a good backup."""
    rig = TermRig(keep_last=9)
    rig.add_backup("lost", hours_ago=1, damaged=True)
    failed = RestoreTrial(ended_ms=rig.clock.wall_ms(), intact=True, unreadable={"v": "lost"})
    upkeep = PlaceUpkeep(rig.term, SimpleNamespace(requested=False, is_active=False), failed)
    assert await run_trial(rig, upkeep, "lost") is None

    rig.add_backup("new")
    assert (await run_trial(rig, upkeep, "lost")).passed


async def test_a_damaged_backup_expires_as_usual_and_displaces_no_good_one() -> None:
    rig = TermRig(keep_last=2)
    for hours_ago, snapshot in enumerate(("bad1", "bad2", "good1", "bad3", "good2", "good3")):
        rig.add_backup(snapshot, hours_ago=hours_ago, damaged=snapshot.startswith("bad"))
    assert await rig.clean_up() == {"bad1", "bad2", "good1", "good2"}
