"""A port is judged by the best protocol that its server speaks."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from chaos.app import answers
from chaos.app.discovery import guess_routes
from chaos.app.obstacles import NotWorkingError
from chaos.cluster.target import TargetUrl
from tests.unit.chaos.app.shop import app, service, workload

APP = app(workload("web"), service("web", {"port": 8080}))


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    for name in ("_ANSWER_S", "_GUESS_S", "_POLL_S"):
        monkeypatch.setattr(answers, name, 0.0)
    monkeypatch.setattr(answers, "behind_service", AsyncMock(return_value=""))


async def judged(port):
    finder = answers.UrlFinder(Mock(), Mock(), slack=10)
    finder.locate = AsyncMock(side_effect=lambda route: TargetUrl(route.url, ("127.0.0.1", port), route.service))
    (url,) = await finder.wait(guess_routes(APP), are_guessed=True)
    return url.url, finder.notes


async def judged_with(answer):
    async def serve(reader, writer):
        try:
            await reader.read(65536)
            writer.write(answer)
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        return await judged(server.sockets[0].getsockname()[1])


def status(code):
    return b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % code


async def test_a_web_server_without_a_probe_gets_requests() -> None:
    assert await judged_with(status(200)) == ("http://web:8080/", [])


async def test_a_server_that_answers_only_with_errors_is_not_judged_by_its_port() -> None:
    with pytest.raises(NotWorkingError, match="status 501"):
        await judged_with(status(501))


@pytest.mark.parametrize("code", [400, 401, 404])
async def test_a_server_that_refuses_the_guessed_path_is_judged_by_this_answer_with_a_note(code) -> None:
    url, (note,) = await judged_with(status(code))
    assert note.startswith(f"{url} has status {code}")


async def test_another_protocol_is_judged_by_its_port() -> None:
    assert await judged_with(b"-ERR unknown command\r\n") == ("tcp://web:8080", [])


@pytest.mark.parametrize("has_health", [False, True])
async def test_a_grpc_server_is_judged_by_its_health(has_health) -> None:
    server, servicer = grpc.aio.server(), health.aio.HealthServicer()
    if has_health:
        health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        assert await judged(port) == ("grpc://web:8080", [])
        if has_health:
            await servicer.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
            with pytest.raises(NotWorkingError, match="NOT_SERVING"):
                await judged(port)
    finally:
        await server.stop(None)
