"""``kubectl exec`` over a WebSocket, with a fake agent."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any

import aiohttp
import pytest

from controlplane.rest import exec as exec_
from tests.unit.rest.exec_support import V4, V5, Site, leave_cleanly, site, vanish

__all__ = ["site"]
OUTPUTS = "stdout=true&stderr=true"


async def test_a_command_says_what_it_prints_and_how_it_ended(site: Site) -> None:
    said, result = await site.run(f"p/exec?command=exit&command=3&container=main&{OUTPUTS}")
    assert said == [b"\x01", b"\x01out", b"\x02err"]
    assert (result["reason"], result["details"]["causes"]) == (
        "NonZeroExitCode",
        [{"reason": "ExitCode", "message": "3"}],
    )
    assert (await site.run(f"p/exec?command=exit&command=0&{OUTPUTS}"))[1] == {"metadata": {}, "status": "Success"}


@pytest.mark.parametrize(
    ("code", "result"), [(0, []), (3, [b"\x03command terminated with non-zero exit code: exit status 3"])]
)
async def test_the_original_protocol_reports_only_a_failure(site: Site, code: int, result: list[bytes]) -> None:
    async with site.connect(f"p/exec?command=exit&command={code}&stderr=true", ("channel.k8s.io",)) as socket:
        assert [message.data async for message in socket] == [b"\x02err", *result]


async def test_only_what_was_asked_for_is_sent(site: Site) -> None:
    said, _ = await site.run("p/exec?command=exit&command=0&stderr=true", (V4,))
    assert said == [b"\x02err"]


async def test_input_arrives_in_pieces_and_ends(site: Site) -> None:
    async with site.connect(f"p/exec?command=cat&stdin=true&tty=true&{OUTPUTS}") as socket:
        assert socket.protocol == V5
        sent = bytes(range(256)) * 4096
        await socket.send_bytes(b"\x04" + json.dumps({"Width": 80, "Height": 24}).encode())
        await socket.send_bytes(b"\x04[]")
        await socket.send_bytes(b"\x00" + sent)
        await socket.send_str("\x00typed")
        await socket.ping()
        await socket.send_bytes(b"\xff\x00")
        said = [message.data async for message in socket]
    assert said[1] == b"\x01" + sent + b"typed"
    start, size, *pieces = site.agents.inputs
    assert (start.start.stdin, start.start.tty, size.size.width, size.size.height) == (True, True, 80, 24)
    assert max(len(piece.stdin) for piece in pieces) == 64 * 1024


@pytest.mark.parametrize("leave", [leave_cleanly, vanish])
async def test_a_command_ends_when_its_client_goes(site: Site, leave: Callable[..., Any]) -> None:
    async with site.connect(f"p/exec?command=sleep&{OUTPUTS}") as socket:
        await socket.receive()
        await leave(socket)
        await asyncio.wait_for(site.agents.gone.wait(), 60)


async def test_a_client_is_missed_though_its_input_still_waits(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the server did not notice that the client had gone after Ctrl-C, and the command ran on."""
    monkeypatch.setattr(exec_, "_PING_S", 0.05)
    async with site.connect(f"p/exec?command=deaf&stdin=true&{OUTPUTS}") as socket:
        await socket.receive()
        sending = asyncio.create_task(socket.send_bytes(b"\x00" + bytes(15 << 20)))
        await asyncio.sleep(0.2)
        await socket.send_bytes(b"\x00more than is kept")
        await vanish(socket)
        await asyncio.wait_for(site.agents.gone.wait(), 60)
        await asyncio.gather(sending, return_exceptions=True)  # it fails if the connection has ended first


async def test_attached_is_who_gives_no_command(site: Site) -> None:
    said, result = await site.run(f"p/attach?container=main&{OUTPUTS}")
    assert (said, result["status"]) == ([b"\x01"], "Success")
    assert not site.agents.inputs[0].start.command


async def test_what_fails_on_the_node_is_the_result(site: Site) -> None:
    _, result = await site.run(f"p/exec?command=break&{OUTPUTS}")
    assert (result["status"], result["message"]) == ("Failure", "the agent of node n1 does not answer")


@pytest.mark.parametrize(
    ("path", "code", "why"),
    [
        (f"q/exec?command=true&{OUTPUTS}", 404, 'pods "q" not found'),
        (f"p/exec?command=true&container=x&{OUTPUTS}", 400, "container x is not valid for pod p"),
        (f"p/exec?{OUTPUTS}", 400, "at least one command"),
        ("p/exec?command=true", 400, "at least 1 of stdin, stdout, stderr"),
    ],
)
async def test_what_cannot_be_run_is_an_http_error(site: Site, path: str, code: int, why: str) -> None:
    upgrade = {"Upgrade": "SPDY/3.1", "Connection": "Upgrade", "X-Stream-Protocol-Version": "channel.k8s.io"}
    for method, headers in (("GET", {}), ("POST", upgrade)):
        async with site.http.request(method, site.url(path), headers=headers) as answer:
            status = await answer.json()
            assert (answer.status, status["code"]) == (code, code)
            assert why in status["message"]
    with pytest.raises(aiohttp.WSServerHandshakeError) as caught:
        await site.connect(path)
    assert caught.value.status == code


async def test_other_protocols_are_refused_with_the_name_of_ours(site: Site) -> None:
    path = site.url(f"p/exec?command=true&{OUTPUTS}")
    upgrade = {"Upgrade": "SPDY/3.1", "Connection": "Upgrade", "X-Stream-Protocol-Version": "channel.k8s.io"}
    for method, headers in (("POST", upgrade), ("GET", {}), ("GET", {"Sec-WebSocket-Protocol": V5})):
        async with site.http.request(method, path, headers=headers) as answer:
            assert (answer.status, V5 in (await answer.json())["message"]) == (400, True)
    with pytest.raises(aiohttp.WSServerHandshakeError):
        await site.connect(f"p/exec?command=true&{OUTPUTS}", ("base64.channel.k8s.io",))
    assert not site.agents.inputs


async def test_a_command_that_has_ended_is_no_failure_when_its_call_breaks_off(site: Site) -> None:
    """Regression: ``kubectl exec -i POD -- head -c 5`` with a long input sometimes failed with "Internal error from
    Core"."""
    _, result = await site.run(f"p/exec?command=exit-then-break&{OUTPUTS}")
    assert result["details"]["causes"] == [{"reason": "ExitCode", "message": "3"}]


async def test_a_websocket_library_may_send_an_origin(site: Site) -> None:
    url = site.url("p/exec?command=exit&command=0&stderr=1")
    async with site.http.ws_connect(url, protocols=["channel.k8s.io"], origin="http://localhost") as socket:
        assert [message.data async for message in socket] == [b"\x02err"]


@pytest.mark.parametrize(
    "headers",
    [{"User-Agent": "Mozilla/5.0"}, {"Pragma": "no-cache"}, {"Accept-Language": "en"}, {"Sec-Fetch-Mode": "websocket"}],
)
async def test_a_web_page_may_not_open_a_websocket(site: Site, headers: dict[str, str]) -> None:
    url = site.url("p/exec?command=exit&command=0&stderr=1")
    with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
        await site.http.ws_connect(url, protocols=[V4], origin="http://localhost", headers=headers)
