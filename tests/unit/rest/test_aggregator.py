"""Requests and discovery for the APIs of extension servers."""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from multidict import CIMultiDict

from controlplane.api.access.front_proxy import FrontProxy
from controlplane.api.destinations import Destination
from controlplane.api.extension_servers import ExtensionServer
from controlplane.base.clock import ManualClock
from controlplane.kube.errors import ApiError, NotFoundError
from controlplane.rest import aggregator
from controlplane.rest.extension_discovery import resources_text
from controlplane.rest.relay import HttpRelay, Outgoing
from tests.fakes.hanging import in_virtual_time, never
from tests.unit.api.access.access_support import ALICE, binding
from tests.unit.api.support import Cluster
from tests.unit.rest.forwarding import Front, Handler, echo, server_context, shout, started
from tests.unit.rest.server_support import AGGREGATED

API = "/apis/tides.example.com/v1"
TIDES = f"{API}/namespaces/default/tides"
SERVER = ExtensionServer("tides.example.com", "v1", "default", "tides", 443, "", True, 100, 10, is_available=True)
RESOURCES = [
    {"name": "tides", "kind": "Tide", "namespaced": True, "verbs": ["get"], "shortNames": ["td"]},
    {"name": "tides/status", "kind": "Tide", "namespaced": True, "verbs": ["get"]},
    {"name": "pods/depth", "kind": "MetricValueList", "namespaced": True, "verbs": ["get"]},
]


@pytest.fixture
async def front(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Front]:
    monkeypatch.setattr(aggregator, "_OWN_ANSWER_S", 600.0)  # the machine may be overloaded
    async with started(tmp_path) as front:
        yield front


async def extend(front: Front, handler: Handler, name: str = "tides.default.svc", **changes: Any) -> ExtensionServer:
    """Register a server that accepts only the certificate of the front proxy, as the ConfigMap describes it."""
    settings = (await front.front_proxy.certificate()).settings()
    tls = server_context(front, name)
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.load_verify_locations(cadata=settings["requestheader-client-ca-file"])

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        subject = dict(one[0] for one in request.get_extra_info("peercert")["subject"])
        assert subject["commonName"] in json.loads(settings["requestheader-allowed-names"])
        return web.json_response({"resources": RESOURCES}) if request.path == API else await handler(request)

    await front.add_service("tides", await front.serve(handle, tls))
    bundle = base64.b64encode(front.gate.pki.ca.read_bytes()).decode()
    server = replace(SERVER, **{"ca_bundle": bundle, "is_insecure": False, **changes})
    front.aggregator.set_servers([server])
    return server


async def versions_of(front: Front, group: str) -> Any:
    _, found = await front.ask("/apis", headers={"Accept": AGGREGATED})
    return next(one["versions"] for one in found["items"] if one["metadata"]["name"] == group)


async def test_the_server_learns_the_caller_only_from_the_replica(front: Front) -> None:
    await extend(front, echo)
    await front.gate.let({"verbs": ["create"], "apiGroups": [SERVER.group], "resources": ["tides"]}, "default")
    front.caller = ALICE
    forged = {"X-Remote-User": "root", "x-remote-group": "system:masters", "Authorization": "Bearer other"}
    status, seen = await front.ask(f"{TIDES}?dryRun=All", "POST", data="{}", headers=forged)
    assert (status, seen["path"], seen["body"]) == (200, f"{TIDES}?dryRun=All", "{}")
    assert [tuple(one) for one in seen["headers"] if one[0].lower().startswith(("x-remote", "auth"))] == [
        ("X-Remote-User", "alice"),
        *(("X-Remote-Group", group) for group in ("devs", "quarterdeck:users", "system:authenticated")),
    ]


async def test_roles_decide_before_a_request_is_forwarded(front: Front) -> None:
    await extend(front, echo)
    await front.gate.let({"verbs": ["list"], "apiGroups": [SERVER.group], "resources": ["tides"]}, "default")
    front.caller = ALICE
    paths = {API: 200, TIDES: 200, f"{TIDES}?watch=1": 403, f"{TIDES}/x": 403, f"{API}/tides": 403}
    assert {path: (await front.ask(path))[0] for path in paths} == paths
    front.caller, front.cluster.api.access.certificates = None, True
    assert [(await front.ask(path))[0] for path in (API, TIDES)] == [403, 401]


