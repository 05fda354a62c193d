"""Combines the periodic reads of a machine. Each request wakes this process and all replicas of an idle cluster."""

from __future__ import annotations

import asyncio
from typing import Final

from controlplane.base.clock import Clock
from controlplane.client.etcd_client import EtcdClient, Outcome
from controlplane.pb.etcd import rpc_pb2

__all__ = ["PolledKeys"]

#: Shorter than the period of every caller, so that each round gets a new answer.
_SHARED_S: Final = 0.25


class PolledKeys:
    """Reads a few fixed prefixes in one request. An answer may lack the writes of the last quarter of a second."""

    def __init__(self, client: EtcdClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._answers: dict[bytes, rpc_pb2.RangeResponse] = {}
        self._asked_s = 0.0
        self._turn = asyncio.Lock()

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        """Return the keys with this prefix. A request also reads all prefixes of earlier calls. Raises ApiError."""
        async with self._turn:
            now_s = self._clock.monotonic()
            if prefix not in self._answers or now_s - self._asked_s >= _SHARED_S:
                self._answers = await self._client.get_prefixes(sorted({*self._answers, prefix}))
                self._asked_s = now_s
            return self._answers[prefix]

    async def put(self, key: bytes, value: bytes, *, lease: int = 0) -> Outcome[rpc_pb2.PutResponse]:
        return await self._client.put(key, value, lease=lease)
