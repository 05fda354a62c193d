"""Measures memory for each key, the restart of one member and of all members, and the restore of a snapshot, for
different numbers of 1 KB keys."""

from __future__ import annotations

import signal
import time
from typing import Final

from tools.bench import load
from tools.bench.context import BenchContext
from tools.bench.peers import OURS, PEER, BenchCluster, started

__all__ = ["sizes"]

_VALUE_BYTES: Final = 1_000
#: Up to this size, a restart is so short that it is measured in every round.
_REPEATED_KEYS_MAX: Final = 100_000


async def sizes(context: BenchContext) -> None:
    """Measure one size after another, alternately on new clusters of our store and of the peer.

    Raises:
        RuntimeError: a restarted or restored cluster lacks keys, or the budget was used up before the last size.
    """
    for turn, keys in enumerate(context.settings.sizes):
        if not context.progress.fits(2):
            raise RuntimeError(f"no time was left for {keys:,} keys")
        for kind in (OURS, PEER) if turn % 2 == 0 else (PEER, OURS):
            context.step(f"{keys:,} keys: {kind}")
            async with started(kind, context.folder / f"keys-{keys}", context.port_base) as peer:
                await _size(context, peer, keys)


async def _size(context: BenchContext, peer: BenchCluster, keys: int) -> None:
    what = f"{keys:,} keys of 1 KB"
    empty = peer.memory_bytes()
    begin = time.perf_counter()
    await load.fill(peer.clients, keys, _VALUE_BYTES)
    rate = keys / (time.perf_counter() - begin)
    context.note(peer, f"{what}: written in transactions of 100", rate, "keys/s", more_is_better=True)
    per_key = (peer.memory_bytes() - empty) / len(peer.clients) / keys
    context.note(peer, f"{what}: memory per key and member", per_key, "bytes")
    for _ in range(context.settings.rounds if keys <= _REPEATED_KEYS_MAX else 1):
        context.note(peer, f"{what}: one killed, restarted, first write through it", await _restart_one(peer), "s")
    if not context.settings.goals:
        context.note(
            peer, f"{what}: one killed, restarted, first write that needs it", await _restart_needed(peer), "s"
        )
    context.note(peer, f"{what}: all killed, restarted, first write", await _restart(peer), "s")
    await peer.whole()
    if not context.settings.goals:
        context.note(peer, f"{what}: disks lost, restored, first write", await _restore(peer), "s")
        await peer.whole()
    found = await load.count(peer.clients[0], b"fill/")
    if found != keys:
        raise RuntimeError(f"{peer.kind} has {found:,} of {keys:,} keys in the end")


async def _restart_one(peer: BenchCluster) -> float:
    """Kill a follower. Return the seconds from its start to the first write through it."""
    leader = await peer.leader()
    one = next(name for name in peer.endpoints if name != leader)
    peer.signal(one, signal.SIGKILL)
    await peer.gone(one)
    begin = time.perf_counter()
    await peer.restart(one)
    return time.perf_counter() - begin


async def _restart_needed(peer: BenchCluster) -> float:
    """Kill both followers. Return the seconds from the start of one to the first write, which needs it."""
    leader = await peer.leader()
    one, another = (name for name in peer.endpoints if name != leader)
    for name in (one, another):
        peer.signal(name, signal.SIGKILL)
        await peer.gone(name)
    begin = time.perf_counter()
    await peer.restart(one, via=leader)
    counted_s = time.perf_counter() - begin
    await peer.restart(another)
    return counted_s


async def _restart(peer: BenchCluster) -> float:
    for name in peer.endpoints:
        peer.signal(name, signal.SIGKILL)
    for name in peer.endpoints:
        await peer.gone(name)
    return await peer.start()


async def _restore(peer: BenchCluster) -> float:
    """Save a snapshot, kill all members, delete their disks and restore them. Return the seconds from the loss to the
    first write."""
    file = peer.cluster.root / "bench.snapshot"
    await peer.save_snapshot(file)
    for name in peer.endpoints:
        peer.signal(name, signal.SIGKILL)
    for name in peer.endpoints:
        await peer.gone(name)
        peer.wipe(name)
    begin = time.perf_counter()
    await peer.restore_snapshot(file)
    await peer.start()
    taken = time.perf_counter() - begin
    file.unlink()
    return taken
