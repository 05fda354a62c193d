"""A node reads the certificates of the Ingresses that it serves, and no other Secrets."""

from __future__ import annotations

import pytest

from controlplane.api.access.ingress_secrets import why_not_for_ingress
from controlplane.kube.encoding.unstructured import fields_of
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


@pytest.mark.parametrize(("stored", "given"), [("tls.crt tls.key password", "tls.crt tls.key"), ("tls.key token", "")])
async def test_a_node_gets_only_the_certificate_and_its_key_of_a_secret(stored: str, given: str) -> None:
    cluster = await Cluster().start()
    meta = {"name": "tls", "namespace": "default", "annotations": {"copy": "made-up"}}
    data = dict.fromkeys(stored.split(), "made-up")
    await cluster.apply({"apiVersion": "v1", "kind": "Secret", "metadata": meta, "stringData": data})
    found = await cluster.api.get(GetRequest(resource="secrets", namespace="default", name="tls", for_ingress="shop"))
    assert sorted(fields_of(found.unstructured)["data"]) == given.split()
    assert not found.unstructured.metadata.annotations
