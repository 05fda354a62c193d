"""The limit on the size of the history, on a clock that the test advances."""

import asyncio

import pytest

from controlplane.etcd.history_limit import HistoryLimiter
from controlplane.pb.etcd.rpc_pb2 import CompactionRequest
from tests.unit.etcd.fakes import Replica, put
from tests.waiting import settle

LIMIT = 1_000_000


class LimitedReplica(Replica):
    """A replica that gets two writes a second."""

    def __init__(self):
        super().__init__()
        self.leads = True
        self.limiter = HistoryLimiter(self.kv, self.store, self.clock, lambda: self.leads, LIMIT)

    async def overwrite(self, *, seconds, bytes_per_s):
        for _ in range(2 * seconds):
            await put(self.kv, b"k", b"x" * (bytes_per_s // 2))
            self.clock.advance(0.5)
            await settle()
            self.store.sweep(10_000)

    @property
    def kept_s(self):
        return (self.store.revision - self.store.compact_revision) / 2


@pytest.fixture
async def replica():
    made = LimitedReplica()
    task = asyncio.create_task(made.limiter.run())
    await settle()
    yield made
    assert not task.done()
    task.cancel()


async def test_a_history_below_the_limit_is_not_compacted(replica):
    await replica.overwrite(seconds=80, bytes_per_s=10_000)
    assert replica.store.compact_revision == 0
    assert not replica.limiter.grows_too_fast


async def test_a_history_above_the_limit_is_compacted_to_half_without_slowing_writes(replica):
    await replica.overwrite(seconds=95, bytes_per_s=10_000)
    assert LIMIT // 2 <= replica.store.size_bytes < 0.6 * LIMIT
    assert not replica.limiter.grows_too_fast


async def test_the_last_thirty_seconds_are_kept_and_large_writes_are_slowed_down(replica):
    await replica.overwrite(seconds=60, bytes_per_s=50_000)
    assert 30 <= replica.kept_s <= 31
    assert replica.limiter.grows_too_fast
    await replica.overwrite(seconds=31, bytes_per_s=0)
    assert not replica.limiter.grows_too_fast


async def test_writes_that_cannot_be_slowed_down_shorten_the_history(replica):
    for _ in range(20):
        await replica.overwrite(seconds=1, bytes_per_s=400_000)
        assert replica.store.size_bytes < 2.5 * LIMIT
    assert replica.kept_s >= 2


async def test_a_large_state_may_have_as_much_history_as_present_data(replica):
    for number in range(30):
        await put(replica.kv, b"present-%d" % number, b"x" * 100_000)
    await replica.overwrite(seconds=60, bytes_per_s=40_000)
    assert replica.store.compact_revision == 0
    assert not replica.limiter.grows_too_fast


async def test_history_that_a_backup_keeps_in_memory_does_not_raise_the_limit(replica):
    backup = replica.store.history()
    await replica.overwrite(seconds=120, bytes_per_s=50_000)
    assert replica.store.present_bytes < 30_000
    assert replica.limiter.grows_too_fast
    backup.close()


async def test_a_follower_slows_writes_down_but_compacts_only_when_it_leads(replica):
    replica.leads = False
    await replica.overwrite(seconds=60, bytes_per_s=50_000)
    assert replica.store.compact_revision == 0
    assert replica.limiter.grows_too_fast
    replica.leads = True
    await replica.overwrite(seconds=1, bytes_per_s=50_000)
    assert 30 <= replica.kept_s <= 31


@pytest.mark.parametrize("installs_snapshot", [False, True])
async def test_history_that_a_client_has_compacted_no_longer_counts(replica, installs_snapshot):
    await replica.overwrite(seconds=80, bytes_per_s=10_000)
    compacted = replica.store.revision
    await replica.kv.compact(CompactionRequest(revision=compacted))
    if installs_snapshot:
        replica.store.restore(replica.store.snapshot())
    await replica.overwrite(seconds=80, bytes_per_s=10_000)
    assert replica.store.compact_revision == compacted
    await replica.overwrite(seconds=20, bytes_per_s=10_000)
    assert replica.store.compact_revision > compacted
