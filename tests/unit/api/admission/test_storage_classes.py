"""The class that a claim or an Ingress gets by default, and the class that every new cluster has."""

from __future__ import annotations

import json
from typing import Any

from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, PutRequest
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster

DEFAULT = "storageclass.kubernetes.io/is-default-class"


async def create(cluster: Cluster, kind: str, name: str, api_version: str = "v1", **fields: Any) -> dict[str, Any]:
    """Create an object, and return it as it is stored."""
    annotations = fields.pop("annotations", {})
    made = api_pb2.Unstructured(api_version=api_version, kind=kind)
    made.metadata.name = name
    made.metadata.annotations.update(annotations)
    if kind in ("PersistentVolumeClaim", "Ingress"):
        made.metadata.namespace = "default"
    made.fields.text = json.dumps(fields).encode()
    stored = await cluster.api.create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=made)))
    found: dict[str, Any] = json.loads(stored.unstructured.fields.text)
    return found


async def claim(cluster: Cluster, name: str, **spec: Any) -> Any:
    """Return the class of a new claim."""
    wanted = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, **spec}
    stored = await create(cluster, "PersistentVolumeClaim", name, spec=wanted)
    return stored["spec"].get("storageClassName")


async def classes(cluster: Cluster) -> list[str]:
    found = await cluster.api.list(api_pb2.ListRequest(resource="storageclasses"))
    return [one.unstructured.metadata.name for one in found.items]


async def delete(cluster: Cluster, name: str) -> None:
    await cluster.api.delete(api_pb2.DeleteRequest(resource="storageclasses", name=name))


async def test_the_default_class_is_created_only_once() -> None:
    cluster = await Cluster().start()
    assert await classes(cluster) == ["local"]
    await delete(cluster, "local")
    await cluster.api.bootstrap()  # the next leader does the same
    assert await classes(cluster) == []


async def test_an_unreadable_class_does_not_stop_the_leader() -> None:
    cluster = Cluster()
    await cluster.kv.put(PutRequest(key=b"/registry/storageclasses/local", value=b"rubbish"))
    await cluster.start()
    assert await classes(cluster) == []


async def test_a_claim_that_names_no_class_gets_the_newest_default() -> None:
    cluster = await Cluster().start()
    assert await claim(cluster, "a") == "local"
    assert await claim(cluster, "b", storageClassName="") == ""
    assert await claim(cluster, "c", storageClassName="other") == "other"
    cluster.clock.advance(2)
    storage = "storage.k8s.io/v1"
    await create(cluster, "StorageClass", "mine", storage, provisioner="x.example", annotations={DEFAULT: "true"})
    assert await claim(cluster, "d") == "mine"
    for name in ("mine", "local"):
        await delete(cluster, name)
    assert await claim(cluster, "e") is None


async def ingress(cluster: Cluster, name: str, **fields: Any) -> Any:
    """Return the class of a new Ingress."""
    rules = {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
    spec = {**rules, **fields.pop("spec", {})}
    stored = await create(cluster, "Ingress", name, "networking.k8s.io/v1", spec=spec, **fields)
    return stored["spec"].get("ingressClassName")


async def test_the_built_in_class_is_no_default_in_a_cluster_that_had_ingresses_before() -> None:
    cluster = await Cluster().start()
    await cluster.delete("ingressclasses", "quarterdeck", namespace="")
    await cluster.kv.delete_range(DeleteRangeRequest(key=b"/quarterdeck/ingress-class"))
    await ingress(cluster, "a")
    await cluster.api.bootstrap()
    assert await cluster.exists("ingressclasses", "quarterdeck", namespace="")
    assert await ingress(cluster, "b") is None


async def test_an_ingress_that_names_no_class_gets_the_newest_default() -> None:
    cluster = await Cluster().start()
    assert await ingress(cluster, "first") == "quarterdeck"
    await cluster.delete("ingressclasses", "quarterdeck", namespace="")
    await cluster.api.bootstrap()
    assert await ingress(cluster, "a") is None
    for name in ("old", "new"):
        marked = {"ingressclass.kubernetes.io/is-default-class": "true"}
        controller = {"controller": "example.com/c"}
        await create(cluster, "IngressClass", name, "networking.k8s.io/v1", spec=controller, annotations=marked)
        cluster.clock.advance(2)
    assert await ingress(cluster, "b") == "new"
    assert await ingress(cluster, "c", spec={"ingressClassName": "other"}) == "other"
    assert await ingress(cluster, "d", annotations={"kubernetes.io/ingress.class": "nginx"}) is None
