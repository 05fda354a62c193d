"""``qd status`` names the workloads whose pods default Pod Security refuses."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.inprocess import InProcessClient
from controlplane.diagnosis.refused_pods import read_refusal_findings
from tests.unit.api.support import Cluster

LABEL = "pod-security.kubernetes.io/enforce"


def workload(kind: str, image: str = "host", **spec: Any) -> dict[str, Any]:
    template = {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "a", "image": image}]}}
    spec = {"selector": {"matchLabels": {"a": "b"}}, "template": template, **spec}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web", "namespace": "default"}, "spec": spec}


async def findings(kind: str, *objects: dict[str, Any]) -> list[str]:
    cluster = await Cluster().start()
    event = {
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": "e", "namespace": "default"},
        "involvedObject": {"kind": kind, "namespace": "default", "name": "web"}, "reason": "FailedCreate",
        "message": 'Error creating: pods "web-1" is forbidden: violates PodSecurity "baseline:latest": host image',
    }  # fmt: skip
    for one in (event, *objects):
        await cluster.apply(one)
    client = InProcessClient(cluster.api, clock=cluster.clock, rand=SeededRand(1))
    return [str(one) for one in await read_refusal_findings(client)]


@pytest.mark.parametrize("kind", ["ReplicaSet", "DaemonSet", "StatefulSet"])
async def test_a_refused_workload_is_named_with_the_command(kind: str):
    (found,) = await findings(kind, workload(kind))
    assert found.startswith(f"{kind} default/web: ")
    assert found.endswith(f"`kubectl label namespace default {LABEL}=privileged`")


async def test_an_event_does_not_count_once_its_cause_is_gone():
    labelled = {
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": "default", "labels": {LABEL: "privileged"}},
    }
    assert await findings("ReplicaSet") == []
    assert await findings("ReplicaSet", workload("ReplicaSet", replicas=0)) == []
    assert await findings("ReplicaSet", workload("ReplicaSet", image="nginx")) == []
    assert await findings("ReplicaSet", workload("ReplicaSet"), labelled) == []
