"""Metrics about objects, as dashboards for kube-state-metrics read them. Only the leader serves them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from prometheus_client import CollectorRegistry

from controlplane.client.caches import Caches
from controlplane.controllers.cluster.state_metrics import PODS_MAX, ObjectMetrics
from controlplane.kube.kinds import KindInfo
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.controllers.objects import deployment, node, pod


class FixedCache:
    """A cache with the given objects of one kind."""

    def __init__(self, objects: Sequence[Any]) -> None:
        self._objects = objects

    def list(self) -> Sequence[Any]:
        return self._objects


class FixedCaches:
    """Caches with the given objects, by kind."""

    def __init__(self, *objects: Any) -> None:
        self._objects = objects

    def of(self, kind: type[Any]) -> FixedCache:
        if isinstance(kind, KindInfo):
            return FixedCache([o for o in self._objects if isinstance(o, Unstructured) and o.kind == kind.kind])
        return FixedCache([o for o in self._objects if isinstance(o, kind)])


def shown(*objects: Any, leading: bool = True) -> CollectorRegistry:
    registry = CollectorRegistry()
    ObjectMetrics(cast(Caches, FixedCaches(*objects)), lambda: leading).register(registry)
    return registry


def test_the_leader_shows_nodes_pods_and_deployments_as_kube_state_metrics_does() -> None:
    lost = node("n1", ready=False)
    lost.spec.unschedulable = True
    lost.spec.taints.add(key="k", value="v", effect="NoSchedule")
    wanted = deployment(4)
    wanted.status.availableReplicas = 3
    value = shown(lost, pod("a", phase="Pending", ready=False), wanted).get_sample_value
    ready = {"node": "n1", "condition": "Ready"}
    assert value("kube_node_status_condition", {**ready, "status": "unknown"}) == 1
    assert value("kube_node_status_condition", {**ready, "status": "true"}) == 0
    assert value("kube_node_spec_unschedulable", {"node": "n1"}) == 1
    assert value("kube_node_spec_taint", {"node": "n1", "key": "k", "value": "v", "effect": "NoSchedule"}) == 1
    names = {"namespace": "default", "pod": "a", "uid": "uid-a"}
    phases = ("Pending", "Running", "Succeeded", "Failed", "Unknown")
    assert [value("kube_pod_status_phase", {**names, "phase": one}) for one in phases] == [1, 0, 0, 0, 0]
    conditions = ("true", "false", "unknown")
    assert [value("kube_pod_status_ready", {**names, "condition": one}) for one in conditions] == [0, 1, 0]
    assert value("kube_deployment_spec_replicas", {"namespace": "default", "deployment": "web"}) == 4
    assert value("kube_deployment_status_replicas_available", {"namespace": "default", "deployment": "web"}) == 3
    assert value("leader_election_master_status", {"name": "quarterdeck"}) == 1


def test_workloads_are_shown_by_their_status() -> None:
    job = Unstructured(kind="Job")
    job.metadata.namespace, job.metadata.name = "default", "sum"
    job.status.text = b'{"succeeded": 2, "failed": "many"}'
    value = shown(job).get_sample_value
    names = {"namespace": "default", "job_name": "sum"}
    assert [value(f"kube_job_status_{what}", names) for what in ("active", "succeeded", "failed")] == [0, 2, 0]


def test_a_follower_shows_only_how_many_objects_there_are() -> None:
    value = shown(node("n1"), pod("a"), pod("b"), leading=False).get_sample_value
    assert value("kube_node_spec_unschedulable", {"node": "n1"}) is None
    assert value("apiserver_resource_objects", {"group": "", "resource": "pods"}) == 2
    assert value("apiserver_resource_objects", {"group": "apps", "resource": "deployments"}) == 0
    assert value("leader_election_master_status", {"name": "quarterdeck"}) == 0


def test_pods_beyond_the_limit_are_left_out_and_counted() -> None:
    registry = shown(*(pod(f"p{i}") for i in range(PODS_MAX + 7)))
    assert registry.get_sample_value("quarterdeck_kube_pod_series_omitted_pods") == 7
    phases = next(m for m in registry.collect() if m.name == "kube_pod_status_phase")
    assert sum(one.value for one in phases.samples) == PODS_MAX


def test_only_the_active_manager_shows_autoscalers_and_only_their_known_conditions() -> None:
    autoscaler = Unstructured(kind="HorizontalPodAutoscaler")
    autoscaler.metadata.namespace, autoscaler.metadata.name = "default", "web"
    autoscaler.fields.text = b'{"spec": {"minReplicas": 0, "maxReplicas": 9}}'
    autoscaler.status.text = (
        b'{"currentReplicas": 2, "desiredReplicas": 4,'
        b' "conditions": [{"type": "ScalingLimited", "status": "False"}, {"type": "Invented", "status": "True"}]}'
    )

    def series(registry: CollectorRegistry) -> dict[str, float]:
        prefix = "kube_horizontalpodautoscaler_"
        samples = [one for metric in registry.collect() for one in metric.samples if one.name.startswith(prefix)]
        return {" ".join((one.name.removeprefix(prefix), *one.labels.values())): one.value for one in samples}

    assert series(shown(autoscaler)) == {
        "status_current_replicas default web": 2,
        "status_desired_replicas default web": 4,
        "spec_min_replicas default web": 0,
        "spec_max_replicas default web": 9,
        "status_condition default web ScalingLimited true": 0,
        "status_condition default web ScalingLimited false": 1,
        "status_condition default web ScalingLimited unknown": 0,
    }
    assert series(shown(autoscaler, leading=False)) == series(shown()) == {}
