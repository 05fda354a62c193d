"""Budgets and autoscalers use the subresource ``scale`` of custom kinds."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.support import Cluster, pod
from tests.unit.controllers.workload_rig import add_node
from tests.unit.controllers.workloads.disruption_support import budget, status
from tests.unit.controllers.workloads.podautoscaler_support import MANIFEST, Scaled

DATABASES: Any = KindInfo(Unstructured, "Db", "example.com/v1", "dbs.v1.example.com", "unstructured", True)
SCALE = {
    "specReplicasPath": ".spec.instances",
    "statusReplicasPath": ".status.instances",
    "labelSelectorPath": ".spec.selector",
}


@pytest.fixture
async def site() -> AsyncIterator[Scaled]:
    made = Scaled(await Cluster().start())
    await add_node(made, "node-0")
    await made.lead()
    yield made
    await made.stop()


async def add_database(site: Scaled, subresources: dict[str, Any], **spec: Any) -> None:
    """Create a definition, an object that wants three pods, and these pods."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": subresources}
    names = {"kind": "Db", "plural": "dbs"}
    await site.client.apply(
        {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": "dbs.example.com"},
            "spec": {"group": "example.com", "scope": "Namespaced", "names": names, "versions": [version]},
        }
    )
    await site.live(0.3)
    head = {"apiVersion": "example.com/v1", "kind": "Db", "metadata": {"name": "db", "namespace": "default"}}
    await site.client.apply({**head, "spec": {"instances": 3, "replicas": 9, **spec}})
    uid = (await site.client.get(DATABASES, "db", namespace="default")).metadata.uid
    for number in range(3):
        made = pod(f"db-{number}", labels={"app": "web"})
        made.metadata.ownerReferences.add(apiVersion="example.com/v1", kind="Db", name="db", uid=uid, controller=True)
        await site.client.create(made)
    await site.live(0.3)


async def test_a_budget_follows_the_scale_of_a_custom_owner(site: Scaled) -> None:
    await add_database(site, {"scale": SCALE})
    await site.client.apply(budget(maxUnavailable=1))
    await site.live(0.3)
    assert (await status(site))["disruptionsAllowed"] == 1
    await site.client.patch(DATABASES, "db", {"spec": {"instances": 4}}, namespace="default")
    site.clock.advance(30)
    await site.live(0.3)
    assert (await status(site))["disruptionsAllowed"] == 0


async def test_a_budget_allows_nothing_if_the_owner_has_no_scale(site: Scaled) -> None:
    await add_database(site, {})
    await site.client.apply(budget(maxUnavailable="100%"))
    await site.live(0.3)
    (condition,) = (await status(site))["conditions"]
    assert condition["message"] == "dbs.example.com does not implement the scale subresource"


@pytest.mark.parametrize(("selector", "instances"), [("app=web,tier notin (a,b)", 5), ("", 3), ("a b", 3)])
async def test_an_autoscaler_scales_a_custom_kind_that_has_a_selector(
    site: Scaled, selector: str, instances: int
) -> None:
    await add_database(site, {"scale": SCALE}, selector=selector)
    site.documents["/apis/external.metrics.k8s.io/v1beta1/namespaces/default/queue"] = {"items": [{"value": "5"}]}
    metric = {"metric": {"name": "queue"}, "target": {"type": "Value", "value": "3"}}
    spec = {
        "scaleTargetRef": {"apiVersion": "example.com/v1", "kind": "Db", "name": "db"},
        "maxReplicas": 9,
        "metrics": [{"type": "External", "external": metric}],
    }
    await site.client.apply({**MANIFEST, "spec": spec})
    await site.live(0.3)
    assert fields_of(await site.client.get(DATABASES, "db", namespace="default"))["spec"]["instances"] == instances
    assert ("InvalidSelector" in str(await site.status())) == (instances == 3)
