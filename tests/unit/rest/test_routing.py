"""Requests as kubectl and other clients of Kubernetes send them, over a real port."""

from __future__ import annotations

import asyncio
import json
import re
from typing import Any

import pytest

from controlplane.api.codec import as_answered
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown
from tests.unit.api.support import pod
from tests.unit.rest.server_support import AGGREGATED, DEPLOYMENTS, MAPS, TABLE, WEB, Site, config_map


async def test_both_forms_of_discovery_name_every_kind(site: Site) -> None:
    _, legacy = await site.ask("GET", "/apis/apps/v1?timeout=32s")
    assert {"deployments", "deployments/status", "deployments/scale", "replicasets"} <= {
        row["name"] for row in legacy["resources"]
    }
    _, groups = await site.ask("GET", "/apis/")
    assert {"apps", "batch", "discovery.k8s.io"} <= {group["name"] for group in groups["groups"]}
    for group in groups["groups"]:
        found = await site.ask("GET", f"/apis/{group['name']}")
        assert found == (200, {"kind": "APIGroup", "apiVersion": "v1", **group})
    async with site.http.get(site.url("/apis/none.example.com")) as answer:
        assert answer.status == 404
    async with site.http.get(site.url("/api?timeout=32s"), headers={"Accept": AGGREGATED}) as answer:
        assert answer.headers["Content-Type"] == "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
        (core,) = json.loads(await answer.text())["items"]
    assert {"pods", "nodes", "services", "configmaps"} <= {r["resource"] for r in core["versions"][0]["resources"]}


async def test_the_version_is_that_of_kubernetes_with_ours_behind_it(site: Site) -> None:
    """Regression: the version was v0.1.0, so Helm refused charts for Kubernetes 1.25 and later."""
    _, told = await site.ask("GET", "/version?timeout=32s")
    assert (told["major"], told["minor"]) == ("1", "37")
    assert re.fullmatch(r"v1\.37\.0\+quarterdeck\.[0-9A-Za-z.-]+", told["gitVersion"])
    assert all(told.values())
    assert told["gitVersion"].endswith(told["gitCommit"])


async def test_openapi_says_that_the_server_validates_and_which_fields_there_are(site: Site) -> None:
    _, index = await site.ask("GET", "/openapi/v3?timeout=32s")
    _, apps = await site.ask("GET", index["paths"]["apis/apps/v1"]["serverRelativeURL"])
    patches = [path["patch"] for path in apps["paths"].values()]
    deployment = next(p for p in patches if p["x-kubernetes-group-version-kind"]["kind"] == "Deployment")
    assert "fieldValidation" in [parameter["name"] for parameter in deployment["parameters"]]
    assert "io.k8s.api.apps.v1.DeploymentSpec" in apps["components"]["schemas"]


async def test_an_object_is_created_read_changed_and_deleted(site: Site) -> None:
    status, made = await site.ask("POST", f"{MAPS}?fieldManager=kubectl-create", config_map("x", a="1"))
    assert (status, made["metadata"]["namespace"]) == (201, "default")
    assert await site.ask("GET", f"{MAPS}/x") == (200, made)
    merge = "application/merge-patch+json"
    _, changed = await site.ask("PATCH", f"{MAPS}/x", {"data": {"b": "2"}, "metadata": {"labels": {"l": "v"}}}, merge)
    assert (changed["data"], changed["metadata"]["labels"]) == ({"a": "1", "b": "2"}, {"l": "v"})
    status, refused = await site.ask("PUT", f"{MAPS}/x", made)
    assert (status, refused["reason"], refused["code"]) == (409, "Conflict", 409)
    status, gone = await site.ask("DELETE", f"{MAPS}/x", {"propagationPolicy": "Background"})
    assert (status, gone["status"], gone["details"]["name"]) == (200, "Success", "x")
    status, missing = await site.ask("GET", f"{MAPS}/x")
    assert (status, missing["reason"], missing["message"]) == (404, "NotFound", 'configmaps "x" not found')


async def test_a_new_object_has_a_status_though_nothing_is_in_it(site: Site) -> None:
    """Regression: the Python client raised AttributeError for a Deployment that was just created."""
    assert (await site.ask("POST", DEPLOYMENTS, WEB))[1]["status"] == {}


def test_what_strict_clients_insist_on_is_there_though_it_is_empty() -> None:
    """Regression: the Python client refused every list of pods, because a container's status had no imageID."""
    made = pod("p")
    made.status.containerStatuses.add(name="main", image="host")
    status = as_answered(made)["status"]["containerStatuses"][0]
    empty = {"imageID": "", "ready": False, "restartCount": 0, "state": {}, "lastState": {}}
    assert status == {"name": "main", "image": "host", **empty}


async def test_a_dry_run_changes_nothing(site: Site) -> None:
    assert (await site.ask("POST", f"{MAPS}?dryRun=All", config_map("x")))[0] == 201
    assert (await site.ask("GET", f"{MAPS}/x"))[0] == 404


