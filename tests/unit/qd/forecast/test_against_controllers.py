"""Compare the forecast with what a fault does to random clusters, under the real API, scheduler and controllers.

Only two applications request resources, with equal amounts and different priorities. So the scheduler's random choices
do not change how many pods of each application run.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest

from controlplane.base.rand import Rand, SeededRand
from controlplane.client import ApiError
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import ApplyRequest
from controlplane.qd.forecast.index import belongs_to_node
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.objects import read_objects
from controlplane.qd.forecast.predict import predict
from controlplane.qd.forecast.result import Effect, Severity
from tests.unit.controllers.workload_rig import Fleet, fleet

HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
#: Replaces the default of 300 s, which would take too many steps.
PATIENT = [
    {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}
]


async def apply(f: Fleet, version: str, kind: str, name: str, **fields: Any) -> None:
    manifest = {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"app": name}}, **fields}
    await f.cluster.api.apply(ApplyRequest(manifest=json.dumps(manifest).encode(), default_namespace="default"))


async def add_app(f: Fleet, rand: Rand, name: str, kind: str, replicas: int, spec: dict[str, Any]) -> None:
    labels = {"app": name}
    spec = {"containers": [{"name": "main", "image": "host"}], **spec}
    if kind == "Pod":
        await apply(f, "v1", kind, name, spec=spec)
    else:
        size = {} if kind == "DaemonSet" else {"replicas": replicas}
        template = {"metadata": {"labels": labels}, "spec": spec}
        await apply(f, "apps/v1", kind, name, spec={"selector": {"matchLabels": labels}, "template": template, **size})
    await apply(f, "v1", "Service", name, spec={"selector": labels, "ports": [{"port": 80}]})
    if name not in ("high", "low") and kind not in ("DaemonSet", "Pod") and rand.randint(0, 1):
        limit = {("minAvailable", "maxUnavailable")[rand.randint(0, 1)]: rand.randint(0, replicas)}
        await apply(f, "policy/v1", "PodDisruptionBudget", name, spec={"selector": {"matchLabels": labels}, **limit})


async def populate(f: Fleet, rand: Rand, nodes: int) -> None:
    for number in range(nodes):
        node = await f.client.patch(Node, f"node-{number}", {"metadata": {"labels": {ZONE: f"zone-{number % 2}"}}})
        node.status.conditions[0].reason = "SessionOpen"
        await f.client.update_status(node)
    await apply(f, "scheduling.k8s.io/v1", "PriorityClass", "high", value=100)
    big = {"containers": [{"name": "main", "image": "host", "resources": {"requests": {"cpu": "2"}}}]}
    high = rand.randint(1, 2 * nodes - 1)
    await add_app(f, rand, "high", "Deployment", high, {**big, "priorityClassName": "high", "tolerations": PATIENT})
    await add_app(f, rand, "low", "Deployment", rand.randint(1, 2 * nodes - high), big)
    apart = [{"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": "apart"}}}]
    affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": apart}}
    await add_app(f, rand, "apart", "Deployment", rand.randint(nodes - 1, nodes), {"affinity": affinity})
    for name, kind in (("web", "Deployment"), ("db", "StatefulSet"), ("logs", "DaemonSet"), ("bare", "Pod")):
        selectors = ({}, {HOST: f"node-{rand.randint(0, nodes - 1)}"}, {ZONE: f"zone-{rand.randint(0, 1)}"})
        spec = {"nodeSelector": selectors[rand.randint(0, 2)], "tolerations": [] if kind == "DaemonSet" else PATIENT}
        await add_app(f, rand, name, kind, rand.randint(1, 3), spec)
    await f.live(1.2)


async def served(f: Fleet) -> set[str]:
    slices = (await f.client.list(EndpointSlice)).items
    names = (one for one in slices if any(endpoint.conditions.ready for endpoint in one.endpoints))
    return {f"default/{one.metadata.labels['kubernetes.io/service-name']}" for one in names}


async def running(f: Fleet) -> Counter[str]:
    pods = [pod for pod in (await f.pods()).values() if pod.spec.nodeName not in f.silent and not belongs_to_node(pod)]
    return Counter(pod.metadata.labels["app"] for pod in pods if pod_is_ready(pod))


async def drain(f: Fleet, nodes: Sequence[str]) -> set[str]:
    """Return the budgets that still refuse at the end."""
    for name in nodes:
        await f.client.patch(Node, name, {"spec": {"unschedulable": True}})
    await f.live(0.1)
    for _ in range(5):
        left = [pod for pod in (await f.pods()).values() if pod.spec.nodeName in nodes and not belongs_to_node(pod)]
        for pod in left:
            with suppress(ApiError):
                await f.client.evict(pod.metadata.name, namespace="default")
        await f.live(0.6)
    return {f"default/{pod.metadata.labels['app']}" for pod in left}


def named(effects: Sequence[Effect], *kinds: str) -> list[str]:
    return [name for one in effects if one.kind in kinds and one.severity is Severity.LASTING for name in one.objects]


@pytest.mark.parametrize("fault", ["failure", "drain"])
@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 30))])
async def test_the_forecast_comes_true(seed: int, fault: str) -> None:
    rand = SeededRand(seed)
    nodes = rand.randint(2, 4)
    async with fleet(nodes) as f:
        await populate(f, rand, nodes)
        forecast = predict(await read_objects(f.client), VotingReplicas(), f.clock.wall_ms())
        assert forecast.unread == ()
        place = forecast.places[rand.randint(0, len(forecast.places) - 1)]
        effects: Sequence[Effect] = getattr(place, fault)
        services, pods, apps = await served(f), await running(f), await f.pods()
        if fault == "drain":
            assert await drain(f, place.nodes) == set(named(effects, "budget-blocks"))
        else:
            f.silent.update(place.nodes)
            await f.pass_time(8)
            if any(one.kind == "preempted" for one in effects):
                await f.pass_time(46)  # until the lost pods are deleted
        await f.live(1)
        assert services - await served(f) == set(named(effects, "no-endpoint"))
        missing = [apps[name.removeprefix("default/")] for name in named(effects, "no-room", "not-replaced")]
        if named(effects, "no-evictions"):
            missing = [pod for pod in apps.values() if pod.spec.nodeName in place.nodes and not belongs_to_node(pod)]
        assert pods - await running(f) == Counter(pod.metadata.labels["app"] for pod in missing)
