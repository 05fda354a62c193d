"""The server between real clients and a real backend, all in this process."""

from __future__ import annotations

import asyncio
import gzip
import json
import socket
import ssl
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest

from controlplane.base.errors import Code
from controlplane.client.interface import UnavailableError
from controlplane.kube.ingresses import INGRESSES
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from node.ingress import forward, server
from tests.unit.node.ingress.served import Site
from tests.unit.node.ingress.support import IP, rule


async def test_the_backend_sees_the_request_unchanged_and_learns_who_sent_it(site: Site) -> None:
    forged = b"X-Forwarded-For: 10.9.9.9\r\nX_Forwarded_Proto: https\r\nForwarded: for=a\r\n"
    answer = await site.raw(
        b"POST //a%2Fb?x=%20+ HTTP/1.0\r\nHost: shop.example:80\r\n" + forged + b"Authorization: Basic eA==\r\n"
        b"Connection: X-Hop, Host\r\nX-Hop: 1\r\nContent-Encoding: gzip\r\nContent-Length: 2\r\n\r\nhi"
    )
    seen = json.loads(answer.partition(b"\r\n\r\n")[2])
    assert (seen["target"], seen["body"]) == ("//a%2Fb?x=%20+", b"hi".hex())
    assert {name.lower(): value for name, value in seen["headers"].items()} == {
        "host": "shop.example:80", "authorization": "Basic eA==", "content-encoding": "gzip", "content-length": "2",
        "x-forwarded-for": IP, "x-real-ip": IP, "x-forwarded-host": "shop.example:80", "x-forwarded-proto": "http",
        "x-forwarded-port": "80", "connection": "close",
    }  # fmt: skip


async def test_the_client_sees_the_answer_unchanged(site: Site) -> None:
    async with site.ask("/moved") as answer:
        assert (answer.status, answer.headers.getall("Set-Cookie")) == (302, ["a=1", "b=2"])
        assert gzip.decompress(await answer.read()) == b"moved"
    async with site.ask() as answer:
        assert "Cookie" not in (await answer.json())["headers"]
    async with site.ask("/moved", "HEAD") as answer:
        assert answer.content_length == len(gzip.compress(b"moved"))


async def test_bodies_are_streamed_in_both_directions(site: Site) -> None:
    echoed, large = asyncio.Event(), bytes(range(256)) * 8192

    async def body() -> AsyncIterator[bytes]:
        yield b"first"
        await echoed.wait()
        yield large

    async with site.ask("/echo", "PUT", data=body(), expect100=True) as answer:
        assert await answer.content.readexactly(5) == b"first"
        echoed.set()
        assert await answer.content.read() == large


async def test_a_partial_answer_does_not_look_complete(site: Site) -> None:
    with pytest.raises(aiohttp.ClientError):
        async with site.ask("/broken", "POST", data=b"part") as answer:
            await answer.read()


async def test_websockets_pass_and_an_upgrade_to_h2c_is_ignored(site: Site) -> None:
    async with site.http.ws_connect(site.url("/socket"), headers={"Host": "shop.example"}, protocols=["chat"]) as ws:
        assert (ws.protocol, await ws.receive_str()) == ("chat", "welcome")
        await ws.send_bytes(b"x" * 1_000_000)
        assert await ws.receive_bytes() == b"x" * 1_000_000
    async with site.ask("/", "POST", headers={"Connection": "Upgrade", "Upgrade": "h2c"}, data=b"hi") as answer:
        seen = await answer.json()
    assert ("Upgrade" in seen["headers"], seen["body"]) == (False, b"hi".hex())


