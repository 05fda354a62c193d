"""Clusters that the benchmark starts."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from tools.bench.peers import OURS, BenchCluster


async def test_a_member_that_was_being_started_when_ctrl_c_came_is_known_to_whoever_stops_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = BenchCluster(OURS, tmp_path, 30_900)
    begun, go_on = threading.Event(), threading.Event()
    started: list[str] = []

    def start(name: str) -> None:
        begun.set()
        assert go_on.wait(60)
        started.append(name)

    monkeypatch.setattr(peer.cluster, "start", start)
    starting = asyncio.create_task(peer.start())
    assert await asyncio.to_thread(begun.wait, 60)
    starting.cancel()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not starting.done()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert started == ["r1"]


async def test_a_cancelled_stop_still_removes_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, stopped = BenchCluster(OURS, tmp_path, 30_900), []
    monkeypatch.setattr(peer.cluster, "down", lambda: stopped.append(True))
    assert peer.cluster.root.exists()
    stopping = asyncio.create_task(peer.remove())
    await asyncio.sleep(0)
    stopping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await stopping
    assert stopped
    assert not peer.cluster.root.exists()
