"""Calls to webhooks and extension servers whose machine stops answering. The kernel's timers run in real time."""

from __future__ import annotations

import asyncio
import base64
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from multidict import CIMultiDict

from controlplane.api.admission.webhook_calls import WebhookCalls
from controlplane.api.destinations import Destination
from controlplane.api.extensions.webhook_client import WebhookError
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.rest import relay
from controlplane.rest.relay import HttpRelay, Outgoing
from controlplane.transport.ports import peer_watch
from tests.fakes.silence import silence
from tests.unit.rest.forwarding import Front, server_context, started


class Servers:
    """Two endpoints of the Service ``hook``. The first one ignores all connections."""

    def __init__(self, front: Front, unplugged_port: int) -> None:
        self.front = front
        self.ports = [unplugged_port]
        self.sockets: list[Any] = []
        self.transports: list[Any] = []
        #: The faults of the next requests: ``silent``, ``closed``, ``stream`` or ``slow``. Others are answered.
        self.faults: list[str] = []
        self.webhooks = WebhookCalls(front.cluster.api, SimpleNamespace(randint=lambda *_: 0))
        self.relay = HttpRelay()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.transports.append(request.transport)
        self.sockets.append(request.transport.get_extra_info("socket"))
        fault = self.faults.pop(0) if self.faults else ""
        if fault == "closed":
            request.transport.abort()
        if fault == "stream":
            await web.StreamResponse().prepare(request)
            await asyncio.sleep(0.1)  # the client acknowledges the head
        if fault in ("silent", "stream"):
            silence(self.sockets[-1])
            await asyncio.Event().wait()
        if fault == "slow":
            await asyncio.sleep(4)
        while await request.content.readany():
            pass
        return web.Response(text="ok")

    async def call(self, body: bytes = b"{}", *, has_side_effects: bool = False) -> bytes:
        ca = base64.b64encode(self.front.gate.pki.ca.read_bytes()).decode()
        webhook = SimpleNamespace(address="https://hook.default.svc/", ca=ca, has_side_effects=has_side_effects)
        return await self.webhooks.call(webhook, body)

    async def send(self, method: str, *ports: int) -> bytes:
        first, *others = (Destination("https", "127.0.0.1", port) for port in ports)
        async with self.relay.send(Outgoing(first, method, "/", CIMultiDict(), alternatives=tuple(others))) as answer:
            return await answer.read()


@pytest.fixture
async def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Servers]:
    monkeypatch.setattr(peer_watch, "DEAD_S", 1.0)
    async with started(tmp_path) as front:
        with socket.create_server(("127.0.0.1", 0)) as unplugged:
            silence(unplugged)
            made = Servers(front, unplugged.getsockname()[1])
            made.ports.append(await front.serve(made.handle, server_context(front, "hook.default.svc")))
            await front.add_service("hook", made.ports[0])
            meta = {"name": "hook-2", "namespace": "default", "labels": {"kubernetes.io/service-name": "hook"}}
            second = EndpointSlice(metadata=meta, addressType="IPv4", ports=[{"name": "main", "port": made.ports[1]}])
            second.endpoints.add(addresses=["127.0.0.1"])
            await front.cluster.create(second)
            yield made
            for transport in made.transports:
                transport.abort()
            await asyncio.sleep(0.01)  # the clients notice it
            await made.webhooks.close()
            await made.relay.close()


@pytest.mark.slow
async def test_a_webhook_call_leaves_a_pooled_connection_to_a_silent_machine(servers: Servers) -> None:
    assert await servers.call() == b"ok"
    silence(servers.sockets[0])
    assert await servers.call() == b"ok"


@pytest.mark.slow
async def test_an_unanswered_connection_goes_to_the_next_extension_server(servers: Servers) -> None:
    assert await servers.send("POST", *servers.ports) == b"ok"


async def test_only_safe_calls_are_repeated(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "_NEXT_DESTINATION_S", 100.0)  # the machine may be busy
    twice = [servers.ports[1]] * 2
    servers.faults = ["closed", "", "closed", "", "closed", "closed"]
    assert [await servers.call(), await servers.send("GET", *twice)] == [b"ok", b"ok"]
    with pytest.raises(WebhookError):
        await servers.call(has_side_effects=True)
    with pytest.raises(ApiError):
        await servers.send("DELETE", *twice)
    assert len(servers.sockets) == 6


@pytest.mark.slow
async def test_a_safe_call_is_repeated_if_the_machine_turns_silent_while_it_waits(servers: Servers) -> None:
    servers.faults = ["silent", "silent"]
    assert await asyncio.gather(servers.call(), servers.send("GET", *[servers.ports[1]] * 2)) == [b"ok", b"ok"]


@pytest.mark.slow
async def test_other_calls_and_streams_fail_when_the_machine_is_dead(servers: Servers) -> None:
    servers.faults = ["stream", "silent"]
    watch = asyncio.create_task(servers.send("GET", servers.ports[1]))
    while not servers.sockets:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.01)
    with pytest.raises(WebhookError, match="has stopped answering"):
        await servers.call(has_side_effects=True)
    with pytest.raises(ApiError):
        await watch


@pytest.mark.slow
async def test_a_server_that_reads_slowly_is_not_dead(servers: Servers) -> None:
    servers.faults = ["slow"]
    assert await servers.call(b" " * 1_000_000, has_side_effects=True) == b"ok"


@pytest.mark.long
async def test_a_busy_webhook_may_take_its_whole_timeout_for_the_handshake(servers: Servers) -> None:
    """Regression: a server with one thread was cut off after 7 s, although its machine had accepted the connection."""
    with socket.create_server(("127.0.0.1", 0)) as busy:
        await servers.front.add_service("busy", busy.getsockname()[1])
        webhook = SimpleNamespace(address="https://busy.default.svc/", ca="", has_side_effects=False)
        call = asyncio.create_task(servers.webhooks.call(webhook, b"{}"))
        await asyncio.wait([call], timeout=8.5)
        assert call.cancel()
        await asyncio.wait([call])
