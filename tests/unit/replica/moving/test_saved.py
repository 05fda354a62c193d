"""The switch of a replica's files after a committed move."""

from __future__ import annotations

import itertools
from contextlib import suppress

import pytest

from controlplane.base.errors import ConfigError
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess, PendingMove, SavedStore
from controlplane.raft.membership import peek_founding
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.moving import saved

NAMES = ("wal", "snapshots", "founding")


def fill(folder, text):
    folder.mkdir(exist_ok=True)
    for name in NAMES:
        (folder / name).write_text(text)


@pytest.mark.parametrize("to_etcd", [True, False])
@pytest.mark.parametrize("crash_at", range(8))
def test_a_switch_that_crashes_at_any_step_finishes_later_and_keeps_the_old_files(
    tmp_path, monkeypatch, to_etcd, crash_at
):
    def sync(_folder):
        if next(steps) == crash_at:
            raise OSError("no power")

    fill(tmp_path, "old")
    if not to_etcd:
        fill(saved.seed_folder(tmp_path, "a"), "new")
    move = PendingMove(id="a", is_committed=True, etcd=EtcdAccess(endpoints=["e:1"]) if to_etcd else None)
    saved.save_store(tmp_path, SavedStore(move=move))
    config, steps = ReplicaConfig("r1", tmp_path, ()), itertools.count()
    monkeypatch.setattr(saved, "sync_directory", sync)
    with suppress(ConfigError):
        saved.with_saved_store(config)
    assert (saved.with_saved_store(config).store is not None) == to_etcd
    assert {(tmp_path / "before-move-a" / name).read_text() for name in NAMES} == {"old"}
    if to_etcd:
        with pytest.raises(ConfigError, match="the state is in etcd"):
            peek_founding(tmp_path)
    else:
        assert {(tmp_path / name).read_text() for name in NAMES} == {"new"}


def test_a_damaged_file_is_named_without_its_password(tmp_path):
    (tmp_path / saved.STORE_FILE).write_text('{"etcd": {"endpoints": "hunter2"}}')
    with pytest.raises(ConfigError, match="is damaged") as refused:
        saved.load_store(tmp_path)
    assert "hunter2" not in str(refused.value)


def test_a_restart_keeps_the_prepared_data_of_a_move_whose_outcome_is_unknown(tmp_path):
    fill(saved.seed_folder(tmp_path, "a"), "new")
    saved.save_store(tmp_path, SavedStore(move=PendingMove(id="a")))
    saved.with_saved_store(ReplicaConfig("r1", tmp_path, ()))
    assert saved.seed_folder(tmp_path, "a").exists()
