"""What the HTTP port of a silent process says about it. ``node/test_disk_check.py`` has the hung disk and process."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing

import pytest

from controlplane.diagnosis.symptoms import symptom_of

FAILED = b"HTTP/1.0 503 Service Unavailable\r\n\r\n[-]disk failed: it is read-only\nreadyz check failed\n"


@pytest.mark.parametrize(
    ("answer", "symptom"),
    [(FAILED, "it is read-only"), (FAILED + b"x" * 10_000, "it is read-only"), (b"no HTTP\n", ""), (b"", "")],
    ids=["failed disk", "long answer", "another protocol", "no answer"],
)
async def test_only_a_failed_disk_is_a_symptom_of_a_process_that_reads_the_request(answer: bytes, symptom: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(answer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        assert await symptom_of(f"127.0.0.1:{server.sockets[0].getsockname()[1]}") == symptom


async def test_a_port_that_drops_connections_looks_like_a_machine_without_power() -> None:
    # The kernel drops a connection if the listener's queue is full.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        assert "has no power" in await symptom_of(f"127.0.0.1:{server.getsockname()[1]}")


@pytest.mark.parametrize("endpoint", ["", "127.0.0.1", "127.0.0.1:http", "127.0.0.1/path:1"])
async def test_an_invalid_endpoint_has_no_symptom(endpoint: str) -> None:
    assert await symptom_of(endpoint) == ""
