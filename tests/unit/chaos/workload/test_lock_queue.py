"""The clients that wait in the server's queue for a lock."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc

from chaos.workload.lock_queue import LockWaiter
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.client.etcd_client import Acknowledged
from controlplane.pb.etcd import v3lock_pb2


def channel(call: AsyncMock) -> Mock:
    return Mock(unary_unary=Mock(return_value=call))


async def test_a_holder_unlocks_although_the_pool_has_closed_its_channel() -> None:
    """Regression: a replica stopped while the lock was held, and "Channel is closed" ended the whole run."""
    stopping = asyncio.Event()
    old = AsyncMock(side_effect=[v3lock_pb2.LockResponse(key=b"lock/1"), grpc.aio.UsageError("Channel is closed.")])
    requests = []

    async def answer(request: Any) -> None:
        requests.append(request)
        stopping.set()
        await asyncio.Event().wait()

    client = Mock(lease_grant=AsyncMock(return_value=Acknowledged(1, None, "r1")))
    client.pool.channel.side_effect = [channel(old), channel(AsyncMock(side_effect=answer))]
    await LockWaiter(1, "lock", client, Mock(), SystemClock(), SeededRand(1)).run(stopping)
    assert requests == [v3lock_pb2.UnlockRequest(key=b"lock/1")]
