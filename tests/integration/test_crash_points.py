"""A real process is killed at every failpoint while clients write, and no acknowledged write is ever lost.

One cluster of three goes through all failpoints, so each kill happens in the state that the earlier ones have left.
"""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.failpoints import FAILPOINTS
from controlplane.recovery import quarantine
from tests.integration.crash_points_support import (
    _PATIENCE_S,
    Cluster,
    DiedError,
    Member,
)

#: A replica that misses this number of log entries can only catch up by a snapshot (see CONFIG in crash_replica.py).
_MISSED_WRITES = 300


async def at_start(cluster: Cluster, victim: Member, failpoint: str) -> None:
    """Failpoints while the data on the disk is opened."""
    await victim.kill()
    await victim.start(failpoint)


async def far_behind(cluster: Cluster, victim: Member, failpoint: str) -> None:
    """Failpoints while a replica receives a snapshot from the leader."""
    await victim.kill()
    others = [member for member in cluster.members if member is not victim]
    leader = await cluster.leader(others)
    for _ in range(_MISSED_WRITES // 4):
        await asyncio.gather(*(cluster.put(leader) for _ in range(2)))
    # On a busy machine, their own snapshots may come too late to drop the entries that the victim has missed.
    await asyncio.gather(*(member.ask("cut") for member in others))
    await victim.start(failpoint)


async def at_an_election(cluster: Cluster, victim: Member, failpoint: str) -> None:
    """Failpoints during an election: the victim's leader dies."""
    while (leader := await cluster.leader(cluster.members)) is victim:
        # The victim leads. After a restart, it follows the new leader, and votes when that one dies.
        await victim.kill()
        await cluster.leader([member for member in cluster.members if member is not victim])
        await victim.start()
        await cluster.converge()
    await victim.ask("arm", spec=failpoint)
    await leader.kill()
    await leader.start()


async def under_writes(cluster: Cluster, victim: Member, failpoint: str) -> None:
    """Failpoints that writes reach."""
    await victim.ask("arm", spec=failpoint)


async def at_the_first_start(cluster: Cluster, victim: Member, failpoint: str) -> None:
    """Failpoints while a cluster is founded on empty disks."""
    await victim.start(failpoint)


async def condemned(cluster: Cluster, victim: Member, failpoint: str) -> None:
    """Failpoints while a data directory is marked as unusable."""
    await victim.ask("arm", spec=failpoint)
    with pytest.raises(DiedError):
        await victim.ask("condemn")


#: These replicas have a log and a state, but no scheduler. ``test_lost_quorum.py`` covers the failpoints of a recovery.
STEPS = tuple(name for name in FAILPOINTS if not name.startswith(("bind.", "recover.")))


def provocation(name: str) -> Any:
    if name.startswith("founding."):
        return at_the_first_start
    if name.startswith("quarantine."):
        return condemned
    if name.startswith("wal.open."):
        return at_start
    if name.startswith(("snapshot.receive.", "snapshot.install.")):
        return far_behind
    if name.startswith("term."):
        return at_an_election
    return under_writes


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.provokes("CorruptStateError: .*condemned by the test")
async def test_a_kill_at_every_failpoint_loses_nothing_acknowledged(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    first = cluster.members[0]
    founding = [name for name in STEPS if name.startswith("founding.")]
    try:
        for name in founding:
            await killed_at(cluster, first, name)
        for member in cluster.members:
            await member.start()
        await cluster.leader(cluster.members)
        for turn, name in enumerate(name for name in STEPS if name not in founding):
            victim = cluster.members[turn % 3]
            if name == "raft.ahead.after":
                # the entries of a leader reach other replicas before its own disk
                victim = await cluster.leader(cluster.members)
            await killed_at(cluster, victim, name)
            await victim.start()
            if quarantine.reason(victim.data_dir) is not None:
                assert await victim.ended() == 1, f"{name}: it started from a directory that is marked"
                assert "condemned by the test" in victim.log.read_text()
                quarantine.lift(victim.data_dir)
                await victim.start()
            await cluster.converge()
            await cluster.lose_nothing()
        logs = "".join(member.log.read_text() for member in cluster.members)
        assert "snapshot transfer resumed" in logs, "a half-received snapshot was begun anew after the restart"
        assert "condemned by the test" in logs
        assert len(cluster.acknowledged) > len(STEPS)
    finally:
        for member in cluster.members:
            await member.kill()


async def killed_at(cluster: Cluster, victim: Member, name: str) -> None:
    """Let the victim reach a failpoint while the others write, and wait until it has died there."""
    # The transfer stops in the middle, so that the replica can resume it.
    spec = f"{name}=kill" + ("@3" if name == "snapshot.receive.write.after" else "")
    await provocation(name)(cluster, victim, spec)
    async with cluster.writing():
        try:
            async with asyncio.timeout(_PATIENCE_S):
                code = await victim.ended()
        except TimeoutError:
            raise AssertionError(f"{name} was not met in {_PATIENCE_S:g} s of writes") from None
    assert code == -signal.SIGKILL, f"{name}: {victim.name} ended with {code}: {victim.log.read_text()[-2000:]}"
    assert f"failpoint kills this process name={name}" in victim.log.read_text()
