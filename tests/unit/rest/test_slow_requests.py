"""Each slow request is logged with the duration of each step, and with the request ID that the client receives."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from controlplane.api import request as requests
from controlplane.api.service import add_services
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.api_pb2_grpc import ResourcesStub
from controlplane.transport.server import listen, new_server
from tests.unit.api import support
from tests.unit.api.admission.admission_support import Hooks, no
from tests.unit.rest.server_support import MAPS, Site, config_map


@pytest.fixture
async def site(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """A site on which every request counts as slow."""
    monkeypatch.setattr(requests, "SLOW_REQUEST_S", 0.0)
    caplog.set_level(logging.WARNING, "quarterdeck.requests")
    async with Site() as site:
        yield site


def slow_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "quarterdeck.requests"]


def steps_of(line: str) -> dict[str, float]:
    found = re.search(r"steps='([^']*)'", line)
    assert found is not None
    return {name: float(seconds) for name, seconds in (step.split("=") for step in found[1].split())}


async def create(site: Site, manifest: dict[str, Any], **headers: str) -> str:
    """Create an object, and return the ID of the request."""
    sent = {name.replace("_", "-"): value for name, value in headers.items()}
    async with site.http.post(site.url(MAPS), json=manifest, headers=sent) as answer:
        assert answer.status == 201
        return answer.headers["Audit-Id"]


async def test_a_slow_request_is_logged_once_with_its_id_and_steps(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    request_id = await create(site, config_map("a"))
    (line,) = slow_lines(caplog)
    assert f"id={request_id} " in line
    assert "operation='create configmaps default'" in line
    assert "code=201" in line
    assert {"body", "answer"} <= steps_of(line).keys()


async def test_the_client_can_choose_the_id_of_its_request(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    assert await create(site, config_map("a"), Audit_Id="mine") == "mine"
    assert " id=mine " in slow_lines(caplog)[0]
    forged = await create(site, config_map("b"), Audit_Id="x caller=root")
    assert re.fullmatch(r"[0-9a-f-]{36}", forged)


async def test_a_quick_request_is_not_logged(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "SLOW_REQUEST_S", 60.0)
    await create(site, config_map("a"))
    assert slow_lines(caplog) == []


async def test_a_watch_is_never_a_slow_request(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    async with site.http.get(site.url(f"{MAPS}?watch=1&timeoutSeconds=1")) as answer:
        assert answer.headers["Audit-Id"]
        await answer.read()
    assert slow_lines(caplog) == []


async def test_a_slow_call_over_grpc_is_logged_alike(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    server = new_server()
    add_services(server, site.cluster.api)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub: Any = ResourcesStub(channel)
        await stub.Create(api_pb2.CreateRequest(object=api_pb2.Object(config_map=support.config_map("a"))))
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.Get(api_pb2.GetRequest(resource="configmaps", namespace="default", name="none"))
    await server.stop(None)
    created, missing = slow_lines(caplog)
    assert "operation='create configmaps default/a' code=200" in created
    assert steps_of(created).keys() == {"authentication", "queue", "authorization", "admission", "commit", "answer"}
    assert "operation='get configmaps default/none' code=404" in missing


@pytest.mark.provokes("KeyError: 'surprise'")
async def test_an_unexpected_error_is_logged_with_the_id_that_the_client_gets(
    site: Site, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise KeyError("surprise")

    monkeypatch.setattr(site.cluster.api.admission, "review", fail)
    async with site.http.post(site.url(MAPS), json=config_map("a"), headers={"Audit-Id": "mine"}) as answer:
        told = await answer.json()
    assert (answer.status, told["reason"]) == (500, "InternalError")
    assert told["message"] == "internal error; the API server's log has the details under the id mine"
    assert "event=request_failed id=mine operation='create configmaps default'" in caplog.text


async def test_the_time_of_webhooks_is_a_step_even_if_one_denies_the_request(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    hooks = Hooks(site.cluster.api.admission)
    hooks.add("strict", lambda _: no("never"))
    hooks.go_on.clear()
    creating = asyncio.create_task(site.ask("POST", MAPS, config_map("a")))
    await hooks.called.wait()
    await asyncio.sleep(0.05)
    hooks.go_on.set()
    status, _ = await creating
    (line,) = slow_lines(caplog)
    assert f"code={status} " in line
    assert steps_of(line)["webhooks"] >= 0.04
