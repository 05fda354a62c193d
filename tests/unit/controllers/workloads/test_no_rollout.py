"""Defaults that only answers contain, or that an earlier release stored, start no rollout."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.codec import as_answered, dump_yaml, read_object
from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage
from controlplane.api.stored.objects import put_op
from controlplane.kube.kinds import info_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.apps_v1_pb2 import ControllerRevision
from tests.unit.controllers.workload_rig import Fleet, fleet


def workload(kind: str) -> str:
    main = {
        "name": "main",
        "image": "host",
        "command": ["sleep"],
        "lifecycle": {"preStop": {"httpGet": {"port": 80}}},
        "resources": {"limits": {"cpu": "500m"}},
    }
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [main]}}
    spec = {"selector": {"matchLabels": {"a": "b"}}, "template": template}
    return dump_yaml({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web"}, "spec": spec})


async def pods(f: Fleet) -> set[str]:
    return {pod.metadata.uid for pod in (await f.pods()).values()}


async def send_back(f: Fleet, kind: str) -> None:
    """Change a label of an object as clients do: read the whole object and write it back."""
    answer: dict[str, Any] = as_answered(await f.cluster.get(f"{kind.lower()}s", "web"))
    answer["metadata"].setdefault("labels", {})["seen"] = "yes"
    await f.cluster.update(read_object(ServedKinds().of_manifest("apps/v1", kind), answer))


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet", "DaemonSet"])
async def test_an_answer_that_is_sent_back_replaces_no_pod(kind: str) -> None:
    async with fleet() as f:
        await f.apply(workload(kind))
        await f.live(1)
        before = await pods(f)
        assert before
        await send_back(f, kind)
        await f.live(1)
        assert await pods(f) == before


async def test_requests_that_an_earlier_release_filled_in_replace_no_pod() -> None:
    """The earlier release stored these requests in the templates of the Deployment and its ReplicaSet."""
    async with fleet() as f:
        await f.apply(workload("Deployment"))
        await f.live(1)
        before = await pods(f)
        (name,) = await f.cluster.names("replicasets", namespace="default")
        puts = []
        for resource, which in (("deployments", "web"), ("replicasets", name)):
            row, stored = kind_of_resource(resource), await f.cluster.get(resource, which)
            resources = stored.spec.template.spec.containers[0].resources
            resources.requests["cpu"].string = "500m"
            puts.append(put_op(storage.storage_key(row, "default", which), storage.encode(row, stored)[0]))
        await f.cluster.kv.txn(etcd.TxnRequest(success=puts))
        await send_back(f, "Deployment")
        await f.apply(workload("Deployment"))
        await f.live(1)
        assert await pods(f) == before
        assert await f.cluster.names("replicasets", namespace="default") == [name]


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet", "DaemonSet"])
async def test_defaults_that_an_earlier_release_did_not_store_replace_no_pod(kind: str) -> None:
    history = "replicasets" if kind == "Deployment" else "controllerrevisions"
    async with fleet(1) as f:
        await f.apply(workload(kind))
        await f.live(1)
        before = await pods(f)
        await f.manager.stop_leading()
        (name,) = await f.cluster.names(history, namespace="default")
        stored = await f.cluster.get(history, name)
        if kind == "Deployment":
            stored.spec.template.spec.ClearField("dnsPolicy")
        else:
            # That release computed another hash from the template, so the revision has another name.
            await f.client.delete(info_of(ControllerRevision).as_type, name, namespace="default")
            stored.fields.text = stored.fields.text.replace(b'"dnsPolicy":"ClusterFirst",', b"")
            name = stored.metadata.name = stored.metadata.labels["controller-revision-hash"] = "web-old"
            for pod in (await f.pods()).values():
                pod.metadata.labels["controller-revision-hash"] = name
                await f.client.update(pod)
        await f.store_unchecked(stored)
        await f.lead()
        await f.live(1)
        assert await pods(f) == before
        assert await f.cluster.names(history, namespace="default") == [name]
