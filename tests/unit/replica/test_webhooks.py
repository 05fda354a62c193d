"""Admission webhooks that answer over HTTPS, in a cluster that sends them its writes."""

from __future__ import annotations

import asyncio
import base64
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from controlplane.api.admission.webhook_calls import ANSWER_BYTES_MAX, WebhookCalls
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.base.security.identity import node
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.replica.webhooks import WebhookConfigurations
from tests.fakes.pki import TestPki
from tests.unit.api.support import service
from tests.unit.rest.server_support import DEPLOYMENTS, MAPS, WEB, Site, config_map
from tests.waiting import eventually

Answer = Callable[[dict[str, Any]], dict[str, Any]]
CONFIGURATIONS = "/apis/admissionregistration.k8s.io/v1"
RULE = {"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}
PATCH = base64.b64encode(b'[{"op": "add", "path": "/data", "value": {"by": "hook"}}]').decode()


class Hook:
    """A webhook on a port of its own. ``answer`` is a function from the request to the response without its UID."""

    def __init__(self, folder: Path) -> None:
        self.answer: Answer = lambda _: {"allowed": True}
        self.asked: list[dict[str, Any]] = []
        pki = TestPki(folder)
        pair = pki.authority.issue(
            node("hook"), names=("127.0.0.1", "hook.default.svc"), now_ms=SystemClock().wall_ms(), days=1
        )
        pair.save(folder / "hook.crt", folder / "hook.key")
        self.ca = base64.b64encode(pki.ca.read_bytes()).decode()
        self._tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._tls.load_cert_chain(folder / "hook.crt", folder / "hook.key")
        self.port = 0
        self.delay_s = 0.0

    async def start(self, port: int = 0) -> None:
        app = web.Application(client_max_size=1 << 22)
        app.router.add_post("/{path:.*}", self._serve)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", port, ssl_context=self._tls)
        await site.start()
        self.port = self._runner.addresses[0][1]

    async def stop(self) -> None:
        await self._runner.cleanup()

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        asked = (await request.json())["request"]
        self.asked.append(asked)
        await asyncio.sleep(self.delay_s)
        response = self.answer(asked)
        if "raw" in response:
            return web.Response(**response["raw"])
        review = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview"}
        return web.json_response({**review, "response": {"uid": asked["uid"], **response}})

    def configuration(self, *, mutating: bool = False, name: str = "guard", **webhook: Any) -> dict[str, Any]:
        entry = {
            "name": f"{name}.example.com",
            "clientConfig": {"url": f"https://127.0.0.1:{self.port}/review", "caBundle": self.ca},
            "rules": [RULE],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }
        return {
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": f"{'Mutating' if mutating else 'Validating'}WebhookConfiguration",
            "metadata": {"name": name},
            "webhooks": [{**entry, **webhook}],
        }


@pytest.fixture
async def hook(tmp_path: Path) -> AsyncIterator[Hook]:
    made = Hook(tmp_path)
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site() as site:
        api, clock, rand = site.cluster.api, SystemClock(), SeededRand("webhooks")
        client = InProcessClient(api, clock=clock, rand=rand)
        informers = SharedInformers(client, clock=clock, rand=rand)
        WebhookConfigurations(api.admission, client, informers)
        calls = WebhookCalls(api, rand)
        api.admission.connect(calls.call)
        running = asyncio.create_task(informers.run())
        yield site
        running.cancel()
        await asyncio.wait({running})
        await calls.close()


async def configure(site: Site, configuration: dict[str, Any]) -> None:
    """Store the configuration, and return when it is in effect."""
    admission = site.cluster.api.admission
    names = {webhook["name"] for webhook in configuration["webhooks"]}
    status, made = await site.ask("POST", f"{CONFIGURATIONS}/{configuration['kind'].lower()}s", configuration)
    assert status == 201, made
    await eventually(lambda: names <= {webhook.name for webhook in admission.webhooks})


async def test_a_webhook_refuses_a_config_map_in_kubernetes_words(site: Site, hook: Hook) -> None:
    hook.answer = lambda asked: {
        "allowed": "secret" not in asked["object"]["data"],
        "status": {"message": "no secrets"},
    }
    await configure(site, hook.configuration())
    status, told = await site.ask("POST", MAPS, config_map("x", secret="1"))
    text = 'admission webhook "guard.example.com" denied the request: no secrets'
    assert (status, told["code"], told["message"], "reason" in told) == (400, 400, text, False)
    assert (await site.ask("POST", MAPS, config_map("y", open="1")))[0] == 201
    assert (await site.ask("GET", f"{MAPS}/x"))[0] == 404


async def test_a_webhook_behind_a_service_is_found_by_its_ready_endpoints(site: Site, hook: Hook) -> None:
    """The replica checks the name in the webhook's certificate, and connects to the Service's target port."""
    hook.answer = lambda _: {"allowed": True, "patchType": "JSONPatch", "patch": PATCH}
    await configure(site, hook.configuration(mutating=True, clientConfig=behind_service(hook)))
    status, told = await site.ask("POST", MAPS, config_map("x"))
    assert (status, told["message"].partition('s": ')[2]) == (500, 'service "hook" not found')
    await site.cluster.create(service("hook"))
    status, told = await site.ask("POST", MAPS, config_map("x"))
    assert (status, told["message"].partition('s": ')[2]) == (500, 'no endpoints available for service "hook"')
    slice_ = EndpointSlice(addressType="IPv4")
    slice_.metadata.name, slice_.metadata.namespace = "hook-1", "default"
    slice_.metadata.labels["kubernetes.io/service-name"] = "hook"
    slice_.ports.add(name="http", port=hook.port, protocol="TCP")
    slice_.endpoints.add(addresses=["127.0.0.9"]).conditions.ready = False
    slice_.endpoints.add(addresses=["127.0.0.1"]).conditions.ready = True
    await site.cluster.create(slice_)
    status, made = await site.ask("POST", MAPS, config_map("x"))
    assert (status, made["data"]) == (201, {"by": "hook"})


def behind_service(hook: Hook) -> dict[str, Any]:
    return {"service": {"name": "hook", "namespace": "default", "port": 80, "path": "/mutate"}, "caBundle": hook.ca}


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        ({"raw": {"status": 302, "headers": {"Location": "/elsewhere"}}}, "it answered 302 Found"),
        ({"raw": {"body": b" " * (ANSWER_BYTES_MAX + 1)}}, f"the answer has more than {ANSWER_BYTES_MAX} bytes"),
        ({"raw": {"text": "hello"}}, "received invalid webhook response: not valid JSON"),
        ({"raw": {"text": "{}"}}, "received invalid webhook response: webhook response was absent"),
        ({"allowed": True, "uid": "other"}, "received invalid webhook response: expected response.uid="),
        ({"allowed": True, "patch": "W10="}, "validating webhook may not return response.patch"),
    ],
)
async def test_an_answer_that_is_none_stops_the_write(site: Site, hook: Hook, answer: dict[str, Any], why: str) -> None:
    hook.answer = lambda _: answer
    await configure(site, hook.configuration())
    status, told = await site.ask("POST", MAPS, config_map("x"))
    assert (status, told["reason"]) == (500, "InternalError")
    assert told["message"].startswith('Internal error occurred: failed calling webhook "guard.example.com": ')
    assert why in told["message"]
    assert len(hook.asked) == 1


