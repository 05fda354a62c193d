"""The proxy subresources of pods, Services and nodes."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from controlplane.api.destinations import Destination, Destinations
from controlplane.base.rand import SeededRand
from controlplane.base.security import identity
from controlplane.kube.errors import ApiError
from controlplane.rest import proxy, relay
from controlplane.rest.links import LinkRewriter
from controlplane.transport.ports.http import ObservabilityServer
from tests.unit.api.access.access_support import ALICE
from tests.unit.api.support import Cluster, node, pod, within
from tests.unit.rest.forwarding import Front, echo, server_context, shout, started

PODS = "/api/v1/namespaces/default/pods"
SERVICES = "/api/v1/namespaces/default/services"
WEB = f"{PODS}/web/proxy"


@pytest.fixture
async def front(tmp_path: Path) -> AsyncIterator[Front]:
    async with started(tmp_path) as front:
        yield front


async def add_pod(cluster: Cluster, port: int, ip: str = "127.0.0.1") -> None:
    made = pod("web")
    made.spec.containers[0].ports.add(containerPort=port)
    made = await cluster.create(made)
    made.status.podIP = ip
    await cluster.update_status(made)


async def test_every_method_reaches_the_pod_with_its_path_query_and_body(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(echo))
    for method in ("DELETE", "GET", "OPTIONS", "PATCH", "POST", "PUT"):
        status, seen = await front.ask(f"{WEB}/a%2Fb//c/?x=1%202&watch=1", method, data=b"ahoy")
        assert (status, seen["method"], seen["body"]) == (200, method, "ahoy")
        assert seen["path"] == "/a%2Fb//c/?x=1%202&watch=1"
    assert await front.ask(f"{WEB}/", "HEAD") == (200, b"")


async def test_a_body_may_be_compressed_and_larger_than_an_object(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(echo))
    body = "x" * 300_000
    assert (await front.ask(f"{WEB}/", "POST", data=body))[1]["body"] == body
    assert (await front.ask(f"{WEB}/", "POST", data=body, compress="gzip"))[1]["body"] == body


async def test_only_reads_without_a_path_are_redirected(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(echo))
    for method in ("GET", "HEAD"):
        async with front.http.request(method, front.url(f"{WEB}?a=b"), allow_redirects=False) as answer:
            assert (answer.status, answer.headers["Location"]) == (301, f"{WEB}/?a=b")
    assert (await front.ask(f"{WEB}?a=b", "POST"))[1]["path"] == "/?a=b"


async def test_the_pod_never_sees_credentials(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(echo))
    sent = {"Authorization": "Bearer secret", "Impersonate-User": "root", "Impersonate-Group": "system:masters",
            "X-Remote-User": "x", "Connection": "X-Hop", "X-Hop": "1", "X-Mine": "kept"}  # fmt: skip
    seen = dict((await front.ask(f"{WEB}/a", headers=sent))[1]["headers"])
    assert seen.keys() & sent.keys() == {"Connection", "X-Mine"}
    assert (seen["X-Forwarded-For"], seen["X-Forwarded-Uri"]) == ("127.0.0.1", f"{WEB}/a")


async def test_a_name_may_have_a_scheme_and_a_port(front: Front) -> None:
    plain, secure = await front.serve(echo), await front.serve(echo, server_context(front, "any.example"))
    await add_pod(front.cluster, plain)
    await front.add_service("plain", plain, pod="web")
    await front.add_service("secure", secure, pod="web")
    for name in (f"web:{plain}", f"http:web:{plain}", "http:web:", f"https:web:{secure}"):
        assert (await front.ask(f"{PODS}/{name}/proxy/"))[0] == 200, name
    for name in ("plain:main", "plain:443", "http:plain:main", "https:secure:main"):
        assert (await front.ask(f"{SERVICES}/{name}/proxy/"))[0] == 200, name
    for name in ("ftp:web:1", "web:0", "web:name", "a:b:c:d", ":80"):
        assert (await front.ask(f"{PODS}/{name}/proxy/"))[0] == 400, name
    assert (await front.ask(f"{PODS}/other/proxy/"))[0] == 404
    status, refused = await front.ask(f"{SERVICES}/plain:81/proxy/")
    assert (status, refused["message"]) == (503, 'no service port 81 found for service "plain"')


@pytest.mark.parametrize(("target", "ready"), [("web", False), ("", True), ("gone", True)])
async def test_a_service_leads_only_to_ready_pods(front: Front, target: str, ready: bool) -> None:
    port = await front.serve(echo)
    await add_pod(front.cluster, port)
    await front.add_service("web", port, pod=target, ready=ready)
    status, refused = await front.ask(f"{SERVICES}/web:main/proxy/")
    assert (status, refused["message"]) == (503, 'no endpoints available for service "web:main"')


@pytest.mark.parametrize("ip", ["169.254.7.7", "224.0.0.7", ""])
async def test_special_addresses_are_no_destinations(ip: str) -> None:
    cluster = await Cluster().start()
    await add_pod(cluster, 80, ip)
    with pytest.raises(ApiError, match=r"address not allowed|no IP address"):
        await Destinations(cluster.api, SeededRand(1)).of_pod("default", "web")


async def test_the_default_port_of_a_node_is_that_of_its_agent_or_kubelet(front: Front) -> None:
    port = await front.serve(echo)
    for name, given in (("agent", {"quarterdeck.dev/http-port": str(port)}), ("kubelet", {})):
        made = node(name)
        made.metadata.annotations.update(given)
        made.status.addresses.add(type="InternalIP", address="127.0.0.1")
        made.status.daemonEndpoints.kubeletEndpoint.Port = 10250
        await front.cluster.create(made)
    for name in ("agent", f"kubelet:{port}"):
        assert (await front.ask(f"/api/v1/nodes/{name}/proxy/metrics"))[1]["path"] == "/metrics"
    destinations = Destinations(front.cluster.api, SeededRand(1))
    assert await destinations.of_node("agent:10250") == Destination("http", "127.0.0.1", port)
    assert await destinations.of_node("kubelet") == Destination("https", "127.0.0.1", 10250)


async def test_roles_decide_by_the_method(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(echo))
    await front.gate.let({"verbs": ["*"], "apiGroups": [""], "resources": ["pods"]}, "default", "pods")
    front.caller = ALICE
    assert (await front.ask(f"{WEB}/"))[0] == 403
    await front.gate.let({"verbs": ["get"], "apiGroups": [""], "resources": ["pods/proxy"]}, "default")
    codes = {method: (await front.ask(f"{WEB}/", method))[0] for method in ("GET", "HEAD", "POST", "DELETE")}
    assert codes == {"GET": 200, "HEAD": 200, "POST": 403, "DELETE": 403}


async def test_nodes_members_and_strangers_are_refused(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(echo))
    front.cluster.api.access.certificates = True
    for front.caller, code in ((identity.node("n1"), 403), (identity.member("r1"), 403), (None, 401)):
        assert (await front.ask(f"{WEB}/"))[0] == code


async def test_redirects_and_pages_lead_through_the_proxy(front: Front, monkeypatch: pytest.MonkeyPatch) -> None:
    async def page(request: web.BaseRequest) -> web.StreamResponse:
        body, headers = b'<a href="/next">x</a>', {"Location": "/login?a=b"}
        if "gzip" in request.query:
            body, headers["Content-Encoding"] = gzip.compress(body), "gzip"
        return web.Response(status=302, body=body, headers=headers, content_type=request.query.get("type", "text/html"))

    await add_pod(front.cluster, await front.serve(page))
    async with front.http.get(front.url(f"{WEB}/"), allow_redirects=False) as answer:
        assert answer.headers["Location"] == f"{WEB}/login?a=b"
    for query in ("", "gzip"):
        assert await front.ask(f"{WEB}/?{query}") == (302, f'<a href="{WEB}/next">x</a>'.encode())
    assert await front.ask(f"{WEB}/?type=text/plain") == (302, b'<a href="/next">x</a>')
    monkeypatch.setattr(proxy, "_PAGE_BYTES_MAX", 10)
    assert await front.ask(f"{WEB}/") == (302, b'<a href="/next">x</a>')


async def test_pages_behind_kubectl_proxy_may_use_only_proxies_and_only_over_tls(front: Front) -> None:
    routes = [web.route("*", "/{path:.*}", echo)]
    tls = server_context(front, "localhost")
    server = ObservabilityServer("127.0.0.1:0", {}, routes=routes, serves_pages=proxy.is_proxied, tls=tls)
    await server.start()

    async def status(scheme: str, path: str, origin: str) -> int:
        url = f"{scheme}://127.0.0.1:{server.port}{path}"
        async with front.http.post(url, headers={"Origin": origin}, ssl=False) as answer:
            return answer.status

    try:
        assert await status("https", WEB, "http://localhost:1") == 200
        assert await status("https", WEB, "http://localhost.example") == 403
        assert await status("https", PODS, "http://localhost:1") == 403
        assert await status("http", WEB, "http://localhost:1") == 403
    finally:
        await server.stop()


@pytest.mark.parametrize(
    ("html", "rewritten"),
    [
        ("<IMG alt='/a' SRC='/b'/><form action=/c>", "<IMG alt='/a' SRC='/p/b'/><form action=/p/c>"),
        ('<a title=">" href="http://pod:80/a?b#c">', '<a title=">" href="/p/a?b#c">'),
        (
            '<script src="/a">"<a href=/b>"</script><a href=/c>',
            '<script src="/p/a">"<a href=/b>"</script><a href=/p/c>',
        ),
        ('<a href="a"><a href="/p/a"><a href="//other/a"><a href="http://[">', None),
        ('<!-- <a href="/a"> --> href="/b" \xff', None),
    ],
)
def test_only_absolute_links_to_the_server_are_rewritten(html: str, rewritten: str | None) -> None:
    assert LinkRewriter("/p", ["pod:80"]).page(html.encode("latin-1")).decode("latin-1") == (rewritten or html)


def test_a_page_stays_as_it_is_if_rewriting_would_add_megabytes() -> None:
    """Regression: a page of 2 MiB became 120 MiB in the replica's memory."""
    html = b"<a src=/>" * 10_000
    assert len(LinkRewriter("/p" * 150, []).page(html)) == len(html)


