"""Warnings about Ingresses that restrict access."""

from __future__ import annotations

from controlplane.kube.ingresses import CONTROLLER
from controlplane.pb.quarterdeck.v1.api_pb2 import UpdateRequest
from tests.unit.api.support import Cluster

API = {"apiVersion": "networking.k8s.io/v1"}


async def warnings_of(cluster: Cluster, class_name: str) -> str:
    meta = {"name": class_name, "annotations": {"nginx.ingress.kubernetes.io/auth-type": "basic"}}
    spec = {"ingressClassName": class_name, "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
    return str(await cluster.apply({**API, "kind": "Ingress", "metadata": meta, "spec": spec}))


async def test_only_ingresses_of_built_in_classes_cause_a_warning() -> None:
    cluster = await Cluster().start()
    for name, controller in (("ours", CONTROLLER), ("theirs", "example.com/other")):
        await cluster.apply(
            {**API, "kind": "IngressClass", "metadata": {"name": name}, "spec": {"controller": controller}}
        )
    assert "all requests get 403" in await warnings_of(cluster, "quarterdeck")
    assert "all requests get 403" in await warnings_of(cluster, "ours")
    assert "cannot enforce" not in await warnings_of(cluster, "theirs")


async def test_built_in_classes_make_agents_of_earlier_releases_refuse_restricted_ingresses() -> None:
    """Such agents served these Ingresses during an upgrade, and after a return to their release."""
    cluster = await Cluster().start()
    for name, controller in (("ours", CONTROLLER), ("theirs", "example.com/other")):
        await cluster.apply(
            {**API, "kind": "IngressClass", "metadata": {"name": name}, "spec": {"controller": controller}}
        )
    for name, expected in (("quarterdeck", "refuse"), ("ours", "refuse"), ("theirs", None)):
        stored = await cluster.get("ingressclasses", name, "")
        assert stored.metadata.annotations.get("quarterdeck.dev/restricted-ingresses") == expected
        stored.metadata.annotations.clear()
        await cluster.api.update(UpdateRequest(object={"unstructured": stored}))
        stored = await cluster.get("ingressclasses", name, "")
        assert stored.metadata.annotations.get("quarterdeck.dev/restricted-ingresses") == expected
