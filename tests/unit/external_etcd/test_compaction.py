"""Compaction of an external etcd by the leading replica."""

from __future__ import annotations

import asyncio

from controlplane.etcd.compaction import PeriodicCompactor
from tests.unit.etcd.fakes import Replica, put


async def test_an_external_etcd_is_compacted_although_every_term_is_shorter_than_the_interval() -> None:
    """Regression: each term began a new interval, so etcd filled up."""
    replica = Replica()
    for compactor in [PeriodicCompactor(replica.kv, replica.clock, interval_s=60) for _ in range(3)] * 4:
        term = asyncio.create_task(compactor.run())
        for _ in range(3):
            for _ in range(50):
                await asyncio.sleep(0)
            await put(replica.kv, b"k")
            replica.clock.advance(6)
        term.cancel()
        assert replica.store.compact_revision <= max(0, replica.store.revision - 10)  # ten writes in each interval
    assert replica.store.revision - replica.store.compact_revision <= 20
