"""The invariants about durability can fail, and the random faults reach the code that runs during a slow sync."""

from __future__ import annotations

import pytest

from controlplane.raft.log import LogOwner, Wal
from controlplane.raft.types import RaftRole
from tests.sim.checks_disk import SyncedState
from tests.sim.disk import SimDisk
from tests.sim.options import Options
from tests.sim.stage import Stage
from tests.sim.violation import ViolationError
from tests.sim.world import World


def test_an_entry_is_durable_from_its_sync_until_its_truncation_is_synced() -> None:
    disk = SimDisk()
    wal, synced = Wal.create(disk, LogOwner(1, 1)), SyncedState(lambda: disk)
    wal.append_entry(b"a", 1, 1)
    disk.loses_syncs = True
    wal.flush()
    assert not synced.holds(1, 1)
    disk.loses_syncs = False
    wal.append_entry(b"b", 2, 1)
    wal.flush()
    assert synced.holds(2, 1)
    wal.truncate_from(2)
    wal.append_entry(b"c", 2, 2)
    assert not synced.holds(2, 2)
    wal.flush()
    assert (synced.holds(1, 1), synced.holds(2, 1), synced.holds(2, 2)) == (True, False, True)


def test_an_empty_replacement_disk_holds_no_entry() -> None:
    disks = [SimDisk()]
    Wal.create(disks[0], LogOwner(1, 1), entries=[(b"a", 1, 1)])
    synced = SyncedState(lambda: disks[0])
    assert synced.holds(1, 1)
    disks[0] = SimDisk()
    assert not synced.holds(1, 1)


def test_an_acknowledgement_without_a_sync_is_a_violation() -> None:
    with Stage() as stage:
        leader = stage.leader()
        follower = stage.others(leader)[0]
        follower.disk.loses_syncs = True
        stage.start(leader, stage.putting())
        with pytest.raises(ViolationError, match=f"{follower.name} acknowledges index .* not durable"):
            stage.run(0.5)


@pytest.mark.parametrize(("size", "stopped"), [(1, 0), (3, 1), (5, 2)])
def test_a_commit_that_counts_an_unsynced_copy_is_a_violation(size: int, stopped: int) -> None:
    with Stage(size=size) as stage:
        leader = stage.leader()
        for node in stage.others(leader)[:stopped]:
            node.crash(power=True)
        leader.disk.loses_syncs = True
        stage.start(leader, stage.putting())
        with pytest.raises(ViolationError, match=f"durable on {stopped} of {size} voters"):
            stage.run(0.5)


def test_random_slow_disks_make_leaders_and_followers_work_during_a_sync() -> None:
    roles: set[RaftRole] = set()
    for seed in range(1, 11):
        world = World(seed, options=Options(faults=frozenset({"slow"}), faults_s=1.5, watchers=0))
        world.run()
        roles.update(*(node.during_sync for node in world.nodes))
        if len(roles) == 2:
            break
    assert roles == {RaftRole.LEADER, RaftRole.FOLLOWER}
