"""An overloaded replica gets the same treatment from a simulated agent as from a real one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from controlplane.client.grpc_client import GrpcClient
from controlplane.pb.quarterdeck.v1.api_pb2 import CreateTokenRequest
from controlplane.transport.interceptors import PUSHBACK_KEY
from tools.bench.agent_traffic import BusyAgent

pytestmark = pytest.mark.slow


@asynccontextmanager
async def replica(calls: list[tuple[str, float, float]], *, is_overloaded: bool) -> AsyncIterator[str]:
    """Serve tokens, and note the endpoint, the time and the deadline of each call."""

    async def create_token(_request: bytes, context: Any) -> bytes:
        calls.append((endpoint, time.monotonic(), context.time_remaining()))
        if is_overloaded:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "too many requests", ((PUSHBACK_KEY, "1000"),))
        return b""

    methods = {"CreateToken": grpc.unary_unary_rpc_method_handler(create_token)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("quarterdeck.v1.Resources", methods)])
    endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield endpoint
    finally:
        await server.stop(None)


async def real(endpoints: list[str]) -> None:
    async with GrpcClient(endpoints, first=endpoints[0]) as client:
        for _ in range(2):
            await client.create_token(CreateTokenRequest())


async def simulated(endpoints: list[str]) -> None:
    agent = BusyAgent("twin", endpoints, None)
    agent._current = endpoints[0]
    agent._connected.set()
    for _ in range(2):
        await agent._call("CreateToken", CreateTokenRequest())
    for client in agent._clients.values():
        client.close()
    await asyncio.wait([client.closed for client in agent._clients.values()])


@pytest.mark.parametrize("agent", [real, simulated])
async def test_an_agent_pauses_as_asked_and_then_stays_with_another_replica(agent) -> None:
    calls: list[tuple[str, float, float]] = []
    async with replica(calls, is_overloaded=True) as busy, replica(calls, is_overloaded=False) as free:
        await agent([busy, free])
    endpoints, times_s, deadlines_s = zip(*calls, strict=True)
    assert endpoints == (busy, free, free)
    assert times_s[1] - times_s[0] >= 0.99
    assert deadlines_s[0] <= 1.1
