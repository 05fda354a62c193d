"""Custom resources over Kubernetes' API: they are served as soon as their definition is stored."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.kube.encoding.unstructured import check_text, from_values
from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.rest.custom_kinds_support import DEFINITIONS, SHIP, SHIPS, site
from tests.unit.rest.server_support import AGGREGATED, TABLE, Site

__all__ = ["site"]

APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"


async def test_a_kind_is_served_at_once_with_table_scale_and_status(site: Site):
    async with site.http.get(site.url(SHIPS)) as unknown:
        assert unknown.status == 404
    assert (await site.ask("POST", DEFINITIONS, definition()))[0] == 201
    status, made = await site.ask("POST", SHIPS, SHIP)
    assert status == 201, made
    assert made["metadata"]["generation"] == 1
    _, table = await site.ask("GET", SHIPS, accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]] == ["Name", "Crew"]
    assert table["rows"][0]["cells"] == ["ahoy", 3]
    merge = "application/merge-patch+json"
    _, scale = await site.ask("PATCH", f"{SHIPS}/ahoy/scale", {"spec": {"replicas": 5}}, merge)
    assert scale["spec"]["replicas"] == 5
    _, after = await site.ask("PATCH", f"{SHIPS}/ahoy/status", {"status": {"crew": 5}, "spec": {"crew": 9}}, merge)
    assert (after["spec"]["crew"], after["status"], after["metadata"]["generation"]) == (5, {"crew": 5}, 2)


async def test_a_second_definition_of_a_kind_is_refused_until_the_first_is_gone(site: Site):
    await site.ask("POST", DEFINITIONS, definition())
    await site.ask("GET", SHIPS)
    second = definition(names={"plural": "boats", "kind": "Ship"}) | {"metadata": {"name": "boats.sea.example.com"}}
    status, told = await site.ask("POST", DEFINITIONS, second)
    assert (status, told["details"]["causes"][0]["field"]) == (422, "spec.names.kind")
    assert "is already in use by ships.sea.example.com" in told["message"]
    assert (await site.ask("POST", DEFINITIONS, definition()))[1]["reason"] == "AlreadyExists"

    first = f"{DEFINITIONS}/ships.sea.example.com"
    await site.ask("DELETE", first)
    await site.ask("PATCH", first, {"metadata": {"finalizers": None}}, "application/merge-patch+json")
    assert (await site.ask("POST", DEFINITIONS, second))[0] == 201


async def test_discovery_names_it_with_its_short_name_and_versions(site: Site):
    versions = [version(), version("v2", storage=False)]
    await site.ask("POST", DEFINITIONS, definition(versions=versions))
    _, resources = await site.ask("GET", "/apis/sea.example.com/v2")
    assert [row["name"] for row in resources["resources"]] == ["ships", "ships/status", "ships/scale"]
    assert resources["resources"][0]["shortNames"] == ["sh"]
    _, everything = await site.ask("GET", "/apis", accept=AGGREGATED)
    group = next(item for item in everything["items"] if item["metadata"]["name"] == "sea.example.com")
    assert [one["version"] for one in group["versions"]] == ["v2", "v1"]  # the newest version is preferred


async def test_one_object_is_read_and_written_in_every_version(site: Site):
    await site.ask("POST", DEFINITIONS, definition(versions=[version(), version("v2", storage=False)]))
    await site.ask("POST", SHIPS, SHIP)
    second = SHIPS.replace("/v1/", "/v2/")
    _, listed = await site.ask("GET", second)
    assert [(one["apiVersion"], one["spec"]["crew"]) for one in listed["items"]] == [("sea.example.com/v2", 3)]
    await site.ask("PATCH", f"{second}/ahoy", {"spec": {"crew": 4}}, "application/merge-patch+json")
    _, first = await site.ask("GET", f"{SHIPS}/ahoy")
    assert (first["apiVersion"], first["spec"]["crew"]) == ("sea.example.com/v1", 4)


async def test_an_object_is_completed_pruned_and_judged_by_the_schema(site: Site):
    await site.ask("POST", DEFINITIONS, definition())
    _, made = await site.ask("POST", SHIPS, {**SHIP, "spec": {"crew": 3}})
    assert made["spec"] == {"crew": 3, "home": "Kiel"}
    status, told = await site.ask("POST", SHIPS, {**SHIP, "metadata": {"name": "x"}, "spec": {"crew": 0}})
    assert status == 422
    why = "Invalid value: 0: spec.crew in body should be greater than or equal to 1"
    assert told["message"] == f'Ship.sea.example.com "x" is invalid: spec.crew: {why}'


@pytest.mark.parametrize("kind", ["Event", "Namespace", "Node", "Pod", "Service", "ServiceAccount"])
async def test_a_custom_kind_may_be_called_as_one_of_kubernetes(kind: str, site: Site):
    """Knative, for instance, defines a kind named Service."""
    plural = f"{kind.lower()}s"
    defined = definition(names={"plural": plural, "kind": kind})
    defined["metadata"]["name"] = f"{plural}.sea.example.com"
    assert (await site.ask("POST", DEFINITIONS, defined))[0] == 201
    url = f"/apis/sea.example.com/v1/namespaces/default/{plural}"
    sent = {"apiVersion": "sea.example.com/v1", "kind": kind, "metadata": {"name": "x"}, "spec": {"crew": 3}}
    status, one = await site.ask("POST", url, sent)
    assert (status, one["kind"]) == (201, kind), one
    assert (await site.ask("GET", url, accept=TABLE))[1]["rows"][0]["cells"] == ["x", 3]
    _, resources = await site.ask("GET", "/apis/sea.example.com/v1")
    assert [row["name"] for row in resources["resources"]] == [plural, f"{plural}/status", f"{plural}/scale"]
    assert (await site.ask("GET", f"{url}/x/log"))[0] == 404
    status, gone = await site.ask("DELETE", f"{url}/x")
    assert (status, gone["status"]) == (200, "Success"), gone


def _with_status(schema: dict[str, Any], **subresources: Any) -> dict[str, Any]:
    root = {"type": "object", "x-kubernetes-preserve-unknown-fields": True, "properties": {"status": schema}}
    return definition(versions=[version(schema={"openAPIV3Schema": root}, subresources=subresources)])


@pytest.mark.parametrize("value", ["Afloat", "", 0, False, [], [{"port": "Kiel"}]])
@pytest.mark.parametrize("is_subresource", [False, True])
async def test_status_that_is_not_a_mapping_is_stored(site: Site, value: Any, is_subresource: bool):
    """Regression: the write succeeded, but the status was dropped."""
    parts: dict[str, Any] = {"status": {}} if is_subresource else {}
    await site.ask("POST", DEFINITIONS, _with_status({"x-kubernetes-preserve-unknown-fields": True}, **parts))
    _, made = await site.ask("POST", SHIPS, {**SHIP, "status": "New"})
    assert made.get("status") == (None if is_subresource else "New")
    path = f"{SHIPS}/ahoy/status" if is_subresource else f"{SHIPS}/ahoy"
    assert (await site.ask("PUT", path, {**made, "status": value}))[0] == 200
    assert (await site.ask("PATCH", f"{SHIPS}/ahoy", {"spec": {"crew": 4}}, MERGE))[0] == 200
    assert [one["status"] for one in (await site.ask("GET", SHIPS))[1]["items"]] == [value]
    _, applied = await site.ask("PATCH", f"{path}?fieldManager=a&force=true", {**SHIP, "status": "Sunk"}, APPLY)
    assert applied["status"] == "Sunk"
    assert "status" not in (await site.ask("PATCH", path, {"status": None}, MERGE))[1]


async def test_status_that_is_a_list_is_pruned_and_gets_its_defaults(site: Site):
    voyage = {"type": "object", "properties": {"port": {"type": "string", "default": "Kiel"}}}
    await site.ask("POST", DEFINITIONS, _with_status({"type": "array", "items": voyage}, status={}))
    _, made = await site.ask("POST", SHIPS, SHIP)
    code, written = await site.ask("PUT", f"{SHIPS}/ahoy/status", {**made, "status": [{"unknown": 1}]})
    assert (code, written["status"]) == (200, [{"port": "Kiel"}])


async def test_unreadable_metadata_of_an_embedded_object_is_a_bad_update_and_an_invalid_patch(site: Site):
    embedded = {"type": "object", "x-kubernetes-embedded-resource": True, "x-kubernetes-preserve-unknown-fields": True}
    await site.ask("POST", DEFINITIONS, _with_status(embedded))
    change = {"status": {"apiVersion": "v1", "kind": "Pod", "metadata": {"generation": "1"}}}
    assert (await site.ask("POST", SHIPS, {**SHIP, **change}))[0] == 400
    _, made = await site.ask("POST", SHIPS, SHIP)
    assert (await site.ask("PUT", f"{SHIPS}/ahoy", {**made, **change}))[0] == 400
    assert (await site.ask("PATCH", f"{SHIPS}/ahoy", change, MERGE))[0] == 422


async def test_update_status_over_grpc_prunes_the_status_and_adds_its_defaults(site: Site):
    """Regression: unknown fields were stored, and a required field with a default was reported as missing."""
    voyage = {"type": "object", "required": ["port"], "properties": {"port": {"type": "string", "default": "Kiel"}}}
    await site.ask("POST", DEFINITIONS, _with_status(voyage, status={}))
    _, made = await site.ask("POST", SHIPS, SHIP)
    sent = from_values({**made, "status": {"unknown": 1}}, made["apiVersion"], "Ship")
    client = InProcessClient(site.cluster.api, clock=SystemClock(), rand=SeededRand(1))
    written = await client.update_status(sent)
    assert written.status.text == b'{"port":"Kiel"}'
    assert b"unknown" not in written.metadata.SerializeToString()  # it has no owner either


@pytest.mark.parametrize(("subresources", "wanted"), [({}, {"crew": 2}), ({"status": {}}, None)])
async def test_client_side_apply_changes_the_status_unless_it_is_a_subresource(
    site: Site, subresources: dict[str, Any], wanted: Any
):
    """Regression: `qd apply` reported success, but kept the status of the first manifest."""
    await site.ask("POST", DEFINITIONS, _with_status({"x-kubernetes-preserve-unknown-fields": True}, **subresources))
    await site.ask("GET", SHIPS)
    client = InProcessClient(site.cluster.api, clock=SystemClock(), rand=SeededRand(1))
    for status in ({"crew": 1, "port": "Kiel"}, {"crew": 2}):
        await client.apply({**SHIP, "status": status}, default_namespace="default")
    assert (await site.ask("GET", f"{SHIPS}/ahoy"))[1].get("status") == wanted


async def test_status_of_the_wrong_type_is_refused_and_the_stored_status_stays(site: Site):
    """Regression: the write succeeded, and removed the stored status."""
    await site.ask("POST", DEFINITIONS, definition())
    await site.ask("POST", SHIPS, SHIP)
    await site.ask("PATCH", f"{SHIPS}/ahoy/status", {"status": {"crew": 5}}, MERGE)
    status, refusal = await site.ask("PATCH", f"{SHIPS}/ahoy/status", {"status": "Afloat"}, MERGE)
    assert (status, refusal["details"]["causes"][0]["field"]) == (422, "status")
    assert (await site.ask("GET", f"{SHIPS}/ahoy"))[1]["status"] == {"crew": 5}


def test_status_of_a_built_in_kind_must_be_a_mapping():
    job = Unstructured(api_version="batch/v1", kind="Job", status={"text": b'"Done"'})
    with pytest.raises(ApiError, match="must be JSON objects"):
        check_text(job)
    assert not from_values({"kind": "Job", "metadata": {}, "status": "Done"}, "batch/v1", "Job").HasField("status")


@pytest.mark.parametrize(
    "status",
    [
        {"conditions": [{"type": "Established", "status": "False"}]},
        {"acceptedNames": {"kind": "Boat"}},
        {"acceptedNames": {"categories": ["air"]}},
    ],
)
async def test_apply_conflicts_with_the_status_that_the_server_gave_a_definition(site: Site, status: dict[str, Any]):
    """Regression: no manager owned that status, so the apply succeeded without force."""
    _, made = await site.ask("POST", DEFINITIONS, definition())
    path = f"{DEFINITIONS}/{made['metadata']['name']}"
    await site.ask("PATCH", path, {"spec": {"names": {"categories": ["sea"]}}}, MERGE)
    config = {"apiVersion": made["apiVersion"], "kind": made["kind"], "status": status}
    code, refusal = await site.ask("PATCH", f"{path}/status?fieldManager=a", config, APPLY)
    assert code == 409
    assert 'conflict with "kube-apiserver" with subresource "status"' in refusal["message"]
    assert (await site.ask("PATCH", f"{path}/status?fieldManager=a&force=true", config, APPLY))[0] == 200


async def test_generated_definition_with_an_empty_status_can_be_applied_again(site: Site):
    """Older versions of controller-gen write this status into each definition."""
    config = {**definition(), "status": {"acceptedNames": {"kind": "", "plural": ""}, "conditions": []}}
    path = f"{DEFINITIONS}/{config['metadata']['name']}?fieldManager=a"
    (first, made), (second, again) = [await site.ask("PATCH", path, config, APPLY) for _ in range(2)]
    assert (first, second, again["status"]) == (201, 200, made["status"])


async def test_definition_without_owners_gets_none_from_its_accepted_names(site: Site):
    _, made = await site.ask("POST", DEFINITIONS, definition())
    path = f"{DEFINITIONS}/{made['metadata']['name']}"
    await site.ask("PATCH", path, {"metadata": {"managedFields": [{}]}}, MERGE)
    _, changed = await site.ask("PATCH", path, {"spec": {"names": {"categories": ["sea"]}}}, MERGE)
    assert changed["status"]["acceptedNames"]["categories"] == ["sea"]
    assert "managedFields" not in changed["metadata"]
