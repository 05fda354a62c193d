"""The notes by which a machine names its volumes without its cluster."""

import pytest

from controlplane.base.agent_state.volume_notes import VolumeNote, note_volume, volumes_in


@pytest.fixture
def state(tmp_path):
    for name in ("a", "b", ".partial", "lost+found"):
        (tmp_path / "volumes" / name).mkdir(parents=True)
    return tmp_path


def test_updating_the_backup_time_of_a_note_keeps_its_claim(state):
    note_volume(state, "a", claim="shop/db")
    note_volume(state, "a", backup_ms=5_000)
    assert volumes_in(state) == [VolumeNote("a", "shop/db", 5_000), VolumeNote("b")]


def test_with_damaged_notes_every_volume_counts_as_the_only_copy(state):
    note_volume(state, "a", claim="shop/db", backup_ms=5_000)
    (state / "volume-notes.json").write_text("{")
    assert ["this may be the only copy" in str(volume) for volume in volumes_in(state)] == [True, True]
