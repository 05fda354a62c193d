"""Replicas compare their clocks."""

from __future__ import annotations

from prometheus_client import CollectorRegistry

from controlplane.base.clock import ManualClock
from controlplane.replica.backend import PeerClocks
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft


async def test_a_clock_an_hour_ahead_is_a_metric_and_one_out_of_reach_is_none() -> None:
    """Regression: a clock that was wrong by an hour looked like an expired certificate."""
    ours, theirs = ManualClock(), ManualClock()
    theirs.advance(3600)
    r1 = FakeRaft(Store())
    r2 = FakeRaft(Store(), name="r2", join=r1)
    FakeRaft(Store(), name="r3", join=r1)  # this replica is too old to know the request
    clocks = PeerClocks(r1, ours)
    PeerClocks(r2, theirs)
    registry = CollectorRegistry()
    registry.register(clocks)

    def shown(peer: str) -> float | None:
        return registry.get_sample_value("quarterdeck_peer_clock_difference_seconds", {"peer": peer})

    await clocks.compare()
    assert (shown("r2"), shown("r3"), shown("r1")) == (3600, None, None)
    r2.reachable = False
    await clocks.compare()
    assert shown("r2") is None
