"""The API behind ``kubectl top``."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest

from tests.unit.api.support import Cluster, node, pod
from tests.unit.rest.server_support import AGGREGATED, Site
from tests.unit.rest.usage_support import METRICS, MeasuringAgents


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site(Cluster(agents=MeasuringAgents())) as site:
        for name in ("n1", "n2", "n3"):
            await site.cluster.create(node(name))
            made = pod(f"on-{name}", node=name)
            made.metadata.labels["on"] = name
            await site.cluster.create(made)
        yield site


async def names(site: Site, path: str) -> list[str]:
    status, found = await site.ask("GET", METRICS + path)
    assert status == 200
    return [item["metadata"]["name"] for item in found["items"]]


async def test_nodes_that_do_not_answer_are_left_out(site: Site) -> None:
    _, found = await site.ask("GET", f"{METRICS}/nodes")
    assert (found["kind"], found["apiVersion"]) == ("NodeMetricsList", "metrics.k8s.io/v1beta1")
    assert [item["metadata"]["name"] for item in found["items"]] == ["n1", "n2"]
    assert found["items"][0]["usage"] == {"cpu": "2000000n", "memory": "6144Ki"}
    assert (found["items"][0]["timestamp"], found["items"][0]["window"]) == ("2023-11-14T22:13:20Z", "15.25s")
    assert (await site.ask("GET", f"{METRICS}/nodes/n2"))[1]["metadata"]["name"] == "n2"
    assert (await site.ask("GET", f"{METRICS}/nodes/n3"))[0] == 503


async def test_pods_are_chosen_by_namespace_name_and_label(site: Site) -> None:
    assert await names(site, "/pods") == ["on-n1", "on-n2"]
    assert await names(site, "/namespaces/default/pods") == ["on-n1", "on-n2"]
    assert await names(site, "/namespaces/default/pods?labelSelector=on%3Dn2") == ["on-n2"]
    assert await names(site, "/namespaces/kube-system/pods") == []
    _, one = await site.ask("GET", f"{METRICS}/namespaces/default/pods/on-n1")
    assert (one["kind"], one["metadata"]["labels"]) == ("PodMetrics", {"on": "n1"})
    assert one["containers"] == [{"name": "main", "usage": {"cpu": "1500000n", "memory": "5120Ki"}}]


async def test_discovery_names_the_group_in_both_forms(site: Site) -> None:
    _, legacy = await site.ask("GET", METRICS)
    assert [(row["name"], row["namespaced"], row["verbs"]) for row in legacy["resources"]] == [
        ("nodes", False, ["get", "list"]), ("pods", True, ["get", "list"]),
    ]  # fmt: skip
    assert "metrics.k8s.io" in [group["name"] for group in (await site.ask("GET", "/apis"))[1]["groups"]]
    async with site.http.get(site.url("/apis"), headers={"Accept": AGGREGATED}) as answer:
        (group,) = [
            one for one in json.loads(await answer.text())["items"] if one["metadata"]["name"] == "metrics.k8s.io"
        ]
    assert [row["resource"] for row in group["versions"][0]["resources"]] == ["nodes", "pods"]


async def test_what_is_not_there_is_not_found(site: Site) -> None:
    status, missing = await site.ask("GET", f"{METRICS}/namespaces/default/pods/nope")
    assert (status, missing["reason"]) == (404, "NotFound")
    async with site.http.get(site.url(f"{METRICS}/namespaces/default/services")) as answer:
        assert answer.status == 404
