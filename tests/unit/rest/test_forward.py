"""Port-forwarding as kubectl does it, by WebSocket and by the older upgrade, over a real port."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import aiohttp
import pytest

from controlplane.api.extensions.admission_match import Webhook
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.admission.admission_support import YES, Hooks, rule
from tests.unit.api.support import Cluster, node, pod
from tests.unit.rest.forward_support import PATH, Kubectl, connected
from tests.unit.rest.server_support import Site


class EchoAgents:
    """Agents whose pods echo data on port 80. Port 82 sends data without end and reads nothing, and all other ports are
    closed."""

    def __init__(self) -> None:
        self.open = 0

    async def stream(self, node: Node, method: str, request: AsyncIterator[Any]) -> AsyncGenerator[Any]:
        port = (await anext(request)).start.port
        if port not in (80, 82):
            raise ApiError(Code.FAILED_PRECONDITION, "nothing takes connections")
        self.open += 1
        try:
            yield api_pb2.ForwardOutput(connected=True)
            while port == 82:
                yield api_pb2.ForwardOutput(data=bytes(60_000))
            async for one in request:
                if one.eof:
                    return
                yield api_pb2.ForwardOutput(data=one.data)
        finally:
            self.open -= 1


@pytest.fixture
def agents() -> EchoAgents:
    return EchoAgents()


@pytest.fixture
async def site(agents: EchoAgents) -> AsyncIterator[Site]:
    async with Site(Cluster(agents=agents)) as site:
        await site.cluster.create(node("n1"))
        await site.cluster.create(pod("web", node="n1"))
        yield site


@pytest.fixture(params=["websocket", "upgrade"])
async def kubectl(site: Site, request: pytest.FixtureRequest) -> AsyncIterator[Kubectl]:
    if request.param == "websocket":
        async with connected(site) as client:
            yield client
        return
    reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
    writer.write(
        f"POST {PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n"
        "X-Stream-Protocol-Version: portforward.k8s.io\r\n\r\n".encode()
    )
    head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
    assert head.startswith("http/1.1 101 ")
    assert "\r\nupgrade: spdy/3.1\r\n" in head
    assert "\r\nx-stream-protocol-version: portforward.k8s.io\r\n" in head

    async def send(data: bytes) -> None:
        writer.write(data)
        await writer.drain()

    yield Kubectl(send, lambda: reader.read(1 << 16))
    writer.close()


async def test_connections_carry_bytes_at_once_and_end_by_themselves(kubectl: Kubectl, agents: EchoAgents) -> None:
    streams = [await kubectl.connect(80, number) for number in range(20)]
    for number, (_, data) in enumerate(streams):
        await kubectl.say(data, b"%d" % number * 1000)
    for _, data in streams:
        await kubectl.say(data, b"!", fin=True)
    await kubectl.until(lambda: len(kubectl.ended) == 40)
    assert [kubectl.said[data] for _, data in streams] == [b"%d" % number * 1000 + b"!" for number in range(20)]
    assert {kubectl.said[error] for error, _ in streams} == {b""}
    assert agents.open == 0


async def test_a_closed_port_is_told_on_the_error_stream(kubectl: Kubectl) -> None:
    error, data = await kubectl.connect(81, 0)
    await kubectl.until(lambda: kubectl.ended == {error, data})
    assert b"nothing takes connections" in kubectl.said[error]


async def test_a_reset_connection_ends_and_the_others_go_on(kubectl: Kubectl, agents: EchoAgents) -> None:
    error, data = await kubectl.connect(82, 0)
    await kubectl.until(lambda: data in kubectl.said)
    await kubectl.send(bytes.fromhex("80030003 00000008") + struct.pack(">II", data, 5))
    await kubectl.until(lambda: error in kubectl.ended)
    assert (kubectl.said[error], agents.open) == (b"", 0)
    await kubectl.send(bytes.fromhex("80030006 00000004 00000001"))
    await kubectl.until(lambda: kubectl.pings == 1)


async def test_a_connection_beyond_the_limit_waits_for_the_end_of_another(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.rest.forward._CONNECTIONS_MAX", 1)
    async with connected(site) as kubectl:
        (_, first), (error, second) = await kubectl.connect(80, 0), await kubectl.connect(80, 1)
        await kubectl.say(second, b"second", fin=True)
        await kubectl.say(first, b"first", fin=True)
        await kubectl.until(lambda: len(kubectl.ended) == 4 or bool(kubectl.refused))
        assert (kubectl.refused, kubectl.said.get(second), kubectl.said.get(error)) == ([], b"second", b"")


async def test_a_connection_above_the_limit_gets_an_explanation(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: kubectl printed only "Stream reset"."""
    monkeypatch.setattr("controlplane.rest.forward._CONNECTIONS_MAX", 1)
    monkeypatch.setattr("controlplane.rest.forward._PLACE_S", 0.0)
    async with connected(site) as kubectl:
        await kubectl.connect(80, 0)
        error, _ = await kubectl.connect(80, 1)
        await kubectl.until(lambda: error in kubectl.ended or bool(kubectl.refused))
        assert b"at most 1 connections" in kubectl.said[error]


