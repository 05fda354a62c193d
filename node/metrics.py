"""Metrics of the agent. They have the kubelet's names. ``node.stats`` has those of containers and claims.

The agent has no PLEG, because pidfds report the exit of a process immediately. ``kubelet_pleg_relist_*`` measure the
housekeeping pass that lists all containers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from typing import Final

from prometheus_client import REGISTRY, Counter, Gauge, Histogram
from prometheus_client.core import GaugeMetricFamily, UnknownMetricFamily

from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.exposition import families_text

__all__ = [
    "EVICTIONS",
    "NODE_NAME",
    "POD_START_SECONDS",
    "POD_START_SLI_SECONDS",
    "POD_WORKER_SECONDS",
    "PROBES",
    "RELIST_INTERVAL_SECONDS",
    "RELIST_SECONDS",
    "RUNNING_CONTAINERS",
    "RUNNING_PODS",
    "RUNTIME_ERRORS",
    "RUNTIME_OPERATIONS",
    "RUNTIME_SECONDS",
    "SESSION_CONNECTED",
    "SESSION_MOVES",
    "STORAGE_SECONDS",
    "certificate_metrics",
    "forget_pod",
]

_START_BUCKETS_S: Final = (0.05, 0.1, 0.2, 0.5, 1, 2, 3, 4, 5, 8, 10, 20, 30, 45, 60, 120, 300, 600)
_CALL_BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)

NODE_NAME = Gauge("kubelet_node_name", "The node's name. The count is always 1.", ["node"])
RUNNING_PODS = Gauge("kubelet_running_pods", "Number of pods that have a running container")
RUNNING_CONTAINERS = Gauge("kubelet_running_containers", "Number of containers by state", ["container_state"])
POD_START_SECONDS = Histogram(
    "kubelet_pod_start_duration_seconds",
    "Seconds from the agent seeing a pod for the first time to the pod running",
    buckets=_START_BUCKETS_S,
)
POD_START_SLI_SECONDS = Histogram(
    "kubelet_pod_start_sli_duration_seconds",
    "Seconds from the pod's creation to the pod running, without image pulls and init containers",
    buckets=_START_BUCKETS_S,
)
POD_WORKER_SECONDS = Histogram(
    "kubelet_pod_worker_duration_seconds",
    "Seconds one operation on a pod took: create, sync, terminate",
    ["operation_type"],
    buckets=_CALL_BUCKETS_S,
)
RELIST_SECONDS = Histogram(
    "kubelet_pleg_relist_duration_seconds", "Seconds of one pass over all containers", buckets=_CALL_BUCKETS_S
)
RELIST_INTERVAL_SECONDS = Histogram(
    "kubelet_pleg_relist_interval_seconds", "Seconds between two passes over all containers", buckets=_START_BUCKETS_S
)
RUNTIME_OPERATIONS = Counter("kubelet_runtime_operations_total", "Calls of the container runtime", ["operation_type"])
RUNTIME_ERRORS = Counter(
    "kubelet_runtime_operations_errors_total", "Calls of the container runtime that failed", ["operation_type"]
)
RUNTIME_SECONDS = Histogram(
    "kubelet_runtime_operations_duration_seconds",
    "Seconds of calls of the container runtime",
    ["operation_type"],
    buckets=_CALL_BUCKETS_S,
)
PROBES = Counter(
    "prober_probe_total",
    "Probes of containers by result",
    ["probe_type", "result", "container", "pod", "namespace", "pod_uid"],
)
SESSION_MOVES = Counter("quarterdeck_agent_session_ends_total", "Node sessions that were interrupted or closed")
SESSION_CONNECTED = Gauge("quarterdeck_node_session_connected", "1 while this node has a session with a replica")
STORAGE_SECONDS = Histogram(
    "storage_operation_duration_seconds",
    "Seconds to set up one volume before a container starts",
    ["volume_plugin", "operation_name", "status"],
    buckets=(0.01, 0.1, 0.5, 1, 5, 15, 60),
)
_CLIENT_TTL = GaugeMetricFamily(
    "kubelet_certificate_manager_client_ttl_seconds", "Seconds until the node's certificate expires"
)
_SERVER_TTL = GaugeMetricFamily(
    "kubelet_certificate_manager_server_ttl_seconds", "The same, because an agent has one certificate"
)


class _Evictions:
    """Counts evictions. A Counter would add ``_total`` to the kubelet's name."""

    def __init__(self) -> None:
        # Each series begins at zero, because rate() would miss the first eviction otherwise.
        of_node = ("memory.available", "nodefs.available", "nodefs.inodesFree", "pid.available")
        of_pods = ("emptydirfs.limit", "ephemeralcontainerfs.limit", "ephemeralpodfs.limit")
        self.by_signal = dict.fromkeys((*of_node, *of_pods), 0)

    def count(self, signal: str) -> None:
        self.by_signal[signal] = self.by_signal.get(signal, 0) + 1

    def collect(self) -> Iterator[UnknownMetricFamily]:
        metric = UnknownMetricFamily("kubelet_evictions", "Pods that the agent has evicted", labels=["eviction_signal"])
        for signal, count in self.by_signal.items():
            metric.add_metric([signal], count)
        yield metric


EVICTIONS = _Evictions()
REGISTRY.register(EVICTIONS)


def certificate_metrics(left_s: float) -> bytes:
    """Format the metrics of a certificate that expires in ``left_s`` seconds."""
    return families_text((metric, "", round(left_s)) for metric in (_CLIENT_TTL, _SERVER_TTL))


def forget_pod(pod: Pod) -> None:
    """Remove the series of a pod."""
    meta, names = pod.metadata, [one.name for one in (*pod.spec.initContainers, *pod.spec.containers)]
    for labels in product(("Startup", "Readiness", "Liveness"), ("successful", "failed", "unknown"), names):
        with suppress(KeyError):  # no probe has had this result
            PROBES.remove(*labels, meta.name, meta.namespace, meta.uid)