async def test_what_kubectl_create_sends_is_protobuf(site: Site) -> None:
    namespace = Namespace()
    namespace.metadata.name = "team"
    envelope = Unknown(typeMeta=TypeMeta(apiVersion="v1", kind="Namespace"), raw=namespace.SerializeToString())
    body = b"k8s\0" + envelope.SerializeToString()
    status, made = await site.ask("POST", "/api/v1/namespaces", body, "application/vnd.kubernetes.protobuf")
    assert (status, made["kind"], made["metadata"]["name"]) == (201, "Namespace", "team")
    status, refused = await site.ask("POST", "/api/v1/namespaces", b"k8s\0\xff", "application/vnd.kubernetes.protobuf")
    assert (status, refused["reason"]) == (400, "BadRequest")


async def test_a_strategic_patch_merges_containers_by_their_names(site: Site) -> None:
    await site.ask("POST", DEPLOYMENTS, WEB)
    patch = {"spec": {"template": {"spec": {"containers": [{"name": "b", "env": [{"name": "E", "value": "1"}]}]}}}}
    strategic = "application/strategic-merge-patch+json"
    status, changed = await site.ask("PATCH", f"{DEPLOYMENTS}/web", patch, strategic)
    containers = changed["spec"]["template"]["spec"]["containers"]
    assert (status, [c["name"] for c in containers]) == (200, ["a", "b"])
    assert containers[1]["env"] == [{"name": "E", "value": "1"}]


async def test_a_list_has_pages_selectors_and_tables(site: Site) -> None:
    for name in ("a", "b", "c"):
        await site.ask("POST", MAPS, config_map(name, k="v"))
    _, page = await site.ask("GET", f"{MAPS}?limit=2")
    assert (page["kind"], [item["metadata"]["name"] for item in page["items"]]) == ("ConfigMapList", ["a", "b"])
    _, rest = await site.ask("GET", f"{MAPS}?limit=2&continue={page['metadata']['continue']}")
    assert [item["metadata"]["name"] for item in rest["items"]] == ["c"]
    _, one = await site.ask("GET", f"{MAPS}?fieldSelector=metadata.name%3Db")
    assert [item["metadata"]["name"] for item in one["items"]] == ["b"]
    _, table = await site.ask("GET", f"{MAPS}?limit=500", accept=TABLE)
    assert [column["name"] for column in table["columnDefinitions"]] == ["Name", "Data", "Age"]
    assert [row["cells"][:2] for row in table["rows"]] == [["a", 1], ["b", 1], ["c", 1]]
    assert table["rows"][0]["object"]["kind"] == "PartialObjectMetadata"


async def test_a_list_is_of_the_revision_that_the_client_names(site: Site) -> None:
    """Regression: ``resourceVersionMatch=Exact`` was answered with the newest state."""
    for name in "ab":
        _, made = await site.ask("POST", MAPS, config_map(name))
    version = made["metadata"]["resourceVersion"]
    await site.ask("DELETE", f"{MAPS}/a")
    for query, names in (
        (f"resourceVersion={version}&resourceVersionMatch=Exact", ["a", "b"]),
        (f"resourceVersion={version}&limit=5", ["a", "b"]),
        (f"resourceVersion={version}&resourceVersionMatch=NotOlderThan&limit=5", ["b"]),
        (f"resourceVersion={version}", ["b"]),
        ("resourceVersion=0&limit=5", ["b"]),
    ):
        _, listed = await site.ask("GET", f"{MAPS}?{query}")
        assert [item["metadata"]["name"] for item in listed["items"]] == names, query
    status, refused = await site.ask("GET", f"{MAPS}?resourceVersion=999999&resourceVersionMatch=Exact")
    assert (status, refused["reason"]) == (504, "Timeout")
    assert refused["details"]["causes"][0]["reason"] == "ResourceVersionTooLarge"
    await site.compact()
    status, refused = await site.ask("GET", f"{MAPS}?resourceVersion={version}&resourceVersionMatch=Exact")
    assert (status, refused["reason"], refused["metadata"]) == (410, "Expired", {})


@pytest.mark.parametrize(
    "query",
    [
        "resourceVersionMatch=Exact",
        "resourceVersion=0&resourceVersionMatch=Exact",
        "resourceVersion=5&resourceVersionMatch=Near",
        "resourceVersion=5&resourceVersionMatch=Exact&continue=x",
    ],
)
async def test_a_match_of_no_revision_is_refused(site: Site, query: str) -> None:
    status, refused = await site.ask("GET", f"{MAPS}?{query}")
    assert (status, refused["details"]["causes"][0]["field"]) == (422, "resourceVersionMatch")


async def test_a_list_that_was_compacted_away_can_be_gone_on_with(site: Site) -> None:
    for name in "abc":
        await site.ask("POST", MAPS, config_map(name))
    _, first = await site.ask("GET", f"{MAPS}?limit=1")
    await site.ask("DELETE", f"{MAPS}/b")
    await site.compact()
    status, expired = await site.ask("GET", f"{MAPS}?limit=1&continue={first['metadata']['continue']}")
    assert (status, expired["reason"]) == (410, "Expired")
    _, rest = await site.ask("GET", f"{MAPS}?continue={expired['metadata']['continue']}")
    assert [item["metadata"]["name"] for item in rest["items"]] == ["c"]
    assert int(rest["metadata"]["resourceVersion"]) > int(first["metadata"]["resourceVersion"])


