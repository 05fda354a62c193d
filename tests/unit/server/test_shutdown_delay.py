"""A replica with a shutdown delay leaves the endpoints of the Service ``kubernetes`` while it still serves."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.server.api_replicas import CHANNEL
from controlplane.testing.replicas import InProcessReplicas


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