@pytest.mark.parametrize("part", [b"<!--", b'<a b="', b"<a ", b"<script>", b"<a" + b" " * 9_999 + b">"])
def test_broken_pages_take_linear_time(part: bytes) -> None:
    with within(2.0):
        LinkRewriter("/p", []).page(part * (200_000 // len(part)))


async def test_a_websocket_passes_through(front: Front) -> None:
    await add_pod(front.cluster, await front.serve(shout))
    async with front.http.ws_connect(front.url(WEB), protocols=["shout"]) as socket:
        await socket.send_str("ahoy" * 100_000)
        assert (socket.protocol, await socket.receive_str()) == ("shout", "AHOY" * 100_000)


async def test_any_protocol_passes_through_after_an_upgrade(front: Front) -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\nfirst\n")
        writer.write((await reader.readline()).upper())

    await add_pod(front.cluster, await front.serve_bytes(talk))
    reader, writer = await asyncio.open_connection("127.0.0.1", front.server.port)
    writer.write(f"POST {WEB}/ HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\r\n".encode())
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
    writer.write(b"second\n")
    assert await reader.read() == b"first\nSECOND\n"
    writer.close()


@pytest.mark.parametrize(
    "said", [b"", b"nonsense\r\n\r\n", b"HTTP/1.1 101 X\r\nConnection: Upgrade\r\nUpgrade: a\r\n\r\n"]
)
async def test_an_invalid_answer_is_a_503(front: Front, said: bytes) -> None:
    async def talk(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(said)

    await add_pod(front.cluster, await front.serve_bytes(talk))
    status, failure = await front.ask(f"{WEB}/")
    assert (status, failure["message"].partition(":")[0]) == (503, "error trying to reach service")


@pytest.mark.parametrize("rest", [b"", b"not a chunk\r\n"])
async def test_a_partial_answer_does_not_look_complete(front: Front, rest: bytes) -> None:
    """Regression: after an invalid chunk, the client waited forever."""
    received = asyncio.Event()

    async def talk(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n")
        await received.wait()
        writer.write(rest)

    await add_pod(front.cluster, await front.serve_bytes(talk))
    async with front.http.get(front.url(f"{WEB}/")) as answer:
        assert await answer.content.readexactly(2) == b"ab"
        received.set()
        with pytest.raises(aiohttp.ClientPayloadError):
            await answer.read()


async def test_open_requests_are_limited_until_their_clients_leave(
    front: Front, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = asyncio.Event()

    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\n\r\nab")
        await reader.read()
        closed.set()

    monkeypatch.setattr(relay, "_REQUESTS_TO_ONE_MAX", 1)
    await add_pod(front.cluster, await front.serve_bytes(talk))
    async with front.http.get(front.url(f"{WEB}/")):
        assert (await front.ask(f"{WEB}/"))[0] == 429
        assert (await front.ask(f"{PODS}/web:{await front.serve(echo)}/proxy/"))[0] == 200
    await closed.wait()
    async with front.http.get(front.url(f"{WEB}/")) as answer:
        assert answer.status == 200
