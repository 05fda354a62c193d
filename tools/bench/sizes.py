"""Measures the memory for each key and the restart of a member, for different numbers of 1 KB keys."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from tools.bench import load
from tools.bench.apiserver import ApiFront
from tools.bench.context import BenchContext
from tools.bench.peers import PEER, BenchCluster

__all__ = ["sizes"]

_VALUE_BYTES: Final = 1_000
#: Time for the work that follows a load or a restart.
_SETTLE_S: Final = 1.0


async def sizes(context: BenchContext) -> None:
    """Fill a new cluster of each store, and restart a follower of each in turn.

    Raises:
        RuntimeError: a restarted member lacks keys.
    """
    for keys in context.settings.sizes:
        what = f"{keys:,} keys of 1 KB"
        async with context.stores() as stores:
            for peer in stores:
                context.step(f"writing {what}: {peer.kind}")
                await _fill(context, peer, keys, what)
            for peer in context.turns(stores):
                context.step(f"restart with {what}: {peer.kind}")
                await asyncio.sleep(_SETTLE_S)
                await _restart_follower(context, peer, keys, what)


async def _fill(context: BenchContext, peer: BenchCluster, keys: int, what: str) -> None:
    empty_bytes, began_s = peer.memory_bytes(), time.perf_counter()
    await load.fill(peer.clients, keys, _VALUE_BYTES)
    rate = keys / (time.perf_counter() - began_s)
    context.note(peer, f"{what}: written in transactions of 100", rate, "keys/s", more_is_better=True)
    per_key = (peer.memory_bytes() - empty_bytes) / len(peer.clients) / keys
    context.note(peer, f"{what}: memory per key and member", per_key, "bytes")


async def _restart_follower(context: BenchContext, peer: BenchCluster, keys: int, what: str) -> None:
    """Kill a follower. Note the time from its start to its first write, and to its first answer in Kubernetes' API."""
    leader = await peer.leader()
    follower = next(name for name in peer.endpoints if name != leader)
    await peer.kill(follower)
    began_s = time.perf_counter()
    await peer.restart(follower)
    context.note(peer, f"{what}: restart of a member", time.perf_counter() - began_s, "s")
    if peer.kind != PEER:
        await ApiFront(peer, (peer.endpoints[follower],)).read("/api/v1/namespaces")
        context.note(peer, f"{what}: until its Kubernetes API answers", time.perf_counter() - began_s, "s")
    if (found := await load.count(peer.endpoints[follower], b"fill/")) != keys:
        raise RuntimeError(f"{follower} has {found:,} of {keys:,} keys after its restart")