@pytest.mark.quick
async def test_requests_that_no_backend_can_answer(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    await site.add_service("empty")
    rules = [rule("", "/missing", "missing"), rule("", "/empty", "empty"), rule("", "/port", "web", port="grpc")]
    await site.publish("faulty", rules=rules)
    statuses = [await site.status(path, host="other") for path in ("/", "/missing", "/empty", "/port")]
    assert statuses == [404, 503, 503, 503]
    assert [message for _, _, message in site.events.said] == [
        "the Service missing does not exist",
        "the Service empty has no ready endpoints",
        "the Service web has no TCP port grpc",
    ]
    monkeypatch.setattr(forward, "IDLE_S", 0.0)
    assert await site.status("/silent") == 504


async def test_an_endpoint_that_refuses_is_skipped(site: Site) -> None:
    with socket.socket() as closed:
        closed.bind((IP, 0))
        await site.add_service("half", closed.getsockname()[1], site.backend_port)
        await site.add_service("dead", closed.getsockname()[1])
        await site.publish("more", rules=[rule("half", "/", "half", port="http"), rule("dead", "/", "dead")])
        for _ in range(2):
            async with site.ask("/", "POST", "half", data=b"hi") as answer:
                assert (await answer.json())["body"] == b"hi".hex()
        assert await site.status(host="dead") == 502


async def test_malformed_requests_are_refused_without_a_log_message(site: Site, caplog: Any) -> None:
    rest = b" HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n"
    for request in (
        b"GET /a/../b" + rest,
        b"GET /a/%2e%2E%2fb" + rest,
        b"GET ftp://shop.example/" + rest,
        b"POST /" + rest + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n",
        b"GET /" + rest + b"A: b\r\n" * 200,
    ):
        assert (await site.raw(request + b"\r\n"))[9:12] == b"400", request
    assert "Traceback" not in caplog.text


async def test_connect_does_not_reach_the_backend(site: Site) -> None:
    """The backend got a request for a tunnel, without the path that the rule had matched."""
    answer = await site.raw(b"CONNECT / HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n")
    assert answer[9:12] == b"501"


async def test_a_slow_client_gets_the_end_of_an_https_answer(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """One second after the server had closed its side, it dropped the data that the client had not read yet."""
    loop, body = asyncio.get_running_loop(), b"x" * 30_000
    next(one for key, one in site.server._listeners.items() if "https" in key)._sockets[0].setsockopt(
        socket.SOL_SOCKET, socket.SO_SNDBUF, 4096
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with context.wrap_socket(socket.socket()) as client, client.makefile("rb") as answer:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        await asyncio.to_thread(client.connect, (IP, site.server.listening["https"]))
        await site.until(lambda: site.server._http.connections)
        (connection,) = site.server._http.connections
        head = f"POST / HTTP/1.0\r\nHost: shop.example\r\nContent-Length: {len(body)}\r\n\r\n"
        await asyncio.to_thread(client.sendall, head.encode() + body)
        await site.until(lambda: connection.transport is None or connection.transport.is_closing())
        now = loop.time
        monkeypatch.setattr(loop, "time", lambda: now() + 2)
        await site.pass_time(0)
        assert (await asyncio.to_thread(answer.read)).endswith(b'78"}')


async def test_a_client_has_a_limited_number_of_connections(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_OF_CLIENT_MAX", 1)
    async with site.ask() as answer:
        await answer.read()  # the connection stays open
    assert await site.raw(b"") == b""
    assert await site.status() == 200


async def test_the_certificate_follows_the_server_name_and_its_secret(site: Site) -> None:
    site.put_secret("shop", "first")
    site.put_secret("all", "wildcard")
    tls = [{"hosts": ["shop.example"], "secretName": "shop"}, {"hosts": ["*.example"], "secretName": "all"}]
    await site.publish("shop", rules=[rule("shop.example", "/", "web")], tls=tls)
    shown = [await site.names_shown_to(name) for name in ("shop.example", "blog.example", "other", "")]
    assert shown == [("first",), ("wildcard",), (), ()]
    url = f"https://{IP}:{site.server.listening['https']}/"
    async with site.http.get(url, headers={"Host": "shop.example", "Connection": "close"}, ssl=False) as answer:
        assert (await answer.json())["headers"]["X-Forwarded-Proto"] == "https"

    async def shown_later() -> tuple[str, ...]:
        await site.pass_time(30, 5)
        return await site.names_shown_to("shop.example")

    site.put_secret("shop", "renewed")
    assert await shown_later() == ("renewed",)
    site.secrets["shop"] = UnavailableError(Code.UNAVAILABLE, "no replica")
    assert await shown_later() == ("renewed",)
    site.put_secret("shop", "damaged", key=b"no key")
    assert await shown_later() == ("renewed",)
    del site.secrets["shop"]
    assert await shown_later() == ()
    assert set(site.events.reasons()) == {"BadCertificate"}


async def test_a_malformed_ingress_is_reported_instead_of_ending_the_server(site: Site) -> None:
    site.server._read(Unstructured(fields={"text": b'{"spec": {"rules": 7}}'}))
    assert site.events.reasons() == ["BadIngress"]


async def test_the_ports_close_with_the_last_ingress(site: Site) -> None:
    await site.client.delete(INGRESSES, "shop", namespace="default")
    await site.until(lambda: not site.server.listening)


async def test_a_port_in_use_is_reported(site: Site) -> None:
    with socket.create_server((IP, 0)) as other:
        port = other.getsockname()[1]
        second = site.new_server(port)
        task = asyncio.create_task(second.run())
        await site.until(lambda: second.listening)
        assert list(second.listening) == ["https"]
        task.cancel()
        await asyncio.wait([task])
    assert site.events.said[0][1:] == ("ListenFailed", f"cannot listen on {IP}:{port}: Address already in use")
