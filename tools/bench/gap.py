"""Measures the longest time without an acknowledged write during a fault, with one writer for each of the three
members."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Final

from chaos.flood.h2client import H2Client, connect
from controlplane.pb.etcd import rpc_pb2
from tools.bench.peers import PUT

__all__ = ["longest_gap"]

#: A fault is observed for at least ``_WATCH_MIN_S``. The observation ends when all gaps of the last ``_STEADY_S``
#: seconds are shorter than ``_STEADY_GAP_S``.
_WATCH_MIN_S: Final = 2.0
_STEADY_S: Final = 1.0
_STEADY_GAP_S: Final = 0.25
#: A fault waits for this number of acknowledged writes.
_WRITES_BEFORE: Final = 10


async def longest_gap(
    endpoints: Sequence[str], strike: Callable[[], object], before_s: float = 0.7, max_s: float = 12.0
) -> float:
    """Inject a fault with ``strike`` and return the longest time between two acknowledged writes of any writer, in
    seconds.

    There is one writer for each endpoint. Each writes again as soon as its last write was answered, or after 0.25 s.
    The fault is injected after ``before_s``. The observation ends when writes have been steady for a second. It lasts
    at least ``_WATCH_MIN_S`` and at most ``max_s`` after the fault.
    """
    acknowledged: list[float] = []
    stop = asyncio.Event()
    tasks = [asyncio.create_task(_write_on(endpoint, i, acknowledged, stop)) for i, endpoint in enumerate(endpoints)]
    try:
        await asyncio.sleep(before_s)
        end = time.perf_counter() + max_s
        while len(acknowledged) < _WRITES_BEFORE:
            if time.perf_counter() > end:
                raise RuntimeError("too few writes before the fault, so this trial measured nothing")
            await asyncio.sleep(0.05)
        struck = time.perf_counter()
        result = strike()
        if asyncio.iscoroutine(result):
            await result
        while not _steady(acknowledged, struck) and time.perf_counter() < struck + max_s:
            await asyncio.sleep(0.05)
        end = time.perf_counter()
    finally:
        stop.set()
        await asyncio.gather(*tasks)
    before = [t for t in acknowledged if t <= struck]
    times = [before[-1], *(t for t in acknowledged if struck < t <= end), end]
    return max(later - earlier for earlier, later in itertools.pairwise(times))


async def _write_on(endpoint: str, who: int, acknowledged: list[float], stop: asyncio.Event) -> None:
    """Write repeatedly, one write at a time, and record the time of each acknowledgement."""
    client: H2Client | None = None
    key, n = b"bench/gap/%d" % who, 0
    while not stop.is_set():
        try:
            # The timeout is much longer than a write takes on a healthy cluster, like that of a real client.
            async with asyncio.timeout(0.25):
                if client is None or client.closed.done():
                    client = await connect(endpoint)
                n += 1
                await client.unary(PUT, rpc_pb2.PutRequest(key=key, value=b"%d" % n).SerializeToString())
            acknowledged.append(time.perf_counter())
        except Exception:  # noqa: BLE001 - any error means that the write was not acknowledged
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.002)
    if client is not None:
        client.close()


def _steady(acknowledged: Sequence[float], struck: float) -> bool:
    """Report whether the effect of the fault has ended: the minimum time has passed, and there was no long gap in the
    last second."""
    now = time.perf_counter()
    if now - struck < _WATCH_MIN_S:
        return False
    recent = list(itertools.takewhile(lambda t: t > now - _STEADY_S, reversed(acknowledged)))
    times = [now, *recent, now - _STEADY_S]
    return max(later - earlier for later, earlier in itertools.pairwise(times)) < _STEADY_GAP_S
