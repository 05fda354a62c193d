"""Connections to pods, with a server that a test starts as the pod."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.pb.quarterdeck.v1.api_pb2 import ForwardInput, ForwardOutput, ForwardStart
from node.serving.forward import Connections
from tests.unit.node.serving.forward_support import listening


def find(namespace: str, name: str) -> Any:
    return SimpleNamespace(ip="127.0.0.1") if (namespace, name) == ("default", "web") else None


async def forward(port: int, *inputs: ForwardInput, pod: str = "web") -> bytes:
    """Return the pod's answer."""

    async def all_inputs() -> AsyncIterator[ForwardInput]:
        yield ForwardInput(start=ForwardStart(namespace="default", pod=pod, port=port))
        for one in inputs:
            yield one

    said: list[ForwardOutput] = []

    async def write(output: ForwardOutput) -> None:
        said.append(output)

    await Connections(SimpleNamespace(find=find)).carry(all_inputs(), write)
    assert [one.connected for one in (said[0], said[-1])] == [True, False]
    return b"".join(one.data for one in said)


async def test_bytes_go_both_ways_and_each_side_ends_by_itself() -> None:
    async def answer_at_the_end(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked = await reader.read(-1)
        writer.write(asked[::-1] * 100_000)

    async with listening(answer_at_the_end) as port:
        answer = await forward(port, ForwardInput(data=b"ab"), ForwardInput(data=b"c"), ForwardInput(eof=True))
    assert answer == b"cba" * 100_000


async def test_a_pod_that_breaks_off_has_ended_the_connection() -> None:
    async def abort(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.transport.abort()

    async with listening(abort) as port:
        assert await forward(port, *[ForwardInput(data=b"x" * 1000)] * 50) == b""


async def test_it_leads_to_pods_of_this_node_and_says_what_does_not_listen() -> None:
    with socket.socket() as deaf:  # reserves the port, so that no other program listens there
        deaf.bind(("127.0.0.1", 0))
        for port, pod, code, why in (
            (deaf.getsockname()[1], "web", Code.FAILED_PRECONDITION, "cannot connect to 127.0.0.1"),
            (80, "other", Code.NOT_FOUND, "pod default/other is not on this node"),
            (0, "web", Code.INVALID_ARGUMENT, "must be between 1 and 65535"),
        ):
            with pytest.raises(StatusError, match=why) as refused:
                await forward(port, pod=pod)
            assert refused.value.code is code
