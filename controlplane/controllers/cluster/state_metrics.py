"""Export the state of objects as metrics, with the names of kube-state-metrics and kube-apiserver.

The metrics are read from the existing caches at each scrape. Only the leader exports the ``kube_*`` series, because
dashboards would otherwise add up the values of all replicas. Series for pods are limited to :data:`PODS_MAX` pods,
because a scrape blocks the event loop. Another metric counts the omitted pods.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.core import GaugeMetricFamily, Metric, Sample

from controlplane.client.caches import Caches
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, ReplicaSet, StatefulSet
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["PODS_MAX", "ObjectMetrics"]

PODS_MAX: Final = 1_000
#: Maximum number of objects of each other kind.
_WORKLOADS_MAX: Final = 1_000
#: A larger status or spec is not parsed. Only a user can write one, and parsing it would delay the scrape.
_STATUS_BYTES_MAX: Final = 10_000
_COUNTED: Final[tuple[type[Any], ...]] = (Node, Pod, ReplicaSet, Deployment, Service, EndpointSlice)
_STATUSES: Final = ("true", "false", "unknown")
_POD: Final = ("namespace", "pod", "uid")
_PHASES: Final = ("Pending", "Running", "Succeeded", "Failed", "Unknown")
_AUTOSCALER: Final = ("namespace", "horizontalpodautoscaler")
#: Users can write other conditions, which must not become labels.
_AUTOSCALER_CONDITIONS: Final = ("AbleToScale", "ScalingActive", "ScalingLimited")

#: Kind → the label for the object's name, and its series as status field → (metric name, description).
_WORKLOADS: Final[dict[type[Any], tuple[str, dict[str, tuple[str, str]]]]] = {
    StatefulSet: (
        "statefulset",
        {
            "replicas": ("kube_statefulset_status_replicas", "Pods of a StatefulSet."),
            "availableReplicas": (
                "kube_statefulset_status_replicas_available", "Pods of a StatefulSet that are available.",
            ),
        },
    ),
    DaemonSet: (
        "daemonset",
        {
            "desiredNumberScheduled": (
                "kube_daemonset_status_desired_number_scheduled", "Nodes that should run a pod of the DaemonSet.",
            ),
            "numberAvailable": (
                "kube_daemonset_status_number_available", "Nodes that run an available pod of the DaemonSet.",
            ),
        },
    ),
    Job: (
        "job_name",
        {
            "active": ("kube_job_status_active", "Pending and running pods of a Job."),
            "succeeded": ("kube_job_status_succeeded", "Pods of a Job that succeeded."),
            "failed": ("kube_job_status_failed", "Pods of a Job that failed."),
        },
    ),
}  # fmt: skip


class ObjectMetrics:
    """A Prometheus collector for the state of objects.

    Args:
        caches: the caches to read from.
        leading: whether this replica leads.
    """

    def __init__(self, caches: Caches, leading: Callable[[], bool]) -> None:
        self._counted = {kind: caches.of(kind) for kind in _COUNTED}
        self._nodes = caches.of(Node)
        self._pods = caches.of(Pod)
        self._deployments = caches.of(Deployment)
        self._workloads = {kind: caches.of(info_of(kind).as_type) for kind in _WORKLOADS}
        self._autoscalers = caches.of(info_of(HorizontalPodAutoscaler).as_type)
        self._leading = leading

    def register(self, registry: CollectorRegistry = REGISTRY) -> None:
        """Add this collector to a registry. ``registry.unregister(self)`` removes it."""
        registry.register(self)

    def describe(self) -> list[Metric]:
        """Keep the registry from collecting when a manager takes over, which would read all pods in one step."""
        return []

    def collect(self) -> Iterator[Metric]:
        """Return all metrics. The registry calls this at each scrape."""
        leading = self._leading()
        master = GaugeMetricFamily(
            "leader_election_master_status", "1 if this replica runs the controllers.", labels=["name"]
        )
        master.add_metric(["quarterdeck"], float(leading))
        yield master
        objects = GaugeMetricFamily(
            "apiserver_resource_objects", "Number of stored objects, by kind.", labels=["group", "resource"]
        )
        for kind, cache in self._counted.items():
            info = info_of(kind)
            group = info.api_version.rpartition("/")[0]
            objects.add_metric([group, info.resource], float(len(cache.list())))
        yield objects
        if leading:
            yield from _of_nodes(self._nodes.list())
            yield from _of_pods(self._pods.list())
            yield from _of_deployments(self._deployments.list())
            for kind, workloads in self._workloads.items():
                yield from _of_workloads(*_WORKLOADS[kind], workloads.list())
            yield from _of_autoscalers(self._autoscalers.list())


def _of_nodes(nodes: Sequence[Node]) -> Iterator[Metric]:
    conditions = GaugeMetricFamily(
        "kube_node_status_condition",
        "1 for the current status of each condition of a node.",
        labels=["node", "condition", "status"],
    )
    cordoned = GaugeMetricFamily("kube_node_spec_unschedulable", "1 if a node is unschedulable.", labels=["node"])
    taints = GaugeMetricFamily(
        "kube_node_spec_taint", "1 for each taint of a node.", labels=["node", "key", "value", "effect"]
    )
    conditions.samples = _node_conditions(conditions.name, nodes)  # type: ignore[assignment]
    for node in nodes:
        name = node.metadata.name
        cordoned.add_metric([name], float(node.spec.unschedulable))
        for taint in node.spec.taints:
            taints.add_metric([name, taint.key, taint.value, taint.effect], 1.0)
    yield from (conditions, cordoned, taints)


def _node_conditions(series: str, nodes: Sequence[Node]) -> Iterator[Sample]:
    """Generate the samples lazily, because there are more than a dozen for each node."""
    for node in nodes:
        for condition in node.status.conditions:
            for status in _STATUSES:
                labels = {"node": node.metadata.name, "condition": condition.type, "status": status}
                yield Sample(series, labels, float(condition.status.lower() == status))


def _of_pods(pods: Sequence[Pod]) -> Iterator[Metric]:
    phases = GaugeMetricFamily(
        "kube_pod_status_phase", "1 for the current phase of a pod, and 0 for the others.", labels=[*_POD, "phase"]
    )
    readiness = GaugeMetricFamily(
        "kube_pod_status_ready",
        "1 for the current status of a pod's Ready condition, and 0 for the others.",
        labels=[*_POD, "condition"],
    )
    shown = pods[:PODS_MAX]
    phases.samples = _pod_states(phases.name, shown, "phase", _PHASES, _phase_of)  # type: ignore[assignment]
    readiness.samples = _pod_states(readiness.name, shown, "condition", _STATUSES, _readiness_of)  # type: ignore[assignment]
    yield from (phases, readiness)
    yield GaugeMetricFamily(
        "quarterdeck_kube_pod_series_omitted_pods",
        "Pods without kube_pod_* series, because there are more pods than the limit.",
        value=float(max(0, len(pods) - PODS_MAX)),
    )


def _pod_states(
    series: str, pods: Sequence[Pod], label: str, states: Sequence[str], state_of: Callable[[Pod], str]
) -> Iterator[Sample]:
    """Generate a sample for each possible state of each pod, lazily. Alerts compare them with 0."""
    for pod in pods:
        names = {"namespace": pod.metadata.namespace, "pod": pod.metadata.name, "uid": pod.metadata.uid}
        current = state_of(pod)
        for state in states:
            yield Sample(series, {**names, label: state}, float(state == current))


def _phase_of(pod: Pod) -> str:
    return pod.status.phase or "Pending"


def _readiness_of(pod: Pod) -> str:
    return next((one.status.lower() for one in pod.status.conditions if one.type == "Ready"), "false")


def _of_deployments(deployments: Sequence[Deployment]) -> Iterator[Metric]:
    labels = ["namespace", "deployment"]
    wanted = GaugeMetricFamily("kube_deployment_spec_replicas", "Desired pods of a Deployment.", labels=labels)
    available = GaugeMetricFamily(
        "kube_deployment_status_replicas_available", "Pods of a Deployment that are available.", labels=labels
    )
    updated = GaugeMetricFamily(
        "kube_deployment_status_replicas_updated",
        "Pods of a Deployment that match its current template.",
        labels=labels,
    )
    for deployment in deployments:
        names = [deployment.metadata.namespace, deployment.metadata.name]
        wanted.add_metric(names, float(deployment.spec.replicas))
        available.add_metric(names, float(deployment.status.availableReplicas))
        updated.add_metric(names, float(deployment.status.updatedReplicas))
    yield from (wanted, available, updated)


def _of_workloads(
    label: str, series: Mapping[str, tuple[str, str]], objects: Sequence[Unstructured]
) -> Iterator[Metric]:
    families = {
        field: GaugeMetricFamily(name, meaning, labels=["namespace", label])
        for field, (name, meaning) in series.items()
    }
    for obj in objects[:_WORKLOADS_MAX]:
        status = _parsed(obj.status.text)
        for field, family in families.items():
            value = status.get(field)
            family.add_metric([obj.metadata.namespace, obj.metadata.name], value if isinstance(value, int) else 0)
    yield from families.values()


def _of_autoscalers(autoscalers: Sequence[Unstructured]) -> Iterator[Metric]:
    current = GaugeMetricFamily(
        "kube_horizontalpodautoscaler_status_current_replicas", "Pods that an autoscaler saw last.", labels=_AUTOSCALER
    )
    desired = GaugeMetricFamily(
        "kube_horizontalpodautoscaler_status_desired_replicas", "Pods that an autoscaler wants.", labels=_AUTOSCALER
    )
    minimum = GaugeMetricFamily(
        "kube_horizontalpodautoscaler_spec_min_replicas", "Lower limit of an autoscaler.", labels=_AUTOSCALER
    )
    maximum = GaugeMetricFamily(
        "kube_horizontalpodautoscaler_spec_max_replicas", "Upper limit of an autoscaler.", labels=_AUTOSCALER
    )
    conditions = GaugeMetricFamily(
        "kube_horizontalpodautoscaler_status_condition",
        "1 for the current status of each condition of an autoscaler.",
        labels=[*_AUTOSCALER, "condition", "status"],
    )
    for obj in autoscalers[:_WORKLOADS_MAX]:
        names = [obj.metadata.namespace, obj.metadata.name]
        spec, status = _parsed(obj.fields.text).get("spec", {}), _parsed(obj.status.text)
        for family, value in (
            (current, status.get("currentReplicas", 0)),
            (desired, status.get("desiredReplicas", 0)),
            (minimum, spec.get("minReplicas")),
            (maximum, spec.get("maxReplicas")),
        ):
            if isinstance(value, int):
                family.add_metric(names, value)
        found = {one.get("type"): str(one.get("status")).lower() for one in status.get("conditions") or ()}
        for condition in filter(found.__contains__, _AUTOSCALER_CONDITIONS):
            for one in _STATUSES:
                conditions.add_metric([*names, condition, one], float(found[condition] == one))
    yield from (current, desired, minimum, maximum, conditions)


def _parsed(text: bytes) -> dict[str, Any]:
    parsed: dict[str, Any] = json.loads(text or b"{}") if len(text) <= _STATUS_BYTES_MAX else {}
    return parsed
