"""A member that has lost its log never votes again under its old identity, whoever restarts meanwhile."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError, RemovedError
from controlplane.raft.replica import Replica
from tests.unit.raft.replica_support import Cluster


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path, 3)
    try:
        yield made
    finally:
        await made.stop_all()


async def found(cluster: Cluster) -> None:
    await asyncio.gather(*(cluster.start(name) for name in cluster.names))
    await cluster.whole()
    await cluster.put("r1", b"first")


async def is_refused(cluster: Cluster, replica: Replica) -> bool:
    """Wait until the replica has stopped, or knows a leader that it has helped to elect."""
    await cluster.until(lambda: replica.failed.done() or cluster.leader())
    return replica.failed.done() and isinstance(replica.failed.result(), RemovedError)


async def lose_log_of_r2(cluster: Cluster, lost: tuple[str, ...]) -> None:
    """Stop all replicas after a write that only r1 and r2 have, and empty the directory of r2."""
    await found(cluster)
    await cluster.stop("r3")
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"acknowledged")
    await cluster.stop("r1")
    await cluster.stop("r2")
    for name in lost:
        shutil.rmtree(cluster.root / "r2" / name, ignore_errors=True)


@pytest.mark.parametrize("lost", [(".",), ("wal", "snapshots")], ids=["directory", "log"])
async def test_a_restarted_peer_refuses_a_member_that_has_lost_its_log(cluster: Cluster, lost: tuple[str, ...]) -> None:
    """Regression: after a power cut, the empty replica elected a leader that lacked an acknowledged write."""
    await lose_log_of_r2(cluster, lost)
    await cluster.start("r3")
    assert await is_refused(cluster, await cluster.start("r2"))


async def test_an_empty_member_is_refused_although_its_first_start_met_no_peer(cluster: Cluster) -> None:
    await lose_log_of_r2(cluster, (".",))
    await cluster.start("r2")
    await cluster.stop("r2")
    await cluster.start("r3")
    assert await is_refused(cluster, await cluster.start("r2"))


async def test_a_refused_member_does_not_start_again(cluster: Cluster) -> None:
    """Regression: the refused start had created a log, so the next start, as by systemd, was accepted."""
    await found(cluster)
    await cluster.stop("r2")
    shutil.rmtree(cluster.root / "r2")
    async with asyncio.timeout(60):
        await (await cluster.start("r2")).failed
    await cluster.stop("r2")
    with pytest.raises(ConfigError, match=r"superseded: .* lost its log"):
        await cluster.start("r2")


async def test_a_founder_may_restart_before_the_first_election(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 5)
    try:
        for name in ("r1", "r2"):
            await cluster.start(name)
        await cluster.until(lambda: len((tmp_path / "r1" / "first-epochs").read_text().splitlines()) == 2)
        await cluster.stop("r2")
        restarted = await cluster.start("r2")
        await cluster.start("r3")
        assert not await is_refused(cluster, restarted)
    finally:
        await cluster.stop_all()


async def test_a_founder_may_start_long_after_the_others(cluster: Cluster) -> None:
    for name in ("r1", "r2"):
        await cluster.start(name)
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"first")
    await cluster.stop("r1")
    await cluster.stop("r2")
    await cluster.start("r2")
    assert not await is_refused(cluster, await cluster.start("r3"))