async def test_a_path_cannot_leave_what_was_authorized(front: Front) -> None:
    await extend(front, echo)
    for dots in ("..", "%2e%2E"):
        assert (await front.ask(f"{TIDES}/x/{dots}/y"))[0] == 400


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"name": "other.default.svc"}, "Hostname mismatch"),
        ({"ca_bundle": "bm8="}, "unable to load the caBundle"),
        ({"service": "gone"}, 'services "gone" not found'),
        ({"is_available": False}, "kubectl describe apiservice v1.tides.example.com"),
    ],
)
async def test_an_unusable_server_is_a_503(front: Front, changes: dict[str, Any], why: str) -> None:
    await extend(front, echo, **changes)
    status, failure = await front.ask(TIDES)
    assert status == 503
    assert why in failure["message"]
    assert await versions_of(front, SERVER.group) == [{"version": "v1", "freshness": "Stale", "resources": []}]


async def test_verification_can_be_skipped(front: Front) -> None:
    await extend(front, echo, "other.default.svc", ca_bundle="", is_insecure=True)
    assert (await front.ask(TIDES))[0] == 200


async def test_the_certificate_needs_no_memfd(front: Front, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: some builds of Python lack ``os.memfd_create``, so every request failed with 500."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    await extend(front, echo)
    assert (await front.ask(TIDES))[0] == 200


async def test_events_of_a_watch_arrive_one_by_one(front: Front) -> None:
    received = asyncio.Event()

    async def watch(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"first\n")
        await received.wait()
        await response.write(b"second\n")
        return response

    await extend(front, watch)
    async with front.http.get(front.url(f"{TIDES}?watch=true")) as answer:
        assert await answer.content.readline() == b"first\n"
        received.set()
        assert await answer.read() == b"second\n"


async def test_a_websocket_passes_through(front: Front) -> None:
    await extend(front, shout)
    async with front.http.ws_connect(front.url(f"{TIDES}/x/console")) as socket:
        await socket.send_str("ahoy")
        assert await socket.receive_str() == "AHOY"


@pytest.mark.quick
async def test_a_server_that_hangs_harms_nothing_else(front: Front, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(_request: web.BaseRequest) -> web.StreamResponse:
        return await asyncio.Future()

    server = await extend(front, hang)
    await front.aggregator.wait_for_new_servers()
    monkeypatch.setattr(aggregator, "_ANSWER_S", 0.01)
    monkeypatch.setattr(aggregator, "_OWN_ANSWER_S", 0.01)
    assert (await front.ask(TIDES))[0] == 504
    with pytest.raises(ApiError, match="no answer"):
        await front.aggregator.read(server, TIDES)
    assert (await versions_of(front, "apps"))[0]["freshness"] == "Current"


async def test_both_forms_of_discovery_show_the_api_until_it_is_removed(front: Front) -> None:
    await extend(front, echo)
    ((tides, pods),) = (one["resources"] for one in await versions_of(front, SERVER.group))
    assert (tides["resource"], tides["scope"], tides["shortNames"]) == ("tides", "Namespaced", ["td"])
    assert tides["responseKind"] == {"group": SERVER.group, "version": "v1", "kind": "Tide"}
    assert ("responseKind" in pods, pods["subresources"][0]["subresource"]) == (False, "depth")
    assert (await front.ask("/apis"))[1]["groups"][-1]["name"] == SERVER.group
    assert await front.ask(API) == (200, {"resources": RESOURCES})
    front.aggregator.set_servers([])
    assert [(await front.ask(path))[0] for path in (API, f"/apis/{SERVER.group}")] == [404, 404]


async def test_the_schema_is_listed_once_the_server_has_one(front: Front) -> None:
    path, asked, has_schema = f"/openapi/v3{API}", asyncio.Event(), False

    async def schema(_request: web.BaseRequest) -> web.StreamResponse:
        asked.set()
        return web.json_response({"openapi": "3.0.0"}, status=200 if has_schema else 404)

    await extend(front, schema)
    await asked.wait()
    assert API[1:] not in (await front.ask("/openapi/v3"))[1]["paths"]
    has_schema = True
    while not (listed := (await front.ask("/openapi/v3"))[1]["paths"].get(API[1:])):
        front.cluster.clock.advance(30)
    assert listed == {"serverRelativeURL": path}
    assert await front.ask(path) == (200, {"openapi": "3.0.0"})


async def test_the_control_plane_reads_by_path(front: Front) -> None:
    await extend(front, echo)
    seen = json.loads(await front.aggregator.read_path(f"{TIDES}?a=b"))
    assert (seen["path"], dict(seen["headers"])["X-Remote-User"]) == (f"{TIDES}?a=b", "system:kube-aggregator")
    with pytest.raises(NotFoundError):
        await front.aggregator.read_path("/apis/other.example.com/v1/things")


async def test_versions_are_ordered_by_priority_and_maturity(front: Front) -> None:
    priorities = {"v1alpha1": 20, "v10": 10, "v2": 10, "v3beta2": 10, "v3beta1": 10, "edge": 10}
    front.aggregator.set_servers(
        replace(SERVER, version=version, version_priority=one, is_available=False)
        for version, one in priorities.items()
    )
    _, group = await front.ask(f"/apis/{SERVER.group}")
    assert [one["version"] for one in group["versions"]] == list(priorities)


async def test_a_server_replaces_the_metrics_api_but_no_other_built_in_api(front: Front) -> None:
    metrics = await extend(front, echo, group="metrics.k8s.io", version="v1beta1")
    front.aggregator.set_servers([metrics, replace(metrics, group="apiregistration.k8s.io", version="v1")])
    assert (await front.ask("/apis/metrics.k8s.io/v1beta1/nodes"))[1]["method"] == "GET"
    assert [one["resources"] for one in await versions_of(front, "metrics.k8s.io")] == [[]]
    assert (await front.ask("/apis/apiregistration.k8s.io/v1/apiservices"))[1]["kind"] == "APIServiceList"


@pytest.mark.parametrize(
    "document", [b"<html>", b"[]", b'{"resources": 1}', b'{"resources": [1]}', b'{"resources": [{"verbs": [1]}]}']
)
def test_invalid_resources_never_reach_discovery(document: bytes) -> None:
    with pytest.raises(ApiError, match="is not a valid APIResourceList"):
        resources_text(document, SERVER)


async def test_all_replicas_share_one_certificate_until_it_is_damaged_old_or_from_the_future() -> None:
    one = Cluster()
    proxies = [FrontProxy(cluster.kv, one.clock) for cluster in (one, Cluster(join=one, name="r2", seed=2))]
    (first,) = set(await asyncio.gather(*(proxy.certificate() for proxy in proxies)))
    await one.put_raw(b"/quarterdeck/front-proxy", b"damaged")
    second = await proxies[0].certificate()
    one.clock.advance(3_400 * 86_400)
    third = await proxies[1].certificate()
    assert len({first, second, third, await FrontProxy(one.kv, ManualClock()).certificate()}) == 4


async def test_the_default_role_reads_only_the_settings_of_extension_servers(front: Front) -> None:
    await front.gate.write(binding("extension-apiserver-authentication-reader", "Role", "kube-system"))
    front.caller = ALICE
    maps = "/api/v1/namespaces/kube-system/configmaps"
    assert (await front.ask(f"{maps}?fieldSelector=metadata.name%3Dextension-apiserver-authentication"))[0] == 200
    assert (await front.ask(maps))[0] == 403


@pytest.mark.parametrize(("code", "is_gone"), [(200, True), (404, True), (409, True), (403, False), (500, False)])
async def test_the_replica_deletes_an_object_only_with_its_uid(front: Front, code: int, is_gone: bool) -> None:
    seen = []

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "DELETE":
            seen.append((request.path, (await request.json())["preconditions"]))
        return web.json_response({}, status=code)

    server = await extend(front, answer)
    with nullcontext() if is_gone else pytest.raises(ApiError, match=f"DELETE {TIDES}/ebb: {code}"):
        await front.aggregator.delete(server, f"{TIDES}/ebb", "7")
    assert seen == [(f"{TIDES}/ebb", {"uid": "7"})]


@pytest.mark.quick
def test_a_request_fails_if_no_endpoint_accepts_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async def send() -> None:
        silent = Destination("http", "127.0.0.1", 1)
        outgoing = Outgoing(silent, "POST", "/", CIMultiDict(), alternatives=(silent,))
        relay = HttpRelay()
        try:
            async with asyncio.timeout(60), relay.send(outgoing):
                pytest.fail("there is an answer")
        finally:
            await relay.close()

    monkeypatch.setattr("aiohappyeyeballs.start_connection", never)
    with pytest.raises(ApiError, match="timeout"):
        in_virtual_time(send())