async def test_a_webhook_that_nobody_can_trust_is_not_asked(site: Site, hook: Hook, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    stranger = base64.b64encode(TestPki(tmp_path / "other").ca.read_bytes()).decode()
    url = f"https://127.0.0.1:{hook.port}/review"
    await configure(site, hook.configuration(name="stranger", clientConfig={"url": url, "caBundle": stranger}))
    _, told = await site.ask("POST", MAPS, config_map("x"))
    assert "certificate verify failed" in told["message"]
    await site.ask("DELETE", f"{CONFIGURATIONS}/validatingwebhookconfigurations/stranger")
    await configure(site, hook.configuration(name="junk", clientConfig={"url": url, "caBundle": "Cg=="}))
    _, told = await site.ask("POST", MAPS, config_map("x"))
    assert "unable to load root certificates" in told["message"]
    assert not hook.asked


async def test_a_webhook_that_takes_too_long_is_given_up(
    site: Site, hook: Hook, caplog: pytest.LogCaptureFixture
) -> None:
    hook.delay_s = 30
    await configure(site, hook.configuration(timeoutSeconds=1, failurePolicy="Ignore"))
    assert (await site.ask("POST", MAPS, config_map("x")))[0] == 201
    assert "context deadline exceeded" in caplog.text
    assert len(hook.asked) <= 1  # there is no request if this machine was stalled for that second


async def test_warnings_come_along_with_what_is_allowed_and_what_is_not(site: Site, hook: Hook) -> None:
    hook.answer = lambda asked: {"allowed": asked["name"] == "x", "warnings": ['hm "1"', "hm 2"]}
    await configure(site, hook.configuration())
    for name, status in (("x", 201), ("y", 400)):
        async with site.http.post(site.url(MAPS), json=config_map(name)) as answer:
            assert answer.status == status
            assert answer.headers.getall("Warning") == ['299 - "hm \\"1\\""', '299 - "hm 2"']
    async with site.http.delete(site.url(f"{MAPS}/x")) as answer:
        assert len(answer.headers.getall("Warning")) == 2


async def test_to_scale_is_an_update_of_scale_and_of_nothing_else(site: Site, hook: Hook) -> None:
    await site.ask("POST", DEPLOYMENTS, WEB)
    scale = {**RULE, "apiGroups": ["apps"], "resources": ["deployments/scale"]}
    hook.answer = lambda asked: {"allowed": asked["object"]["spec"]["replicas"] < 5, "status": {"message": "too many"}}
    await configure(site, hook.configuration(rules=[scale]))
    await configure(site, hook.configuration(name="whole", rules=[{**scale, "resources": ["deployments"]}]))
    merge = "application/merge-patch+json"
    assert (await site.ask("PATCH", f"{DEPLOYMENTS}/web/scale", {"spec": {"replicas": 4}}, merge))[0] == 200
    status, told = await site.ask("PATCH", f"{DEPLOYMENTS}/web/scale", {"spec": {"replicas": 5}}, merge)
    assert (status, told["message"].partition(": ")[2]) == (400, "too many")
    assert [asked["kind"]["kind"] for asked in hook.asked] == ["Scale", "Scale"]
    assert [asked["oldObject"]["spec"] for asked in hook.asked] == [{"replicas": 2}, {"replicas": 4}]


async def test_a_new_replica_lets_no_write_pass_before_it_knows_the_webhooks(site: Site, hook: Hook) -> None:
    await configure(site, hook.configuration())
    api, clock, rand = site.cluster.api, SystemClock(), SeededRand("new")
    api.admission.set((), ())
    client = InProcessClient(api, clock=clock, rand=rand)
    # these caches are never started
    WebhookConfigurations(api.admission, client, SharedInformers(client, clock=clock, rand=rand))
    hook.answer = lambda _: {"allowed": False}
    assert (await site.ask("POST", MAPS, config_map("x")))[0] == 400


async def test_a_closed_connection_is_not_taken_for_a_broken_webhook(site: Site, hook: Hook) -> None:
    """Regression: the webhook had answered before, and was then restarted on the same port."""
    await configure(site, hook.configuration())
    assert (await site.ask("POST", MAPS, config_map("x")))[0] == 201
    await hook.stop()
    await hook.start(hook.port)
    assert (await site.ask("POST", MAPS, config_map("y")))[0] == 201


async def test_a_write_that_comes_while_the_replica_stops_is_told_so(site: Site, hook: Hook) -> None:
    await configure(site, hook.configuration())
    calls = WebhookCalls(site.cluster.api, SeededRand("closed"))
    site.cluster.api.admission.connect(calls.call)
    await calls.close()
    status, told = await site.ask("POST", MAPS, config_map("x"))
    assert (status, told["message"].rpartition(": ")[2]) == (500, "this replica is shutting down")


@pytest.mark.parametrize(
    ("webhook", "why"),
    [
        ({"name": "short"}, "should be a domain with at least three segments separated by dots"),
        ({"clientConfig": {}}, "exactly one of url or service is required"),
        ({"clientConfig": {"url": "http://127.0.0.1/x"}}, "'https' is the only allowed URL scheme"),
        ({"timeoutSeconds": 31}, "the timeout value must be between 1 and 30 seconds"),
        ({"admissionReviewVersions": ["v2"]}, "must include at least one of v1, v1beta1"),
        ({"sideEffects": "Some"}, 'Unsupported value: "Some"'),
        ({"rules": [{**RULE, "operations": ["READ"]}]}, 'Unsupported value: "READ"'),
        ({"rules": [{**RULE, "apiGroups": ["*", "a"]}]}, "if '*' is present, must not specify other API groups"),
    ],
)
async def test_a_configuration_that_makes_no_sense_is_refused(
    site: Site, hook: Hook, webhook: dict[str, Any], why: str
) -> None:
    configuration = hook.configuration()
    configuration["webhooks"][0].update(webhook)
    status, told = await site.ask("POST", f"{CONFIGURATIONS}/validatingwebhookconfigurations", configuration)
    assert (status, told["reason"]) == (422, "Invalid")
    assert why in told["message"]


async def test_a_configuration_with_a_wrong_type_cannot_be_read(site: Site, hook: Hook) -> None:
    configuration = hook.configuration()
    configuration["webhooks"][0]["clientConfig"] = 7
    status, told = await site.ask("POST", f"{CONFIGURATIONS}/validatingwebhookconfigurations", configuration)
    assert (status, "clientConfig" in told["message"]) == (400, True)


async def test_what_a_configuration_leaves_out_is_filled_in(site: Site, hook: Hook) -> None:
    configuration = hook.configuration(mutating=True, clientConfig={"service": {"name": "a", "namespace": "b"}})
    _, made = await site.ask("POST", f"{CONFIGURATIONS}/mutatingwebhookconfigurations", configuration)
    (webhook,) = made["webhooks"]
    assert (webhook["failurePolicy"], webhook["matchPolicy"], webhook["reinvocationPolicy"]) == (
        "Fail",
        "Equivalent",
        "Never",
    )
    assert (webhook["timeoutSeconds"], webhook["clientConfig"]["service"]["port"]) == (10, 443)
    assert (webhook["namespaceSelector"], webhook["rules"][0]["scope"]) == ({}, "*")
