"""Concurrent scrapes share one rendering."""

from __future__ import annotations

import asyncio
import time

import pytest

from controlplane.transport.ports import exposition
from controlplane.transport.ports.exposition import SharedRendering


async def test_scrapes_share_the_next_rendering_and_survive_a_cancelled_scrape() -> None:
    began, release, renderings = asyncio.Event(), asyncio.Event(), []

    async def render() -> bytes:
        renderings.append(b"%d" % len(renderings))
        began.set()
        await release.wait()
        return renderings[-1]

    shared = SharedRendering(render)
    first = asyncio.ensure_future(shared.next())
    await began.wait()
    impatient, *later = (asyncio.ensure_future(shared.next()) for _ in range(100))
    await asyncio.sleep(0)
    impatient.cancel()
    release.set()
    assert await asyncio.gather(first, *later) == [b"0"] + [b"1"] * 99
    assert len(renderings) == 2


async def test_a_failed_rendering_fails_only_its_own_scrapes() -> None:
    results = [b"text"]

    async def render() -> bytes:
        return results.pop(1)

    shared = SharedRendering(render)
    with pytest.raises(IndexError):
        await shared.next()
    results.append(b"again")
    assert await shared.next() == b"again"


@pytest.mark.parametrize(
    ("took_s", "processor_s", "rest_s"),
    [(0.5, 0.02, 0.3), (0.1, 0.001, 0.4), (0.5, 0.5, 1)],
    ids=["a busy computer", "the manager does the work", "a large cluster"],
)
async def test_only_own_work_delays_the_scrape_of_the_next_second(monkeypatch, took_s, processor_s, rest_s) -> None:
    """Regression: a replica rested for four times its wait for a core, so Prometheus showed it as down."""
    renderings, rests = [], []

    async def render() -> bytes:
        renderings.append(b"text")
        return renderings[-1]

    async def sleep(seconds: float) -> None:
        rests.append(seconds)

    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "time", lambda: took_s * len(renderings))
        patch.setattr(time, "thread_time", lambda: processor_s * len(renderings))
        patch.setattr(asyncio, "sleep", sleep)
        shared = SharedRendering(render)
        await shared.next()
        await shared.next()
    assert rests == pytest.approx([0, rest_s])


@pytest.mark.parametrize(("age_s_max", "wanted"), [(3600, b"old"), (-1, b"new")])
async def test_an_impatient_scrape_gets_the_latest_rendering_only_if_that_is_recent(monkeypatch, age_s_max, wanted):
    monkeypatch.setattr(exposition, "_AGE_S_MAX", age_s_max)
    texts = asyncio.Queue()
    shared = SharedRendering(texts.get)
    texts.put_nowait(b"old")
    assert await shared.next(0) == b"old"
    scrape = asyncio.create_task(shared.next(0))
    for _ in range(10):
        await asyncio.sleep(0)
    texts.put_nowait(b"new")
    assert await scrape == wanted
    await shared.stop()
