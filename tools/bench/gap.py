"""Measures the longest time without an acknowledged write during a fault, with one writer for each of the three
members."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

from controlplane.client.etcd_client import Acknowledged, Outcome, Unknown
from controlplane.pb.etcd import rpc_pb2
from tools.harness.cluster import PUT
from tools.harness.h2client import CallFailedError, H2Client, connect
from tools.harness.writer import TimedWriter

__all__ = ["longest_gap"]

#: A fault is observed for at least ``_WATCH_MIN_S``. The observation ends when all gaps of the last ``_STEADY_S``
#: seconds are shorter than ``_STEADY_GAP_S``.
_WATCH_MIN_S: Final = 2.0
_STEADY_S: Final = 1.0
_STEADY_GAP_S: Final = 0.25
#: A fault waits for this number of acknowledged writes.
_WRITES_BEFORE: Final = 10
#: The timeout is much longer than a write takes on a healthy cluster, like that of a real client.
_TIMEOUT_S: Final = 0.25


async def longest_gap(
    endpoints: Sequence[str], strike: Callable[[], object], before_s: float = 0.7, max_s: float = 12.0
) -> float:
    """Inject a fault with ``strike`` and return the longest time between two acknowledged writes of any writer, in
    seconds.

    There is one writer for each endpoint. Each writes again as soon as its last write was answered, or after 0.25 s.
    The fault is injected after ``before_s``. The observation ends when writes have been steady for a second. It lasts
    at least ``_WATCH_MIN_S`` and at most ``max_s`` after the fault.
    """
    clients = [_MemberClient(endpoint) for endpoint in endpoints]
    async with TimedWriter(clients, b"bench/gap/", pause_s=0.002, retry_s=0.005, overwrite=True) as writer:
        await asyncio.sleep(before_s)
        await writer.more(_WRITES_BEFORE - len(writer.acknowledged), timeout_s=max_s)
        last_s, struck_s = writer.acknowledged[-1].ended_s, time.monotonic()
        result = strike()
        if asyncio.iscoroutine(result):
            await result
        while (now_s := time.monotonic()) < struck_s + max_s:
            if now_s >= struck_s + _WATCH_MIN_S and writer.longest_gap_s(now_s - _STEADY_S, now_s) < _STEADY_GAP_S:
                break
            await asyncio.sleep(0.05)
    return writer.longest_gap_s(last_s, now_s)


class _MemberClient:
    """A client of one member. It makes one attempt for each write, and treats our store and etcd alike."""

    def __init__(self, endpoint: str) -> None:
        self._endpoint = endpoint
        self._client: H2Client | None = None

    async def put(self, key: bytes, value: bytes) -> Outcome[rpc_pb2.PutResponse]:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                if self._client is None or self._client.closed.done():
                    self._client = await connect(self._endpoint)
                answer = await self._client.unary(PUT, rpc_pb2.PutRequest(key=key, value=value).SerializeToString())
        except (OSError, CallFailedError) as error:  # TimeoutError is an OSError
            return Unknown(repr(error), self._endpoint)
        response = rpc_pb2.PutResponse.FromString(answer)
        return Acknowledged(response.header.revision, response, self._endpoint)

    async def close(self) -> None:
        if self._client is not None:
            self._client.close()
