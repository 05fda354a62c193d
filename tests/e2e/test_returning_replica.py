"""A replica that restarts refuses clients until it can answer them at once, so that they use the other replicas."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from controlplane.base.processes.options import split_address
from tests.e2e.support import PATIENCE_S
from tools.bench.apiserver import of_replicas, working
from tools.bench.peers import OURS, started

pytestmark = pytest.mark.long

PORT_BASE = 30650


async def first_connection(endpoint: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                return await asyncio.open_connection(*split_address(endpoint))
            except ConnectionRefusedError:
                await asyncio.sleep(0.002)


async def test_the_first_client_of_a_restarted_follower_finds_its_caches_filled(tmp_path: Path) -> None:
    """Regression: in a large cluster, writes waited for 1.4 s when a killed replica returned."""
    async with started(OURS, tmp_path, PORT_BASE) as ours:
        await working(of_replicas(ours))
        follower = min(set(ours.endpoints) - {await ours.leader()})
        await ours.kill(follower)
        ours.cluster.start(follower)
        reader, writer = await first_connection(ours.endpoints[follower])
        writer.write(b"GET /readyz/caches HTTP/1.1\r\nHost: replica\r\nConnection: close\r\n\r\n")
        answer = await reader.read()
        writer.close()
        assert answer.startswith(b"HTTP/1.1 200"), answer
