"""The founding key distinguishes clusters that were founded with the same ID. The tests cover how the leader writes and
uses it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.recovery.backups import FOUNDING_KEY, Backups, FoundingKey
from controlplane.recovery.config import BackupConfig
from controlplane.recovery.names import ClusterName
from tests.fakes.raft import FakeRaft
from tests.unit.etcd.fakes import Replica
from tests.unit.recovery.support import FakeLog, Life
from tests.waiting import settle

CLUSTER_ID = FakeRaft.CLUSTER_ID


@dataclass
class Rig:
    """One replica of a cluster. ``goes_on``: whether its log continues the backups that have no founding ID."""

    seed: str = "first"
    leads: bool = True
    goes_on: bool = False

    def __post_init__(self) -> None:
        self.replica = Replica()
        self.asked: list[ClusterName] = []

        async def continues(name: ClusterName) -> bool:
            self.asked.append(name)
            return self.goes_on

        kv, clock = self.replica.kv, self.replica.clock
        self.key = FoundingKey(kv, self, CLUSTER_ID, continues, clock=clock, rand=SeededRand(self.seed))  # type: ignore[arg-type]

    async def led_before(self) -> None:
        for value in (b"r1 1", b"r2 2"):
            await self.replica.kv.put(e.PutRequest(key=LEADER_KEY, value=value))

    def stored(self) -> bytes:
        kvs = self.replica.store.range(e.RangeRequest(key=FOUNDING_KEY)).kvs
        return kvs[0].value if kvs else b""

    async def passes(self, seconds: int) -> None:
        for _ in range(seconds):
            await settle(10)
            self.replica.clock.advance(1)
        await settle(10)


async def test_two_foundings_with_the_same_names_and_token_have_folders_of_their_own() -> None:
    first, second = await Rig("first").key.find(), await Rig("second").key.find()
    assert first.cluster_id == second.cluster_id == CLUSTER_ID
    assert first != second
    assert first.founding
    assert second.founding
    assert ClusterName.parse(str(first)) == first


async def test_every_replica_and_every_later_leader_finds_the_same_name() -> None:
    rig = Rig()
    name = await rig.key.find()
    assert rig.stored() == str(name).encode()
    assert await rig.key.find() == name


async def test_a_cluster_with_backups_from_before_goes_on_in_their_folder() -> None:
    rig = Rig(goes_on=True)
    await rig.led_before()
    assert await rig.key.find() == ClusterName(CLUSTER_ID)
    assert rig.stored() == f"{CLUSTER_ID:016x}".encode()


async def test_a_leader_that_has_not_written_its_key_yet_sees_that_others_led_before() -> None:
    """Regression: an upgrade moved the backups to a new folder, because the leader key was still that of the only
    earlier leader."""
    rig = Rig(goes_on=True)
    await rig.replica.kv.put(e.PutRequest(key=LEADER_KEY, value=b"r1 1"))
    rig.replica.raft.set_leader("r1")
    await rig.replica.kv.put(e.PutRequest(key=b"other"))  # a real leader begins its term with an empty entry
    assert await rig.key.find() == ClusterName(CLUSTER_ID)


@pytest.mark.parametrize("goes_on", [True, False])
async def test_a_cluster_with_snapshots_alone_goes_on_in_their_folder(tmp_path: Path, goes_on: bool) -> None:
    """Regression: with ``--archive-interval-ms 0``, an upgrade moved the snapshots to a new folder."""
    life, replica = Life(tmp_path / "backups"), Replica()
    life.put(b"a")
    life.save()
    if not goes_on:  # in another history, this entry has another term
        life.entries[-1].term += 1
    for value in (b"r1 1", b"r2 2"):
        await replica.kv.put(e.PutRequest(key=LEADER_KEY, value=value))
    backups = Backups(
        BackupConfig(url=str(life.root), interval_ms=0, snapshot_every_s=3600), FakeLog(life), lambda _: None,
        replica.kv, cluster_id=CLUSTER_ID, name="r1", data_dir=tmp_path, clock=replica.clock, rand=SeededRand(1),
    )  # fmt: skip
    assert (await backups._founding.find() == ClusterName(CLUSTER_ID)) is goes_on
    backups.close()


async def test_backups_go_on_while_the_store_is_full() -> None:
    """Regression: after an upgrade nothing was archived any more, because a full store refuses the founding key."""
    rig = Rig(goes_on=True)
    await rig.led_before()
    await rig.replica.kv.alarm(e.AlarmRequest.ACTIVATE, 1, e.NOSPACE)
    name = await asyncio.wait_for(rig.key.find(), 60)
    assert name == ClusterName(CLUSTER_ID)
    keeping = asyncio.ensure_future(rig.key.keep(name))
    await rig.passes(2)
    assert rig.stored() == b""
    await rig.replica.kv.alarm(e.AlarmRequest.DEACTIVATE, 1, e.NOSPACE)
    await rig.passes(602)
    assert rig.stored() == str(name).encode()
    keeping.cancel()
    await asyncio.gather(keeping, return_exceptions=True)


@pytest.mark.parametrize("written", [False, True])
async def test_a_new_cluster_never_takes_the_folder_of_one_before_it(written: bool) -> None:
    """The first entries of the new cluster can have the same indexes as the last ones of the lost cluster."""
    rig = Rig(goes_on=True)
    if written:
        await rig.replica.kv.put(e.PutRequest(key=LEADER_KEY, value=b"r1 1"))
    assert (await rig.key.find()).founding
    assert rig.asked == []


async def test_a_follower_waits_for_the_leader_to_write_the_key() -> None:
    rig = Rig(leads=False)
    finding = asyncio.ensure_future(rig.key.find())
    await rig.passes(3)
    assert not finding.done()
    await rig.replica.kv.put(e.PutRequest(key=FOUNDING_KEY, value=b"%016x-%016x" % (CLUSTER_ID, 7)))
    await rig.passes(2)
    assert await finding == ClusterName(CLUSTER_ID, 7)


async def test_a_restored_state_that_names_another_cluster_gets_a_name_of_its_own() -> None:
    rig = Rig()
    await rig.replica.kv.put(e.PutRequest(key=FOUNDING_KEY, value=b"%016x-%016x" % (0xEE, 7)))
    name = await rig.key.find()
    assert name.cluster_id == CLUSTER_ID
    assert name.founding != 7


@pytest.mark.parametrize("value", [b"00000000000000ee-0000000000000007", b"\xff"])
async def test_a_restore_under_a_running_cluster_does_not_change_its_name(value: bytes) -> None:
    rig = Rig()
    name = await rig.key.find()
    keeping = asyncio.ensure_future(rig.key.keep(name))
    await rig.replica.kv.put(e.PutRequest(key=FOUNDING_KEY, value=value))
    await rig.passes(2)
    assert rig.stored() == str(name).encode()
    keeping.cancel()
    await asyncio.gather(keeping, return_exceptions=True)


async def test_a_name_that_was_deleted_comes_back_after_a_while_only() -> None:
    """Regression: a client that had deleted every key found a key that it had never written."""
    rig = Rig()
    name = await rig.key.find()
    keeping = asyncio.ensure_future(rig.key.keep(name))
    await rig.replica.kv.delete_range(e.DeleteRangeRequest(key=FOUNDING_KEY))
    await rig.passes(500)
    assert rig.stored() == b""
    await rig.passes(102)
    assert rig.stored() == str(name).encode()
    keeping.cancel()
    await asyncio.gather(keeping, return_exceptions=True)
