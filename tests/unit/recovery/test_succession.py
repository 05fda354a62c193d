"""A restored cluster writes only to a location that its owner has named, and that no other cluster uses."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.base.errors import ConfigError
from controlplane.kube.backups import BackupSettings
from controlplane.qd.procedures.whole_restore.newest import settle_installation
from controlplane.recovery.installation_objects import InstallationObjects
from controlplane.recovery.place import BackupPlace, moved_to
from controlplane.recovery.restore import RestoreChoices
from controlplane.recovery.succession import location_at, successor_settings
from tests.unit.recovery.support import Life

RESTORED = BackupSettings(place="/old/mount", place_id="one", cluster_id="00000000000000c1", every_s=7)


class Original:
    """The original cluster, and the clock. While it runs, it archives a write during each sleep."""

    def __init__(self, folder):
        self.life = Life(folder)
        self.is_running = False
        self.life.save()
        BackupPlace(replace(RESTORED, place=str(folder))).mark()

    def wall_ms(self):
        return self.life.now_ms

    async def sleep(self, _seconds):
        if self.is_running:
            index = self.life.put(b"key").index
            self.life.archive(index, index)


async def test_the_successor_keeps_the_settings_and_takes_the_named_path(tmp_path):
    original = Original(tmp_path / "place")
    found = await successor_settings(RESTORED, location_at(str(tmp_path / "place")), 0xC2, original)
    assert found.is_active_in("00000000000000c2")
    assert (found.place, found.predecessor, found.every_s) == (str(tmp_path / "place"), RESTORED.cluster_id, 7)


async def test_a_copy_does_not_take_the_location_of_a_running_original(tmp_path):
    original = Original(tmp_path / "place")
    original.is_running = True
    with pytest.raises(ConfigError, match="still writes"):
        await successor_settings(RESTORED, location_at(str(tmp_path / "place")), 0xC2, original)


@pytest.mark.parametrize("named", [None, BackupSettings(place="/other", place_id="two")])
async def test_a_location_that_was_not_named_gets_no_backups(tmp_path, named):
    with pytest.raises(ConfigError, match="not restored from that location"):
        await successor_settings(RESTORED, named, 0xC2, Original(tmp_path / "place"))


@pytest.mark.parametrize("is_named", [True, False])
def test_a_new_machine_says_so_if_its_restore_turns_backups_off(tmp_path, monkeypatch, is_named):
    monkeypatch.setattr(InstallationObjects, "shown_backup_settings", lambda _: RESTORED)
    snapshot = Life(tmp_path / "unused").snapshot_file(tmp_path / "file")
    _, lines = settle_installation(snapshot, None, RESTORED if is_named else None, RestoreChoices())
    assert any("`qd backup enable /old/mount`" in line for line in lines) != is_named


def test_a_restore_that_brings_only_a_region_keeps_the_stored_credentials_of_the_bucket():
    stored = BackupSettings(place="s3://bucket/a", environment={"AWS_ACCESS_KEY_ID": "id", "AWS_REGION": "old"})
    region = {"AWS_REGION": "new"}
    assert moved_to(stored, "s3://bucket/b", region).environment == {"AWS_ACCESS_KEY_ID": "id", **region}
    assert moved_to(stored, "s3://another/b", region).environment == region
