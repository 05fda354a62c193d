"""A client's list or watch never passes for complete if it lacks a value that cannot be decrypted or decoded."""

from __future__ import annotations

import json
from functools import partial

import pytest

from controlplane.api.client_requests import ClientRequests
from controlplane.api.options import ListOptions
from controlplane.api.request import Request
from controlplane.base.security import identity
from controlplane.kube.errors import UnreadableError
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, config_map, pod, service
from tests.unit.rest.server_support import MAPS, TABLE, Site

ODD = b"/registry/configmaps/default/odd"
VALUES = pytest.mark.parametrize("value", [b"hello", b"k8s:enc:aesgcm:v1:lost:0123456789abcdef0123456789abcdef"])


async def names(site: Site, query: str = "") -> list[str]:
    code, answer = await site.ask("GET", MAPS + query)
    assert code == 200, answer
    return [item["metadata"]["name"] for item in answer["items"]]


@VALUES
async def test_a_list_fails_and_names_the_unreadable_objects_until_they_are_deleted(site: Site, value: bytes) -> None:
    await site.cluster.create(config_map("a"))
    for key in (ODD, ODD + b"2"):
        await site.cluster.put_raw(key, value)
    for method, path, accept in (
        ("GET", MAPS, "*/*"),
        ("GET", MAPS, TABLE),
        ("GET", f"{MAPS}?labelSelector=a%3Db", "*/*"),
        ("GET", "/api/v1/configmaps", "*/*"),
        ("DELETE", MAPS, "*/*"),
    ):
        code, status = await site.ask(method, path, accept=accept)
        assert (code, status["reason"]) == (500, "StoreReadError")
        assert [cause["field"] for cause in status["details"]["causes"]] == [ODD.decode(), f"{ODD.decode()}2"]
        assert f"{ODD.decode()} is not a valid ConfigMap" in status["message"]
        assert f"{ODD.decode()}2" in status["message"]
    for name in ("odd", "odd2"):
        assert (await site.ask("DELETE", f"{MAPS}/{name}"))[0] == 200
    assert await names(site) == ["a"]


async def test_the_page_with_an_unreadable_object_fails(site: Site) -> None:
    for name in ("a", "z"):
        await site.cluster.create(config_map(name))
    await site.cluster.put_raw(ODD, b"hello")
    _, first = await site.ask("GET", f"{MAPS}?limit=1")
    assert (await site.ask("GET", f"{MAPS}?limit=1&continue={first['metadata']['continue']}"))[0] == 500


async def test_requests_for_other_names_and_namespaces_are_answered(site: Site) -> None:
    """kubelets and ``kubectl delete`` list and watch single objects."""
    await site.cluster.put_raw(ODD, b"hello")
    await site.cluster.create(config_map("z"))
    assert await names(site, "?fieldSelector=metadata.name%3Dz") == ["z"]
    assert await names(site, "?fieldSelector=metadata.name!%3Dodd") == ["z"]
    assert (await site.ask("GET", "/api/v1/namespaces/kube-system/configmaps"))[0] == 200
    assert (await site.ask("GET", f"{MAPS}/missing?resourceVersion=1"))[0] == 404


@pytest.mark.parametrize("is_indexed_first", [True, False])
async def test_an_index_does_not_hide_an_unreadable_object(site: Site, is_indexed_first: bool) -> None:
    of_node = "/api/v1/pods?fieldSelector=spec.nodeName%3Dn1"
    await site.cluster.create(pod("p", node="n1"))
    if is_indexed_first:
        assert (await site.ask("GET", of_node))[0] == 200
    await site.cluster.put_raw(b"/registry/pods/default/odd", b"hello")
    assert (await site.ask("GET", of_node))[0] == 500
    await site.cluster.delete("pods", "odd")
    assert (await site.ask("GET", of_node))[0] == 200


@VALUES
async def test_a_watch_fails_at_an_unreadable_object_and_reports_its_deletion(site: Site, value: bytes) -> None:
    async def first_event(query: str) -> dict[str, object]:
        async with site.http.get(site.url(f"{MAPS}?watch=true&{query}")) as answer:
            return dict(json.loads(await answer.content.readline()))

    written = await site.cluster.put_raw(ODD, value)
    for query in ("", f"resourceVersion={written - 1}"):
        event = await first_event(query)
        assert event["type"] == "ERROR"
        assert ODD.decode() in str(event["object"])
    await site.cluster.delete("configmaps", "odd")
    await site.cluster.create(config_map("z"))
    assert (await first_event(f"resourceVersion={written}"))["type"] == "DELETED"
    assert (await first_event(f"resourceVersion={written - 1}&fieldSelector=metadata.name%3Dz"))["type"] == "ADDED"


async def test_a_running_watch_with_a_label_selector_fails_at_an_unreadable_object(site: Site) -> None:
    async with site.http.get(site.url(f"{MAPS}?watch=true&labelSelector=a%3Db")) as answer:
        selected = config_map("a")
        selected.metadata.labels["a"] = "b"
        await site.cluster.create(selected)
        await answer.content.readline()
        await site.cluster.put_raw(ODD, b"hello")
        assert json.loads(await answer.content.readline())["type"] == "ERROR"


async def test_over_grpc_only_an_agent_gets_an_incomplete_list() -> None:
    cluster = await Cluster().start()
    await cluster.create(service("web"))
    await cluster.put_raw(b"/registry/services/specs/default/odd", b"hello")

    async def listed(caller: identity.Identity | None) -> object:
        request = Request(cluster.clock, Attributes(""), identity=caller)
        page = partial(cluster.api.operations.page, cluster.api.served_kinds.of_resource("services"), ListOptions())
        return await ClientRequests(cluster.api).answer(request, (), page, writes=False)

    with pytest.raises(UnreadableError, match="default/odd"):
        await listed(None)
    assert len((await listed(identity.node("n1"))).items) == 1  # type: ignore[attr-defined]


@pytest.mark.quick
async def test_a_pod_is_not_evicted_while_a_budget_in_its_namespace_is_unreadable() -> None:
    cluster = await Cluster().start()
    await cluster.create(pod("p"))
    await cluster.put_raw(b"/registry/poddisruptionbudgets/default/odd", b"hello")
    with pytest.raises(UnreadableError, match="default/odd"):
        await cluster.api.evict(api_pb2.EvictRequest(namespace="default", name="p"))
