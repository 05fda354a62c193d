"""The Accept header selects the form of an answer: metadata only, in JSON or protobuf, or a Table."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.pb.k8s.meta_v1_pb2 import PartialObjectMetadata, PartialObjectMetadataList, Status, WatchEvent
from controlplane.pb.k8s.runtime_pb2 import Unknown
from controlplane.rest.bodies import PROTOBUF
from controlplane.rest.negotiation import METADATA
from tests.unit.rest.access_support import MAY_I
from tests.unit.rest.access_support import site as guarded
from tests.unit.rest.negotiation_support import opened, raw
from tests.unit.rest.server_support import MAPS, TABLE, Site, config_map

__all__ = ["guarded"]

ONE = f"application/json;as={METADATA};g=meta.k8s.io;v=v1"
MANY = f"application/json;as={METADATA}List;g=meta.k8s.io;v=v1"
#: The Accept header of client-go's metadata client.
GO = f"{PROTOBUF};as={METADATA};g=meta.k8s.io;v=v1,{ONE},application/json"
#: The Accept header of client-go's typed clients.
TYPED = f"{PROTOBUF},application/json"
STREAMED = "watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
NAMES = "application/json;as=Table;g=meta.k8s.io;v=v1"


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site() as site:
        await site.ask("POST", MAPS, {**config_map("a", k="v"), "metadata": {"name": "a", "labels": {"x": "y"}}})
        yield site


async def test_metadata_comes_without_the_rest_of_the_object(site: Site) -> None:
    _, one = await site.ask("GET", f"{MAPS}/a", accept=ONE)
    assert (one["kind"], one["apiVersion"], set(one)) == (
        METADATA,
        "meta.k8s.io/v1",
        {"kind", "apiVersion", "metadata"},
    )
    assert one["metadata"]["labels"] == {"x": "y"}
    _, many = await site.ask("GET", MAPS, accept=MANY)
    assert (many["kind"], many["items"]) == (f"{METADATA}List", [one])
    assert int(many["metadata"]["resourceVersion"]) >= int(one["metadata"]["resourceVersion"])
    merge = "application/merge-patch+json"
    for method, path, body, kind in (
        ("POST", MAPS, config_map("b"), "application/json"),
        ("POST", f"{MAPS}?dryRun=All", config_map("c"), "application/json"),
        ("PATCH", f"{MAPS}/b", {"data": {"k": "w"}}, merge),
    ):
        _, written = await site.ask(method, path, body, kind, accept=ONE)
        assert (written["kind"], "data" in written) == (METADATA, False)
    assert "resourceVersion" not in (await site.ask("POST", f"{MAPS}?dryRun=All", config_map("c"), accept=ONE))[1]


async def test_metadata_comes_as_protobuf_to_clients_that_prefer_it(site: Site) -> None:
    content_type, body = await raw(site, f"{MAPS}/a", GO)
    one = opened(body, METADATA, PartialObjectMetadata)
    assert (content_type, one.metadata.name, dict(one.metadata.labels)) == (PROTOBUF, "a", {"x": "y"})
    assert one.metadata.resourceVersion
    content_type, body = await raw(site, f"{MAPS}?limit=1", GO.replace(METADATA, f"{METADATA}List"))
    many = opened(body, f"{METADATA}List", PartialObjectMetadataList)
    assert (content_type, list(many.items)) == (PROTOBUF, [one])
    assert many.metadata.resourceVersion


async def events(site: Site, path: str, accept: str, count: int) -> list[Any]:
    """The first events of a watch."""
    async with site.http.get(site.url(path), headers={"Accept": accept}) as answer:
        if "protobuf" not in answer.headers["Content-Type"]:
            return [json.loads(await answer.content.readline()) for _ in range(count)]
        assert answer.headers["Content-Type"] == f"{PROTOBUF};stream=watch"
        sizes_and_events = []
        for _ in range(count):
            size = int.from_bytes(await answer.content.readexactly(4), "big")
            sizes_and_events.append(WatchEvent.FromString(await answer.content.readexactly(size)))
        return sizes_and_events


async def test_a_watch_of_metadata_has_bookmarks_of_the_same_kind(site: Site) -> None:
    """Regression: client-go's metadata informers ended their watch at each bookmark, because they know no other
    kind."""
    path = f"{MAPS}?{STREAMED}&timeoutSeconds=60"
    for _ in range(2):  # the second watch gets the cached events of the first
        added, bookmark = await events(site, path, ONE, 2)
        assert (added["type"], added["object"]["kind"], "data" in added["object"]) == ("ADDED", METADATA, False)
        assert (bookmark["type"], bookmark["object"]["kind"]) == ("BOOKMARK", METADATA)
        assert bookmark["object"]["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}
        added, bookmark = await events(site, path, GO, 2)
        assert (added.type, opened(added.object.raw, METADATA, PartialObjectMetadata).metadata.name) == ("ADDED", "a")
        marked = opened(bookmark.object.raw, METADATA, PartialObjectMetadata).metadata
        assert (bookmark.type, dict(marked.annotations)) == ("BOOKMARK", {"k8s.io/initial-events-end": "true"})
        assert marked.resourceVersion
        assert (await events(site, path, "*/*", 1))[0]["object"]["data"] == {"k": "v"}


async def test_objects_come_as_protobuf_to_clients_that_prefer_it(site: Site) -> None:
    content_type, body = await raw(site, f"{MAPS}/a", TYPED)
    one = opened(body, "ConfigMap", ConfigMap)
    version = (await site.ask("GET", f"{MAPS}/a"))[1]["metadata"]["resourceVersion"]
    assert (content_type, dict(one.data), one.metadata.resourceVersion) == (PROTOBUF, {"k": "v"}, version)
    async with site.http.post(site.url(MAPS), json=config_map("b"), headers={"Accept": TYPED}) as answer:
        assert (answer.status, opened(await answer.read(), "ConfigMap", ConfigMap).metadata.name) == (201, "b")
    _, body = await raw(site, f"{MAPS}?limit=1", TYPED)
    many = opened(body, "ConfigMapList", PartialObjectMetadataList)  # all lists have the same field numbers
    assert Unknown.FromString(body[4:]).typeMeta.apiVersion == "v1"
    assert [ConfigMap.FromString(item.SerializeToString()) for item in many.items] == [one]
    assert getattr(many.metadata, "continue")


async def test_a_watch_sends_objects_and_bookmarks_as_protobuf(site: Site) -> None:
    path = f"{MAPS}?{STREAMED}&timeoutSeconds=60"
    assert (await events(site, path, "application/json", 1))[0]["object"]["data"] == {"k": "v"}
    added, bookmark = await events(site, path, TYPED, 2)
    assert (added.type, dict(opened(added.object.raw, "ConfigMap", ConfigMap).data)) == ("ADDED", {"k": "v"})
    marked = opened(bookmark.object.raw, "ConfigMap", ConfigMap).metadata
    assert (bookmark.type, dict(marked.annotations)) == ("BOOKMARK", {"k8s.io/initial-events-end": "true"})
    assert int(marked.resourceVersion) > 0


async def test_errors_and_kinds_that_are_stored_as_json_come_as_protobuf_too(site: Site) -> None:
    assert opened((await raw(site, f"{MAPS}/none", TYPED))[1], "Status", Status).reason == "NotFound"
    accounts = opened(
        (await raw(site, "/api/v1/serviceaccounts", TYPED))[1], "ServiceAccountList", PartialObjectMetadataList
    )
    assert {one.metadata.name for one in accounts.items} == {"default"}


async def test_a_watch_in_protobuf_ends_with_a_status(site: Site) -> None:
    for number in range(3):
        await site.ask("PUT", f"{MAPS}/a", config_map("a", n=str(number)))
    await site.compact()
    (failed,) = await events(site, f"{MAPS}?watch=1&resourceVersion=2", GO, 1)
    told = opened(failed.object.raw, "Status", Status)
    assert (failed.type, told.reason, told.code) == ("ERROR", "Expired", 410)


async def test_a_table_has_bookmarks_for_every_kind(site: Site) -> None:
    for kind in site.cluster.api.served_kinds:
        prefix = f"/{'apis' if '/' in kind.api_version else 'api'}/{kind.api_version}/{kind.resource}"
        path = f"{prefix}?watch=1&allowWatchBookmarks=true&timeoutSeconds=60&fieldSelector=metadata.name%3Dnone"
        (bookmark,) = await events(site, path, NAMES, 1)
        assert (bookmark["type"], bookmark["object"]["kind"]) == ("BOOKMARK", "Table"), kind
        (row,) = bookmark["object"]["rows"]
        assert row["object"]["metadata"]["resourceVersion"] == bookmark["object"]["metadata"]["resourceVersion"]


@pytest.mark.parametrize(
    ("accept", "kind"),
    [
        ("", "ConfigMap"),
        ("text/html, */*;q=0.8", "ConfigMap"),
        (f"application/json,{PROTOBUF}", "ConfigMap"),
        (TABLE, "Table"),
        (f"{PROTOBUF};as=Table;g=meta.k8s.io;v=v1,{TABLE}", "Table"),
        (f"application/json;q=0.1,{ONE}", METADATA),
        (f"*/*;as={METADATA};g=meta.k8s.io;v=v1", METADATA),
        ("application/json;as=Chart;g=meta.k8s.io;v=v1,application/json", "ConfigMap"),
    ],
)
async def test_the_first_form_that_is_served_counts(site: Site, accept: str, kind: str) -> None:
    assert (await site.ask("GET", f"{MAPS}/a", accept=accept))[1]["kind"] == kind


@pytest.mark.parametrize(
    ("method", "path", "accept"),
    [
        ("GET", f"{MAPS}/a", "application/json;as=Chart;g=meta.k8s.io;v=v1"),
        ("GET", f"{MAPS}/a", f"application/json;as={METADATA}"),
        ("GET", f"{MAPS}/a", f"{PROTOBUF};as=Table;g=meta.k8s.io;v=v1"),
        ("GET", f"{MAPS}/a", MANY),
        ("GET", MAPS, f"{ONE},application/json"),
        ("DELETE", MAPS, ONE),
    ],
)
async def test_a_form_that_is_not_served_is_not_acceptable(site: Site, method: str, path: str, accept: str) -> None:
    status, refused = await site.ask(method, path, accept=accept)
    assert (status, refused["reason"], refused["code"]) == (406, "NotAcceptable", 406)
    assert (await site.ask("GET", f"{MAPS}/a"))[0] == 200


async def test_the_older_version_of_a_form_says_so(site: Site) -> None:
    for accept in (ONE, NAMES):
        _, answer = await site.ask("GET", f"{MAPS}/a", accept=accept.replace("v=v1", "v=v1beta1"))
        assert answer["apiVersion"] == "meta.k8s.io/v1beta1"


async def test_a_review_is_no_table(guarded: Any) -> None:
    body = {"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}}
    status, refused = await guarded.ask("alice", "POST", MAY_I, body, Accept=NAMES)
    assert (status, refused["reason"]) == (406, "NotAcceptable")
    assert (await guarded.ask("alice", "POST", MAY_I, body, Accept=TABLE))[0] == 201


async def test_json_has_no_other_content_type(site: Site) -> None:
    """Regression: controller-runtime refused the answers to server-side apply, because it compares the whole header."""
    paths = (MAPS, f"{MAPS}/a", f"{MAPS}/none", "/api", "/apis", "/api/v1", "/apis/apps/v1", "/openapi/v3", "/version")
    for path in paths:
        assert (await raw(site, path, "*/*"))[0] == "application/json", path
    apply = {"Content-Type": "application/apply-patch+yaml"}
    body = json.dumps(config_map("applied"))
    async with site.http.patch(site.url(f"{MAPS}/applied?fieldManager=me"), data=body, headers=apply) as answer:
        assert (answer.status, answer.headers["Content-Type"]) == (201, "application/json")


@pytest.mark.parametrize(("accept", "content_type"), [("*/*", "application/json"), (TYPED, PROTOBUF)])
async def test_a_long_list_arrives_completely(site: Site, accept: str, content_type: str) -> None:
    value = "x" * 600_000
    for name in "bcd":
        await site.ask("POST", MAPS, config_map(name, k=value))
    async with site.http.get(site.url(MAPS), headers={"Accept": accept}) as answer:
        body = await answer.read()
    assert (answer.headers["Content-Type"], answer.content_length) == (content_type, len(body))
    assert body.count(value.encode()) == 3
