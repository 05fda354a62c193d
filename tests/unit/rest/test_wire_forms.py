"""Watches, versions, time limits and protobuf answers, where the differential test does not look."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import pytest

from controlplane.api.codec import as_answered_message
from controlplane.kube.encoding.envelope import packed
from controlplane.pb.k8s.apiextensions_v1_pb2 import CustomResourceDefinition
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.rest.bodies import PROTOBUF
from tests.unit.rest.negotiation_support import opened, raw
from tests.unit.rest.server_support import DEPLOYMENTS, MAPS, WEB, Site, config_map

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site() as site:
        await site.ask("POST", MAPS, config_map("a"))
        yield site


@pytest.mark.parametrize(
    ("path", "first"),
    [
        ("/api/v1/watch/namespaces/default/configmaps", "a"),
        ("/api/v1/watch/namespaces/default/configmaps/b", "b"),
        (f"{MAPS}?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan", "b"),
    ],
)
async def test_a_watch_begins_where_its_path_and_options_say(site, path, first):
    async with site.http.get(site.url(path)) as answer:
        await site.ask("POST", MAPS, config_map("b"))
        event = json.loads(await answer.content.readline())
    assert (event["type"], event["object"]["metadata"]["name"]) == ("ADDED", first)


@pytest.mark.parametrize(
    "rest",
    [
        "?",
        "/a?",
        "/missing?",
        "?resourceVersionMatch=NotOlderThan&",
        "?resourceVersionMatch=Exact&",
        "?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&",
    ],
)
async def test_a_future_version_gets_a_timeout_instead_of_older_data(site, rest):
    async with site.http.get(site.url(f"{MAPS}{rest}resourceVersion=1000000")) as answer:
        causes = (await answer.json())["details"]["causes"]
        assert (answer.status, answer.headers["Retry-After"]) == (504, "1")
    assert [cause["reason"] for cause in causes] == ["ResourceVersionTooLarge"]


async def test_a_request_ends_at_its_timeout(site, monkeypatch):
    async def never(*_args, **_options):
        await asyncio.Event().wait()

    monkeypatch.setattr(site.cluster.kv, "range", never)
    status, refused = await site.ask("GET", f"{MAPS}/a?timeout=20ms")
    assert (status, refused["reason"]) == (504, "Timeout")


async def test_a_selector_may_have_thousands_of_values(site):
    values = ",".join(f"value-{number}" for number in range(10_000))
    status, listed = await site.ask("GET", f"{MAPS}?labelSelector=app+notin+({values})")
    assert (status, len(listed["items"])) == (200, 1)


async def test_a_pod_template_has_a_security_context_in_protobuf(site):
    """Regression: Go clients got a nil pointer, and ClusterLoader2 hung."""
    await site.ask("POST", DEPLOYMENTS, WEB)
    _, body = await raw(site, f"{DEPLOYMENTS}/web", PROTOBUF)
    assert opened(body, "Deployment", Deployment).spec.template.spec.HasField("securityContext")


@pytest.mark.parametrize(("stored", "sent"), [(b"{no", b"{}"), (b'{"a":NaN}', b"{}"), (b'{"f:a":{}}', b'{"f:a":{}}')])
def test_invalid_managed_fields_do_not_reach_protobuf_clients(stored, sent):
    obj = ConfigMap()
    obj.metadata.managedFields.add(manager="m").fieldsV1.Raw = stored
    assert ConfigMap.FromString(as_answered_message(obj)).metadata.managedFields[0].fieldsV1.Raw == sent


async def test_a_definition_may_be_sent_in_protobuf(site):
    """Regression: the Go client of apiextensions, which prefers protobuf, got the status 415."""
    sent = CustomResourceDefinition()
    sent.metadata.name, sent.spec.group, sent.spec.scope = "ships.example.com", "example.com", "Cluster"
    sent.spec.names.plural, sent.spec.names.kind = "ships", "Ship"
    schema = sent.spec.versions.add(name="v1", served=True, storage=True).schema.openAPIV3Schema
    schema.type, crew, flags = "object", schema.properties["crew"], schema.properties["flags"]
    crew.type, crew.default.raw, crew.items.schema.type, crew.items.schema.minimum = "array", b"[1]", "integer", 0
    flags.type, flags.additionalProperties.allows, flags.additionalProperties.schema.type = "object", True, "string"
    body = packed("apiextensions.k8s.io/v1", "CustomResourceDefinition", sent.SerializeToString())
    _, made = await site.ask("POST", DEFINITIONS, body, PROTOBUF)
    assert made["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"] == {
        "crew": {"type": "array", "default": [1], "items": {"type": "integer", "minimum": 0}},
        "flags": {"type": "object", "additionalProperties": {"type": "string"}},
    }
    _, body = await raw(site, f"{DEFINITIONS}/ships.example.com", PROTOBUF)
    assert opened(body, "CustomResourceDefinition", CustomResourceDefinition).spec.versions == sent.spec.versions


async def test_an_error_about_a_secret_does_not_show_its_values(site):
    secret = {"metadata": {"name": "s"}, "stringData": {"pin": 987654}}
    status, refused = await site.ask("POST", "/api/v1/namespaces/default/secrets", secret)
    assert (status, "stringData.pin" in refused["message"], "987654" in refused["message"]) == (400, True, False)


async def test_a_dry_run_in_the_query_counts_although_a_deletion_has_a_body(site):
    assert (await site.ask("DELETE", f"{MAPS}/a?dryRun=All", {}))[0] == 200
    assert (await site.ask("GET", f"{MAPS}/a"))[0] == 200
