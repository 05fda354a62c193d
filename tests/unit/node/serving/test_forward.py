"""Connections to pods, with a server that a test starts as the pod."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import ForwardInput, ForwardOutput, ForwardStart
from node.runtime import pod_sockets
from node.runtime.base import ContainerInfo, ContainerState
from node.serving.forward import Connections
from tests.unit.node.runtime.pod_networks_support import FIRST, Host, host, serves
from tests.unit.node.serving.forward_support import listening

__all__ = ["host"]


async def forward(
    port: int, *inputs: ForwardInput, pod="web", ip="127.0.0.1", runtime=None, pause_s=0.0, **spec: Any
) -> bytes:
    """Return the pod's answer."""

    async def all_inputs() -> AsyncIterator[ForwardInput]:
        yield ForwardInput(start=ForwardStart(namespace="default", pod=pod, port=port))
        for one in inputs:
            yield one

    def find(_namespace: str, name: str) -> Any:
        state = {"observed": SimpleNamespace(stopped=name == "done"), "running": []}
        return SimpleNamespace(ip=ip, pod=Pod(metadata={"uid": ip}, spec=spec), **state) if name != "other" else None

    said: list[ForwardOutput] = []

    async def write(output: ForwardOutput) -> None:
        said.append(output)
        await asyncio.sleep(pause_s)

    await Connections(SimpleNamespace(find=find), runtime).carry(all_inputs(), write)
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


async def test_forward_delivers_the_last_bytes_before_a_reset_to_a_slow_client() -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(b"too large")
        writer.transport.abort()

    async with listening(refuse) as port:
        assert await forward(port, *[ForwardInput(data=bytes(60_000))] * 100, pause_s=0.1) == b"too large"


async def test_it_leads_to_pods_of_this_node_and_says_what_does_not_listen() -> None:
    with socket.socket() as deaf:  # reserves the port, so that no other program listens there
        deaf.bind(("127.0.0.1", 0))
        for port, pod, code, why in (
            (deaf.getsockname()[1], "web", Code.FAILED_PRECONDITION, "cannot connect to 127.0.0.1"),
            (80, "other", Code.NOT_FOUND, "pod default/other is not on this node"),
            (80, "done", Code.FAILED_PRECONDITION, "pod default/done has terminated"),
            (0, "web", Code.INVALID_ARGUMENT, "must be between 1 and 65535"),
        ):
            with pytest.raises(StatusError, match=why) as refused:
                await forward(port, pod=pod)
            assert refused.value.code is code


async def test_it_does_not_lead_to_another_pod_with_the_same_name() -> None:
    async def inputs() -> AsyncIterator[ForwardInput]:
        yield ForwardInput(start=ForwardStart(namespace="default", pod="web", port=80, pod_uid="new"))

    pods = SimpleNamespace(find=lambda *_: SimpleNamespace(pod=Pod(metadata={"uid": "old"})))
    with pytest.raises(StatusError, match="is not on this node"):
        await Connections(pods, None).carry(inputs(), None)


async def test_only_a_pod_with_host_network_leads_to_the_machines_localhost() -> None:
    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"machine")

    in_our_network = ContainerInfo("1", FIRST, "main", 0, "host", ContainerState.RUNNING, os.getpid())
    runtime = SimpleNamespace(list_containers=lambda: [in_our_network])
    async with listening(greet) as port:
        assert await forward(port, ip=FIRST, runtime=runtime, hostNetwork=True) == b"machine"
        with pytest.raises(StatusError, match="Connection refused"):
            await forward(port, ip=FIRST, runtime=runtime)


@pytest.mark.slow
async def test_servers_on_the_pods_localhost_and_address_are_reached(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    if host.kind == "user":  # as for an agent without root
        monkeypatch.setattr(pod_sockets, "setns", Mock(side_effect=PermissionError))
    await host.run(FIRST, "echo $0 >index.html; busybox httpd -p 127.0.0.1:81; exec busybox httpd -f -p $0:8080")
    await serves(FIRST, 8080)
    request = ForwardInput(data=b"GET / HTTP/1.0\r\n\r\n"), ForwardInput(eof=True)
    for port in (81, 8080):
        assert (await forward(port, *request, ip=FIRST, runtime=host.runtime)).endswith(f"{FIRST}\n".encode())
