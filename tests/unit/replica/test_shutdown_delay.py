"""A replica with a shutdown delay leaves the endpoints of the Service ``kubernetes`` while it still serves."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.base.processes.options import split_address
from controlplane.base.processes.signals import STOP_S
from controlplane.replica.api_replicas import CHANNEL
from controlplane.testing.replicas import InProcessReplicas
from controlplane.transport.h2.connection import STOPPING
from controlplane.transport.h2.frames import PREFACE, FrameKind, frame
from tests.unit.rest.server_support import MAPS, Site, config_map


@pytest.mark.slow
@pytest.mark.parametrize(("size", "stays"), [(1, True), (2, False)])
async def test_a_replica_withdraws_before_it_stops_unless_it_is_alone(tmp_path: Path, size: int, stays: bool) -> None:
    """Regression: the kernel sent connections of pods to a replica that had just closed its port for an upgrade."""
    replicas = InProcessReplicas(size, tmp_path, clock=SystemClock(), agents=None, shutdown_delay_ms=1)
    await replicas.start()
    try:
        app, stop = replicas.running["r1"].app, asyncio.Event()
        stop.set()
        await app.wait(stop)
        if stays:
            await app.group.call("r1", CHANNEL, b"", timeout_ms=60_000)
        else:
            with pytest.raises(StatusError, match="stopping"):
                await app.group.call("r1", CHANNEL, b"", timeout_ms=60_000)
    finally:
        await replicas.stop()


@pytest.mark.slow
async def test_a_stopping_replica_sends_clients_away_and_finishes_their_writes(tmp_path: Path) -> None:
    """Regression: the store stopped before clients were told to leave, so their writes failed."""
    replicas = InProcessReplicas(2, tmp_path, clock=SystemClock(), agents=None, shutdown_delay_ms=1)
    await replicas.start()
    app, stop = replicas.running["r1"].app, asyncio.Event()
    address = app._config.listen_client or app._config.me.client
    reader, writer = await asyncio.open_connection(*split_address(address))
    writer.write(PREFACE + frame(FrameKind.SETTINGS, 0, 0))
    waiting = asyncio.create_task(app.wait(stop))

    async def body() -> AsyncIterator[bytes]:
        yield b" "
        stop.set()
        await reader.readuntil(STOPPING.encode())  # the text of the GOAWAY
        await asyncio.wait({waiting}, timeout=0.6)
        assert not waiting.done()
        yield json.dumps(config_map("late")).encode()

    try:
        async with asyncio.timeout(60), aiohttp.ClientSession(f"http://{address}") as http:
            await app.wait_synced()
            async with http.post(MAPS, data=body(), headers={"Content-Type": "application/json"}) as answer:
                assert answer.status == 201
            await waiting
    finally:
        writer.close()
        await replicas.stop()


@pytest.mark.slow
@pytest.mark.parametrize(("delay_s", "grace_s"), [(3, 0), (10, 0), (3, 60)])
async def test_open_requests_leave_a_replica_the_time_to_stop(tmp_path: Path, delay_s: int, grace_s: int) -> None:
    """Regression: a new watch delayed the stop until the process was ended by force, without a handover."""
    times = {"shutdown_delay_ms": delay_s * 1000, "shutdown_grace_ms": grace_s * 1000}
    replicas = InProcessReplicas(2, tmp_path, clock=SystemClock(), agents=None, **times)
    await replicas.start()
    app, stop, watches = replicas.running["r1"].app, asyncio.Event(), []

    class SkippingClock(SystemClock):
        now_s = 0.0

        def monotonic(self) -> float:
            return self.now_s

        async def sleep(self, seconds: float) -> None:
            self.now_s += seconds
            if not watches:
                watches.append(await http.get(f"{MAPS}?watch=1"))

    try:
        async with aiohttp.ClientSession(f"http://{app._config.listen_client or app._config.me.client}") as http:
            await app.wait_synced()
            app._clock = app._kubernetes._clock = clock = SkippingClock()
            stop.set()
            await app.wait(stop)
            assert delay_s <= clock.now_s - grace_s < STOP_S - 4
    finally:
        await replicas.stop()


async def test_draining_ends_old_watches_without_an_error() -> None:
    async with Site() as site, site.http.get(site.url(f"{MAPS}?watch=1")) as watch, asyncio.timeout(60):
        await site.api.drain(0, limit_s=600)
        assert await watch.read() == b""