async def test_streams_that_make_no_connection_are_refused(kubectl: Kubectl) -> None:
    await kubectl.open("error", 80, 0)
    second = await kubectl.open("error", 80, 0)
    other = await kubectl.open("stdin", 80, 1)
    again = await kubectl.open("data", 80, 0, stream=1)
    await kubectl.until(lambda: len(kubectl.refused) == 3)
    assert kubectl.refused == [second, other, again]


async def test_what_is_no_spdy_ends_the_client_and_its_connections(kubectl: Kubectl, agents: EchoAgents) -> None:
    _, data = await kubectl.connect(82, 0)
    await kubectl.until(lambda: data in kubectl.said)
    await kubectl.send(bytes.fromhex("80990001 00000000"))
    with pytest.raises(AssertionError, match="the server has closed"):
        await kubectl.until(lambda: False)
    assert agents.open == 0


@pytest.mark.parametrize(
    ("protocols", "chosen"), [(("v5.channel.k8s.io", "v4.channel.k8s.io"), "v4.channel.k8s.io"), ((), None)]
)
async def test_clients_in_python_have_a_channel_for_each_port(
    site: Site, protocols: tuple[str, ...], chosen: str | None
) -> None:
    async with site.http.ws_connect(site.url(f"{PATH}?ports=80,81"), protocols=protocols) as socket:
        assert socket.protocol == chosen
        said = [await socket.receive_bytes() for _ in range(4)]
        assert sorted(said) == [b"\0\x50\0", b"\1\x50\0", b"\2\x51\0", b"\3\x51\0"]
        error = await socket.receive_bytes()
        assert error.startswith(b"\3")
        assert b"nothing takes connections" in error
        for data in (b"a", b"b" * (1 << 20)):
            await socket.send_bytes(b"\0" + data)
            heard = b""
            while len(heard) < len(data):
                message = await socket.receive_bytes()
                assert message[0] == 0
                heard += message[1:]
            assert heard == data
    for ports in ("", "?ports=", "?ports=80,x", "?ports=0", "?ports=" + ",".join(["80"] * 33)):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="400"):
            await site.http.ws_connect(site.url(PATH + ports), protocols=protocols)


async def test_before_the_upgrade_errors_are_those_of_http(site: Site) -> None:
    status, refused = await site.ask("GET", PATH.replace("web", "nope"))
    assert (status, refused["message"]) == (404, 'pods "nope" not found')
    assert (await site.ask("GET", PATH))[0] == 400
    assert (await site.ask("GET", f"{PATH}?ports=80"))[1]["message"] == "port-forward needs a WebSocket"
    assert (await site.ask("POST", PATH))[0] == 400


async def test_webhooks_have_time_for_each_connection(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: 34 s after kubectl had started, new connections failed if a webhook reviews them."""
    clock, admission = site.cluster.clock, site.cluster.api.admission
    monkeypatch.setattr(site.api, "_clock", clock)
    hooks = Hooks(admission)
    hooks.add("slow", lambda _: YES, rule("pods/portforward", operations="CONNECT"))

    async def call_later(webhook: Webhook, body: bytes) -> bytes:
        await asyncio.sleep(0)
        return await hooks._call(webhook, body)

    admission.connect(call_later)
    async with connected(site) as kubectl:
        clock.advance(60)
        _, data = await kubectl.connect(80, 0)
        await kubectl.say(data, b"hello", fin=True)
        await kubectl.until(lambda: data in kubectl.ended)
        assert kubectl.said.get(data) == b"hello"
    assert hooks.names == ["slow"]
