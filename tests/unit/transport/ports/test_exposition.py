"""The text of /metrics, which is written in parts."""

from __future__ import annotations

import asyncio

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, Summary, generate_latest

from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.transport.ports import exposition
from controlplane.transport.ports.exposition import metrics_text


def many(series: int) -> CollectorRegistry:
    """A registry with one metric of each type, and a gauge with this number of series."""
    registry = CollectorRegistry()
    gauge = Gauge("of_nodes", "Two\nlines, and a \\.", ["node"], registry=registry)
    for number in range(series):
        gauge.labels(f'n"{number}\n').set(number)
    Gauge("unused", "No series.", ["node"], registry=registry)
    Counter("writes", "Writes.", registry=registry).inc()
    Histogram("seconds", "Seconds.", ["verb"], registry=registry).labels("GET").observe(1)
    Summary("size", "Sizes.", registry=registry).observe(2)
    Info("build", "Build.", registry=registry).info({"version": "1"})
    return registry


async def test_it_is_the_text_that_prometheus_client_makes() -> None:
    for series in (0, 1, 250, 251, 1_000):
        registry = many(series)
        assert await metrics_text(registry) == generate_latest(registry)


async def test_others_have_their_turns_while_thousands_of_series_are_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each scrape of a leader with 2,000 nodes blocked its event loop for half a second."""
    monkeypatch.setattr(CooperativeLoop, "are_over", True)  # each part takes a whole slice, on a machine of any speed
    turns, turns_with_parts = 0, set()

    def format_part(part: CollectorRegistry) -> bytes:
        turns_with_parts.add(turns)
        return generate_latest(part)

    monkeypatch.setattr(exposition, "generate_latest", format_part)

    async def other() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    running = asyncio.create_task(other())
    await metrics_text(many(5_000))
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert len(turns_with_parts) >= 15
