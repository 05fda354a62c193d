"""The measurement of a replica's delay. ``tests/sim/test_slow_processor.py`` tests its effect on a cluster."""

from __future__ import annotations

import asyncio

from controlplane.base.clock import ManualClock
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage
from controlplane.raft.timeout_stretching import Lateness, Processor, Timeouts


class EarlyClock(ManualClock):
    """Its timers end almost a millisecond early, as those of uvloop can."""

    async def sleep(self, seconds: float) -> None:
        self.advance(seconds - 0.0009)
        await asyncio.sleep(0)


async def test_early_timers_cause_no_negative_delay() -> None:
    """Regression: a message cannot hold a negative delay, so a replica under a quota stopped at its next message."""
    timeouts = Timeouts(0.5, lambda factor: None)
    lateness = Lateness(timeouts, Processor(lambda: 0.0, lambda now_s: 1.0), EarlyClock(), lambda seconds: None)
    measuring = asyncio.create_task(lateness.run(lambda: False, lambda: True))
    for _ in range(20):
        await asyncio.sleep(0)
    measuring.cancel()
    assert timeouts.factor > 1
    assert RaftMessage(delay_ms=timeouts.delay_ms).delay_ms == 0
