"""Watches and logs as WebSocket messages, which fabric8's Java client and browsers request."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import aiohttp
import pytest
from aiohttp import WSMsgType

from controlplane.pb.k8s.meta_v1_pb2 import WatchEvent
from controlplane.rest.bodies import PROTOBUF
from tests.unit.api.support import Cluster, node, pod
from tests.unit.rest.exec_support import leave_cleanly, vanish
from tests.unit.rest.logs_support import PATH, NotingAgents
from tests.unit.rest.server_support import MAPS, Site, config_map
from tests.waiting import eventually


def connected(site: Site, path: str, **options: Any) -> Any:
    """Open a WebSocket with the Origin header that fabric8 sends."""
    return site.http.ws_connect(site.url(path), origin=f"http://127.0.0.1:{site.port}", **options)


async def test_each_event_of_a_watch_is_a_message(site: Site) -> None:
    async with connected(site, f"{MAPS}?watch=true", autoping=False) as socket:
        await site.ask("POST", MAPS, config_map("x"))
        await site.ask("DELETE", f"{MAPS}/x")
        events = [json.loads(await socket.receive_str()) for _ in range(2)]
        assert [(one["type"], one["object"]["metadata"]["name"]) for one in events] == [
            ("ADDED", "x"),
            ("DELETED", "x"),
        ]
        await socket.ping(b"there?")
        answer = await socket.receive()
        assert (answer.type, answer.data) == (WSMsgType.PONG, b"there?")


@pytest.mark.parametrize("leave", [leave_cleanly, vanish])
async def test_a_watch_ends_when_its_client_goes(site: Site, leave: Callable[..., Any]) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    async with connected(site, f"{MAPS}?watch=true") as socket:
        await socket.receive()
        assert site.api._flow._streams == 1
        await leave(socket)
        await eventually(lambda: not site.api._flow._streams, timeout_s=30)


async def test_a_watch_closes_its_socket_when_its_time_is_over(site: Site) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    async with connected(site, f"{MAPS}?watch=true&timeoutSeconds=1", protocols=["any"]) as socket:
        assert socket.protocol == "any"
        assert json.loads(await socket.receive_str())["type"] == "ADDED"
        assert (await socket.receive()).type is WSMsgType.CLOSE
        assert socket.close_code == 1000


async def test_a_watch_that_fails_says_why_in_a_message(site: Site) -> None:
    for number in range(3):
        await site.ask("PUT" if number else "POST", f"{MAPS}/x" if number else MAPS, config_map("x", n=str(number)))
    await site.compact()
    async with connected(site, f"{MAPS}?watch=true&resourceVersion=2") as socket:
        failed = json.loads(await socket.receive_str())
        assert (failed["type"], failed["object"]["code"]) == ("ERROR", 410)
        assert (await socket.receive()).type is WSMsgType.CLOSE


async def test_an_event_in_protobuf_is_a_binary_message(site: Site) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    accept = {"Accept": f"{PROTOBUF};as=PartialObjectMetadata;g=meta.k8s.io;v=v1"}
    async with connected(site, f"{MAPS}?watch=true", headers=accept) as socket:
        assert WatchEvent.FromString(await socket.receive_bytes()).type == "ADDED"


@pytest.mark.parametrize(("path", "status"), [("/api/v1/planets", 404), (f"{MAPS}", 400)])
async def test_a_watch_that_cannot_begin_is_refused_over_http(site: Site, path: str, status: int) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError) as caught:
        await connected(site, f"{path}?watch=true&labelSelector=)(")
    assert caught.value.status == status


async def test_an_upgrade_that_is_not_complete_is_a_bad_request(site: Site) -> None:
    headers = {"Connection": "Upgrade", "Upgrade": "websocket"}
    async with site.http.get(site.url(f"{MAPS}?watch=true"), headers=headers) as answer:
        assert (answer.status, (await answer.json())["reason"]) == (400, "BadRequest")


@pytest.mark.parametrize(
    ("protocols", "message"),
    [((), b"{}"), (("binary.k8s.io",), b"{}"), (("other", "base64.binary.k8s.io"), "e30=")],
)
async def test_a_log_comes_as_bytes_or_base64(protocols: tuple[str, ...], message: bytes | str) -> None:
    async with Site(Cluster(agents=NotingAgents())) as site:
        await site.cluster.create(node("n1"))
        await site.cluster.create(pod("web", node="n1"))
        async with connected(site, PATH, protocols=protocols) as socket:
            assert socket.protocol == (protocols[-1] if protocols else None)
            assert (await socket.receive()).data == message
            assert (await socket.receive()).type is WSMsgType.CLOSE
