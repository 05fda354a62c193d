"""The client of the HTTP API moves on to other replicas, and repeats a write only if that is safe."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

from controlplane.client.http_client import HttpClient
from controlplane.kube.errors import NotFoundError, UnavailableError
from controlplane.pb.quarterdeck.v1 import operator_pb2, operator_pb2_grpc
from tests.ports import free_port


@asynccontextmanager
async def replica(status, body=""):
    """Yield the address of a server with one answer, and its requests. Without a status, it only hangs up."""
    asked = []

    async def answer(reader, writer):
        asked.append((await reader.readuntil(b"\r\n\r\n")).split()[0].decode())
        if status:
            writer.write(f"HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}".encode())
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", asked


@pytest.mark.parametrize(("method", "status"), [("GET", 503), ("GET", 0), ("DELETE", 429)])
async def test_the_client_fails_over_to_the_next_replica_and_stays_there(method, status):
    async with replica(status) as (bad, refused), replica(200, "[1]") as (good, _):
        async with HttpClient([f"127.0.0.1:{free_port()}", bad, good], None) as http:
            assert await http.ask(method, "/a") == [1]
            refused.clear()
            assert await http.ask(method, "/a") == [1]
        assert refused == []


@pytest.mark.parametrize("status", [0, 504])
async def test_a_write_that_may_have_arrived_is_not_sent_again(status):
    async with replica(status) as (bad, first), replica(200, "{}") as (good, second):
        async with HttpClient([bad, good], None) as http:
            with pytest.raises(UnavailableError) as failed:
                await http.ask("DELETE", "/a")
        assert (failed.value.unknown_outcome, first, second) == (True, ["DELETE"], [])


async def test_a_refusal_of_a_repeated_write_says_that_an_earlier_attempt_may_have_arrived():
    async with replica(504) as (bad, _), replica(404) as (good, _), HttpClient([bad, good], None) as http:
        with pytest.raises(NotFoundError) as failed:
            await http.ask("DELETE", "/a", is_repeatable=True)
    assert failed.value.unknown_outcome


async def test_a_replica_whose_client_port_serves_only_grpc_is_asked_at_its_metrics_port():
    class Operator(operator_pb2_grpc.OperatorServicer):
        async def Status(self, request, context):
            port = metrics.rpartition(":")[2]
            own = {
                "name": "a",
                "client_endpoint": "behind-nat.invalid:1",
                "metrics_endpoint": f"behind-nat.invalid:{port}",
            }
            return operator_pb2.StatusResponse(name="a", members=[{"name": "b"}, own])

    server = grpc.aio.server()
    operator_pb2_grpc.add_OperatorServicer_to_server(Operator(), server)
    endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with replica(200, "[1]") as (metrics, asked), HttpClient([endpoint], None) as http:
            assert [await http.ask(method, "/a") for method in ("GET", "DELETE")] == [[1], [1]]
    finally:
        await server.stop(None)
    assert asked == ["GET", "DELETE"]


async def test_a_refusal_has_the_servers_reason_and_message():
    async with replica(404, '{"reason": "NotFound", "message": "gone"}') as (one, _), HttpClient([one], None) as http:
        with pytest.raises(NotFoundError, match="gone") as failed:
            await http.ask("GET", "/")
    assert failed.value.reason == "NotFound"
