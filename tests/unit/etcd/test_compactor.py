"""Automatic compaction, on a clock that the test advances."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.processes.options import Retention, parse_retention
from controlplane.etcd.compaction import AutoCompactor
from tests.unit.etcd.fakes import Replica, put, settle


@asynccontextmanager
async def compacting(replica: Replica, retention: Retention, *, leads: bool = True) -> AsyncIterator[None]:
    task = asyncio.ensure_future(AutoCompactor(replica.kv, replica.clock, lambda: leads, retention).run())
    await settle()
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def pass_time(replica: Replica, seconds: float, *, writes_each: int = 1, step_s: float = 6) -> None:
    for _ in range(int(seconds / step_s)):
        for _ in range(writes_each):
            await put(replica.kv, b"k")
        replica.clock.advance(step_s)
        await settle()


async def test_only_history_older_than_the_retention_is_compacted() -> None:
    replica = Replica()
    async with compacting(replica, Retention(seconds=60)):
        await pass_time(replica, 54)
        assert replica.store.compact_revision == 0
        await pass_time(replica, 120)
        assert replica.store.compact_revision > 1
        # There are ten writes a minute. The store keeps those of one minute, and those of up to one further period.
        assert 10 <= replica.store.revision - replica.store.compact_revision <= 20


async def test_retention_by_revision_keeps_that_number_of_revisions() -> None:
    replica = Replica()
    async with compacting(replica, Retention(revisions=25)):
        await pass_time(replica, 300, writes_each=2)
        assert replica.store.compact_revision == replica.store.revision - 25
        before = replica.store.compact_revision
        await pass_time(replica, 300, writes_each=0)
        assert replica.store.compact_revision == before


async def test_only_the_leader_compacts_and_a_new_leader_knows_the_age_of_revisions() -> None:
    replica = Replica()
    leads = False
    compactor = AutoCompactor(replica.kv, replica.clock, lambda: leads, Retention(seconds=60))
    task = asyncio.ensure_future(compactor.run())
    await settle()
    await pass_time(replica, 180)
    assert replica.store.compact_revision == 0
    leads = True
    await pass_time(replica, 12)
    assert replica.store.compact_revision > 10
    task.cancel()


@pytest.mark.parametrize("seed", range(3))
async def test_replicas_that_restart_in_turn_still_compact_and_keep_the_retention(seed: int) -> None:
    """Regression: a replica counted the retention from its own start, so such a cluster never compacted."""
    replica, rand, handlers, tasks = Replica(), random.Random(seed), {}, {}

    async def call(peer, _channel, payload, *, timeout_ms):
        if peer not in handlers or rand.random() < 0.1:
            raise StatusError(Code.UNAVAILABLE, "no answer")
        return await handlers[peer]("", payload)

    def start(name):
        raft = SimpleNamespace(
            serve=lambda _channel, handler: handlers.update({name: handler}),
            status=lambda: SimpleNamespace(member_id=name, members=[SimpleNamespace(id=n, name=n) for n in "abc"]),
            call=call,
        )
        compactor = AutoCompactor(replica.kv, replica.clock, lambda: name == "a", Retention(seconds=60), raft)
        return asyncio.ensure_future(compactor.run())

    for name in "abc" * 5:
        if name in tasks:
            tasks[name].cancel()
        tasks[name] = start(name)
        await settle()
        await pass_time(replica, rand.choice((12, 18)))
        assert not replica.store.compact_revision or replica.store.revision - replica.store.compact_revision >= 10
    assert replica.store.revision - replica.store.compact_revision <= 20
    for task in tasks.values():
        task.cancel()


async def test_a_compaction_that_fails_is_tried_again() -> None:
    replica = Replica()
    async with compacting(replica, Retention(seconds=60)):
        await pass_time(replica, 54)
        replica.raft.set_leader(None)
        for _ in range(3):
            replica.clock.advance(6)
            await settle()
        assert replica.store.compact_revision == 0
        replica.raft.set_leader("r1")
        await pass_time(replica, 12)
        assert replica.store.compact_revision > 0


async def test_zero_keeps_everything() -> None:
    replica = Replica()
    await AutoCompactor(replica.kv, replica.clock, lambda: True, parse_retention("periodic", "0")).run()


@pytest.mark.parametrize(
    ("mode", "text", "wanted"),
    [
        ("periodic", "5m", Retention(seconds=300)),
        ("periodic", "1h30m", Retention(seconds=5_400)),
        ("periodic", "72", Retention(seconds=72 * 3_600)),
        ("periodic", "0", Retention()),
        ("periodic", "0s", Retention()),
        ("revision", "1000", Retention(revisions=1_000)),
        ("revision", "0", Retention()),
    ],
)
def test_retention_has_the_syntax_of_etcds_flags(mode: str, text: str, wanted: Retention) -> None:
    assert parse_retention(mode, text) == wanted


@pytest.mark.parametrize(
    ("mode", "text"), [("periodic", ""), ("periodic", "soon"), ("periodic", "5 y"), ("revision", "5m"), ("never", "1")]
)
def test_an_invalid_retention_is_refused_with_the_expected_form(mode: str, text: str) -> None:
    with pytest.raises(ConfigError, match="want"):
        parse_retention(mode, text)
