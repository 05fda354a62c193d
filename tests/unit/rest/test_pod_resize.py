"""The subresource ``pods/resize``."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.unit.api.support import Cluster, pod
from tests.unit.rest.server_support import Site

PATH = "/api/v1/namespaces/default/pods/web"
RESIZE = f"{PATH}/resize"
STRATEGIC = "application/strategic-merge-patch+json"
BEFORE = {"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"cpu": "1"}}


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with Site(Cluster()) as made:
        web = pod("web", node="n1")
        for part, quantities in BEFORE.items():
            for name, text in quantities.items():
                getattr(web.spec.containers[0].resources, part)[name].string = text
        await made.cluster.create(web)
        yield made


def change(**fields: Any) -> dict[str, Any]:
    return {"spec": {"containers": [{"name": "main", **fields}]}}


def cpu(request: str) -> dict[str, Any]:
    return change(resources={"requests": {"cpu": request}})


def resources(found: dict[str, Any]) -> Any:
    return found["spec"]["containers"][0]["resources"]


async def test_only_the_subresource_changes_the_size_and_it_changes_nothing_else(site: Site) -> None:
    status, _ = await site.ask("PATCH", PATH, cpu("200m"), STRATEGIC)
    assert status == 422
    patch = change(image="other", resources={"requests": {"cpu": "200m"}})
    status, changed = await site.ask("PATCH", RESIZE, patch, STRATEGIC)
    assert (status, resources(changed)["requests"]) == (200, {"cpu": "200m", "memory": "1Gi"}), changed
    assert (changed["spec"]["containers"][0]["image"], changed["metadata"]["generation"]) == ("host", 2)


async def test_an_update_needs_the_current_version(site: Site) -> None:
    _, stored = await site.ask("GET", RESIZE)
    resources(stored)["limits"]["cpu"] = "2"
    status, changed = await site.ask("PUT", RESIZE, stored)
    assert (status, resources(changed)["limits"]) == (200, {"cpu": "2"}), changed
    status, _ = await site.ask("PUT", RESIZE, stored)
    assert status == 409


async def test_server_side_apply_changes_only_the_size(site: Site) -> None:
    config = {"apiVersion": "v1", "kind": "Pod", **change(image="other", resources={"requests": {"cpu": "200m"}})}
    path = f"{RESIZE}?fieldManager=autoscaler&force=true"
    status, changed = await site.ask("PATCH", path, config, "application/apply-patch+yaml")
    assert (status, resources(changed)["requests"]["cpu"]) == (200, "200m"), changed
    (owner,) = (one for one in changed["metadata"]["managedFields"] if one["manager"] == "autoscaler")
    assert (owner["subresource"], changed["spec"]["containers"][0]["image"] != "other") == ("resize", True)


@pytest.mark.parametrize(
    ("patch", "why"),
    [
        (cpu("2"), "must be less than or equal to cpu limit"),
        (change(resources={"limits": {"cpu": "100m", "memory": "1Gi"}}), "QOS Class may not change"),
        (change(resources={"limits": {"cpu": None}}), "resource limits cannot be removed"),
        (change(resources={"requests": {"memory": None}}), "resource requests cannot be removed"),
        (change(resources={"requests": {"ephemeral-storage": "1Gi"}}), "only cpu and memory resources are mutable"),
        (
            change(resizePolicy=[{"resourceName": "cpu", "restartPolicy": "Often"}]),
            'resizePolicy: Unsupported value: "Often"',
        ),
        (change(name="other", image="host"), "containers may not be added"),
        ({"spec": {"resources": {"requests": {"cpu": "50m"}}}}, "aggregate container requests"),
    ],
)
async def test_an_invalid_size_is_refused(site: Site, patch: dict[str, Any], why: str) -> None:
    status, refused = await site.ask("PATCH", RESIZE, patch, STRATEGIC)
    assert (status, why in refused.get("message", "")) == (422, True), refused


async def test_a_pod_of_an_agent_that_cannot_resize_is_refused(site: Site) -> None:
    running = await site.cluster.get("pods", "web")
    running.status.containerStatuses.add(name="main").state.running.SetInParent()
    running = await site.cluster.update_status(running)
    status, refused = await site.ask("PATCH", RESIZE, cpu("200m"), STRATEGIC)
    assert (status, "upgrade the agent of node n1" in refused["message"]) == (422, True), refused
    running.status.containerStatuses[0].resources.SetInParent()
    await site.cluster.update_status(running)
    status, _ = await site.ask("PATCH", RESIZE, cpu("200m"), STRATEGIC)
    assert status == 200


async def test_limit_ranges_apply(site: Site) -> None:
    spec = {"limits": [{"type": "Container", "min": {"cpu": "100m"}}]}
    meta = {"name": "least", "namespace": "default"}
    await site.cluster.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": meta, "spec": spec})
    status, refused = await site.ask("PATCH", RESIZE, cpu("50m"), STRATEGIC)
    assert (status, "minimum cpu usage per Container is 100m" in refused["message"]) == (403, True), refused


async def test_a_resize_beyond_the_allocatable_of_the_node_is_refused(site: Site) -> None:
    await site.ask("POST", "/api/v1/nodes", {"metadata": {"name": "n1"}, "status": {"allocatable": {"cpu": "500m"}}})
    status, refused = await site.ask("PATCH", RESIZE, cpu("501m"), STRATEGIC)
    assert (status, refused["details"]["causes"]) == (403, [{"reason": "NodeCapacity"}])
    assert (await site.ask("PATCH", RESIZE, cpu("500m"), STRATEGIC))[0] == 200
