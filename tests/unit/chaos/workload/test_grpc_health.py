"""A ``grpc://`` URL is good if the health service says so, or if the server has no such service."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from chaos.cluster.target import TargetUrl
from chaos.workload.urls import UrlUser
from controlplane.base.clock import SystemClock


class Health(health_pb2_grpc.HealthServicer):
    """Answers with the status or the error code that the request has as the name of its service."""

    async def Check(self, request, context):
        if request.service in grpc.StatusCode.__members__:
            await context.abort(grpc.StatusCode[request.service], "as requested")
        return health_pb2.HealthCheckResponse(status=request.service)


@asynccontextmanager
async def health_server() -> AsyncIterator[int]:
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(Health(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def failure_at(port: int, service: str = "") -> str:
    return await UrlUser(TargetUrl(f"grpc://127.0.0.1:{port}/{service}"), None, SystemClock(), 30).failure()


@pytest.mark.parametrize(
    ("service", "failure"),
    [
        ("SERVING", ""),
        ("UNIMPLEMENTED", ""),
        ("NOT_SERVING", "gRPC status NOT_SERVING"),
        ("UNAVAILABLE", "gRPC status 14"),
    ],
)
async def test_the_answer_of_the_health_service_decides(service: str, failure: str) -> None:
    async with health_server() as port:
        assert await failure_at(port, service) == failure


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
async def test_a_closed_connection_or_another_protocol_is_not_a_status(answer: bytes) -> None:
    def answer_and_close(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(answer_and_close, "127.0.0.1", 0) as server:
        assert await failure_at(server.sockets[0].getsockname()[1]) == "no gRPC answer"
