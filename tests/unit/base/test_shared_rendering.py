"""Concurrent scrapes share one rendering."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.exposition import SharedRendering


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