async def test_a_scale_is_read_and_set(site: Site) -> None:
    await site.ask("POST", DEPLOYMENTS, WEB)
    merge = "application/merge-patch+json"
    status, scale = await site.ask("PATCH", f"{DEPLOYMENTS}/web/scale", {"spec": {"replicas": 5}}, merge)
    assert (status, scale["kind"], scale["spec"]) == (200, "Scale", {"replicas": 5})
    assert scale["status"]["selector"] == "app=web"
    scale["spec"]["replicas"] = 0
    assert (await site.ask("PUT", f"{DEPLOYMENTS}/web/scale", scale))[1]["spec"] == {}
    status, refused = await site.ask("PUT", f"{DEPLOYMENTS}/web/scale", {"spec": {"replicas": "many"}})
    assert (status, refused["reason"]) == (400, "BadRequest")


async def test_a_watch_goes_on_from_its_list(site: Site) -> None:
    _, listed = await site.ask("GET", MAPS)
    since = listed["metadata"]["resourceVersion"]
    url = site.url(f"{MAPS}?watch=true&resourceVersion={since}")
    async with site.http.get(url) as answer:
        await site.ask("POST", MAPS, config_map("x"))
        await site.ask("DELETE", f"{MAPS}/x")
        lines = [json.loads(await answer.content.readline()) for _ in range(2)]
    assert [(line["type"], line["object"]["metadata"]["name"]) for line in lines] == [("ADDED", "x"), ("DELETED", "x")]
    async with site.http.get(f"{url}&timeoutSeconds=1") as answer:
        await answer.read()  # reads to the end


async def test_a_watch_from_a_compacted_revision_says_expired_in_its_stream(site: Site) -> None:
    for number in range(5):
        await site.ask("PUT" if number else "POST", f"{MAPS}/x" if number else MAPS, config_map("x", n=str(number)))
    await site.compact()
    async with site.http.get(site.url(f"{MAPS}?watch=1&resourceVersion=2")) as answer:
        async with asyncio.timeout(60):
            (line,) = [json.loads(line) async for line in answer.content]
    assert (answer.status, line["type"], line["object"]["reason"], line["object"]["code"]) == (
        200, "ERROR", "Expired", 410,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("method", "path", "body", "expected"),
    [
        ("POST", MAPS, {**config_map("x"), "data": 1}, (400, "BadRequest")),
        ("POST", MAPS, {**config_map("x"), "metadata": {"name": "x", "namespace": "other"}}, (400, "BadRequest")),
        ("POST", MAPS, WEB, (400, "BadRequest")),
        ("POST", MAPS, b"{", (400, "BadRequest")),
        ("POST", f"{MAPS}?dryRun=Some", config_map("x"), (422, "Invalid")),
        ("PATCH", f"{MAPS}/x", {}, (415, "UnsupportedMediaType")),
        ("GET", f"{MAPS}?limit=many", None, (400, "BadRequest")),
        ("GET", "/api/v1/planets", None, (404, "NotFound")),
        ("POST", f"{MAPS}/x", {}, (405, "MethodNotAllowed")),
        ("GET", "/api/v1/namespaces/default/pods/p/planets", None, (404, "NotFound")),
        ("DELETE", f"{MAPS}/x", [1], (400, "BadRequest")),
        ("DELETE", f"{MAPS}/x", {"gracePeriodSeconds": "soon"}, (400, "BadRequest")),
    ],
)
async def test_a_bad_request_gets_a_status_with_its_reason(
    site: Site, method: str, path: str, body: Any, expected: tuple[int, str]
) -> None:
    status, told = await site.ask(method, path, body)
    assert (status, told["kind"], told["status"]) == (expected[0], "Status", "Failure")
    assert (told["code"], told["reason"]) == expected
    assert told["message"]


async def test_who_shows_no_certificate_is_unauthorized_where_one_is_needed() -> None:
    async with Site(guarded=True) as site:
        status, told = await site.ask("GET", MAPS)
        assert (status, told["reason"]) == (401, "Unauthorized")
        async with site.http.get(site.url(f"{MAPS}?watch=true")) as answer:
            assert answer.status == 401


async def test_a_patch_of_the_uid_and_the_marks_of_deletion_is_refused_for_all_of_them(site: Site) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    meta = {"uid": "other", "deletionTimestamp": "2025-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30}
    status, refused = await site.ask("PATCH", f"{MAPS}/x", {"metadata": meta}, "application/merge-patch+json")
    assert status == 422
    assert [cause["field"] for cause in refused["details"]["causes"]] == [f"metadata.{name}" for name in meta]


async def test_a_patch_with_a_malformed_resource_version_is_a_bad_request(site: Site) -> None:
    """Regression: the answer was a conflict, after which clients try again."""
    await site.ask("POST", MAPS, config_map("x"))
    patch = {"metadata": {"resourceVersion": "new"}}
    assert (await site.ask("PATCH", f"{MAPS}/x", patch, "application/merge-patch+json"))[0] == 400
