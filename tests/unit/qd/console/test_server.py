"""Which requests the console's port accepts, and the contents of its event stream."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable

import aiohttp
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.diagnosis.finding import ClusterFinding
from controlplane.qd.console.server import ConsoleServer
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import MARKUP, FakeMachine, Rig, console, crashing, event, pod
from tests.waiting import eventually


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    async with console(FakeMachine()) as made:
        yield made


@pytest.fixture
async def web() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as made:
        yield made


async def test_the_page_and_its_parts_load_nothing_from_elsewhere_and_cannot_be_framed(
    rig: Rig, web: aiohttp.ClientSession
) -> None:
    for name, kind in {"": "text/html", "page.js": "text/javascript", "look.css": "text/css"}.items():
        async with web.get(rig.at(name)) as answer:
            assert (answer.status, answer.content_type) == (200, kind)
            assert "http" not in (await answer.text()).replace("http://www.w3.org/2000/svg", "")
            policy = answer.headers["Content-Security-Policy"]
            assert policy.startswith("default-src 'none'; script-src 'self';")
            assert "frame-ancestors 'none'" in policy


@pytest.mark.parametrize("name", ["server.py", "..%2fserver.py", "%2e%2e/server.py", "page", "nothing.js"])
async def test_nothing_but_the_pages_files_is_served(rig: Rig, web: aiohttp.ClientSession, name: str) -> None:
    async with web.get(rig.at(name)) as answer:
        assert answer.status in (401, 404)


@pytest.mark.parametrize("said", [{}, {"Authorization": "Bearer "}, {"Authorization": "Bearer guess"}])
async def test_without_the_secret_nothing_is_told_or_done(
    rig: Rig, web: aiohttp.ClientSession, said: dict[str, str]
) -> None:
    async with web.get(rig.at("live"), headers=said) as answer:
        assert answer.status == 401
    for action in ("kill", "start", "cut", "mend"):
        async with web.post(rig.at(action), headers=said, json={"names": ["r1"]}) as answer:
            assert answer.status == 401
    assert rig.machine is not None
    assert rig.machine.done == []


async def test_a_secret_may_be_any_bytes_and_is_refused_all_the_same(rig: Rig) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", rig.server.port)
    writer.write(b"GET /live HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer \xff\r\n\r\n")
    assert b" 401 " in await reader.readline()
    writer.close()


@pytest.mark.parametrize(
    "said",
    [
        {"Host": "evil.example"},
        {"Host": "127.0.0.1.evil.example"},
        {"Host": "["},
        {"Origin": "http://evil.example"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
    ],
)
async def test_other_names_and_other_pages_are_refused_even_with_the_secret(
    rig: Rig, web: aiohttp.ClientSession, said: dict[str, str]
) -> None:
    async with web.post(rig.at("kill"), headers={**rig.headers, **said}, json={"names": ["r1"]}) as answer:
        assert answer.status == 403
    assert rig.machine is not None
    assert rig.machine.done == []


async def test_a_button_kills_and_starts_and_a_refusal_says_why(rig: Rig, web: aiohttp.ClientSession) -> None:
    headers = {**rig.headers, "Origin": rig.at("").rstrip("/")}
    for action, names, status, text in (
        ("kill", ["r1"], 200, "r1 was killed"),
        ("start", ["r1"], 200, "r1 runs again"),
        ("kill", ["r9"], 409, "no process 'r9' in this cluster"),
        ("cut", ["r1", "r2"], 200, "the link between r1 and r2 is cut"),
        ("mend", ["r1", "r2"], 200, "the link between r1 and r2 is mended"),
    ):
        async with web.post(rig.at(action), headers=headers, json={"names": names}) as answer:
            assert (answer.status, await answer.text()) == (status, text)
    assert rig.machine is not None
    assert rig.machine.done == ["kill r1", "start r1", "cut r1 r2", "mend r1 r2"]


@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"names": "r"}', b'{"names": [3]}', b'{"names": []}', b"{", b"\xff", b"[" * 4_000]
)
async def test_what_is_no_request_is_refused(rig: Rig, web: aiohttp.ClientSession, body: bytes) -> None:
    for action, wanted in (("kill", '{"names": [PROCESS]}'), ("cut", '{"names": [PROCESS, PROCESS]}')):
        async with web.post(rig.at(action), headers=rig.headers, data=body) as answer:
            assert (answer.status, await answer.text()) == (400, f"the body must be {wanted}")


async def test_a_body_has_a_limit(rig: Rig, web: aiohttp.ClientSession) -> None:
    async with web.post(rig.at("kill"), headers=rig.headers, data=b" " * 5_000) as answer:
        assert answer.status == 413


async def test_a_cluster_that_is_not_this_machines_cannot_be_broken(web: aiohttp.ClientSession) -> None:
    async with console(None) as rig:
        async with web.post(rig.at("kill"), headers=rig.headers, json={"names": ["r1"]}) as answer:
            assert answer.status == 403
        async with web.get(rig.at("live"), headers=rig.headers) as answer:
            assert json.loads(await answer.content.readline())["machine"] is None


async def test_the_stream_begins_with_everything_and_goes_on_with_what_changed(
    rig: Rig, web: aiohttp.ClientSession
) -> None:
    rig.api.put(node("node-1"))
    async with web.get(rig.at("live"), headers=rig.headers) as answer:
        seen = json.loads(await answer.content.readline())
        assert set(seen) == {
            "now_ms", "access", "forecast", "problems", "nodes", "services", "events", "serving", "replicas",
            "curves", "machine", "applications", "workloads", "autoscalers", "event_counts", "timeline",
        }  # fmt: skip
        assert seen["replicas"]["leader"] == "r2"

        async def until(holds: Callable[[], bool]) -> None:
            while not holds():
                news = json.loads(await answer.content.readline())
                assert "replicas" not in news  # the replicas have not changed
                seen.update(news)

        await until(lambda: [row["name"] for row in seen["nodes"]["rows"]] == ["node-1"])
        rig.api.put(pod("web-1", "node-1"))
        await until(lambda: seen["nodes"]["ready"] == 1 and seen["serving"]["serves"])


async def test_an_ingress_without_its_access_rules_is_a_problem(
    rig: Rig, web: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def findings(_client: object) -> list[ClusterFinding]:
        return [ClusterFinding("ingress_refused", "all requests get 403", "Protect it", "Ingress default/admin")]

    monkeypatch.setattr("controlplane.qd.console.live.read_ingress_findings", findings)
    async with web.get(rig.at("live"), headers=rig.headers) as answer:
        while b"Ingress default/admin: all requests get 403" not in (line := await answer.content.readline()):
            assert line


async def test_a_stream_without_news_has_a_heartbeat(web: aiohttp.ClientSession) -> None:
    rig = Rig(None)
    rig.live.sections = lambda _selection: {"nodes": 1}  # type: ignore[method-assign,assignment,misc]
    await rig.server.start(0)
    try:
        async with web.get(rig.at("live"), headers=rig.headers) as answer:
            assert set(json.loads(await answer.content.readline())) == {"now_ms", "nodes"}
            assert set(json.loads(await answer.content.readline())) == {"now_ms"}
    finally:
        await rig.server.stop()


async def test_a_stream_has_the_objects_that_were_selected(rig: Rig, web: aiohttp.ClientSession) -> None:
    for one in (node("node-1"), pod("web-1", "node-1"), pod("db-1", "node-1")):
        rig.api.put(one)
    async with web.get(rig.at("live?namespace=default&search=db"), headers=rig.headers) as answer:
        found = None
        while found != ["default/db-1"]:
            nodes = json.loads(await answer.content.readline()).get("nodes") or {"rows": []}
            found = [row["name"] for each in nodes["rows"] for row in each["pods"]["rows"]]


async def test_a_pod_shows_its_containers_events_and_logs_of_the_previous_one_too(
    rig: Rig, web: aiohttp.ClientSession
) -> None:
    rig.api.put(crashing("web-1", "node-1"))
    rig.api.put(event("e1", "back-off restarting"))
    with rig.live.watched():
        await eventually(lambda: not rig.live.sections()["access"]["loading"])
    async with web.get(rig.at("pod?namespace=default&name=web-1"), headers=rig.headers) as answer:
        found = await answer.json()
    (container,) = found["containers"]
    assert (found["status"], found["node"]) == ("CrashLoopBackOff", "node-1")
    assert container["state"].endswith("before, ended with exit code 3; restarts: 4")
    assert [log["text"] for log in container["logs"]] == [f"app {MARKUP}\n", f"app before {MARKUP}\n"]
    assert [one["message"] for one in found["events"]] == ["back-off restarting"]
    async with web.get(rig.at("pod?namespace=default&name=gone"), headers=rig.headers) as answer:
        assert (answer.status, await answer.text()) == (409, "the pod no longer exists, or you may not read it")
    async with web.get(rig.at("pod?namespace=default&name=web-1")) as answer:
        assert answer.status == 401


async def test_only_so_many_pages_look_at_once(
    rig: Rig, web: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.qd.console.server._PAGES_MAX", 1)
    async with web.get(rig.at("live"), headers=rig.headers) as first:
        await first.content.readline()
        async with web.get(rig.at("live"), headers=rig.headers) as second:
            assert second.status == 503


async def test_a_port_in_use_is_named(rig: Rig) -> None:
    other = ConsoleServer(rig.live, None, clock=SystemClock(), rand=SeededRand(2))
    with pytest.raises(ConfigError, match=rf"cannot listen on 127.0.0.1:{rig.server.port}: .*--port"):
        await other.start(rig.server.port)
