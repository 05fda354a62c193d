"""A node reads the certificates of the Ingresses that it serves, and no other Secrets."""

from __future__ import annotations

import pytest

from controlplane.api.access.ingress_secrets import why_not_for_ingress
from controlplane.kube.ingresses import EXCLUDED_LABEL, PROXY_ANNOTATION
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest
from tests.unit.api.support import Cluster, node


async def cluster_with_ingresses() -> Cluster:
    cluster = await Cluster().start()
    for made in (node("n1"), node("excluded", **{EXCLUDED_LABEL: ""})):
        made.metadata.annotations[PROXY_ANNOTATION] = "true"
        await cluster.create(made)
    await cluster.create(node("kubelet"))
    for name, its_class in (("shop", "quarterdeck"), ("blog", "nginx")):
        spec = {"ingressClassName": its_class, "tls": [{"secretName": "tls"}], "rules": [{"host": "a.example"}]}
        meta = {"name": name, "namespace": "default"}
        await cluster.apply({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": meta, "spec": spec})
    return cluster


@pytest.mark.parametrize(
    ("reader", "changed", "why"),
    [
        ("n1", {}, ""),
        ("n1", {"name": "password"}, "the Ingress does not name that secret"),
        ("n1", {"namespace": "kube-system"}, 'ingresses.networking.k8s.io "shop" not found'),
        ("n1", {"for_ingress": "blog"}, "another controller serves the Ingress"),
        ("n1", {"resource": "configmaps"}, "for an Ingress, a node may read only Secrets"),
        ("excluded", {}, "the node serves no Ingresses"),
        ("kubelet", {}, "the node serves no Ingresses"),
    ],
)
async def test_a_node_may_read_only_the_secrets_that_its_ingresses_need(
    reader: str, changed: dict[str, str], why: str
) -> None:
    request = {"resource": "secrets", "namespace": "default", "name": "tls", "for_ingress": "shop", **changed}
    assert await why_not_for_ingress(reader, GetRequest(**request), (await cluster_with_ingresses()).api) == why
