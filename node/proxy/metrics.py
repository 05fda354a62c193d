"""Metrics of the proxy. They have the names of kube-proxy's metrics, where such metrics exist."""

from __future__ import annotations

from prometheus_client import Counter, Gauge, Histogram

__all__ = ["CONNECTIONS", "CONNECT_RETRIES", "FAILED", "FRONTENDS", "LOST", "SYNC_SECONDS"]

SYNC_SECONDS = Histogram(
    "kubeproxy_sync_proxy_rules_duration_seconds",
    "Time to reconcile the listeners and endpoints once.",
    buckets=(0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.25, 1.0),
)
FRONTENDS = Gauge("quarterdeck_proxy_frontends", "Number of Service addresses with a listener.", ["protocol"])
CONNECTIONS = Counter("quarterdeck_proxy_connections_total", "TCP connections and UDP sessions relayed.", ["protocol"])
CONNECT_RETRIES = Counter(
    "quarterdeck_proxy_connect_retries_total",
    "Endpoints that refused a connection, so that the next endpoint was tried.",
)
FAILED = Counter("quarterdeck_proxy_connections_failed_total", "Connections that no endpoint accepted.", ["reason"])
LOST = Counter(
    "quarterdeck_proxy_connections_lost_total",
    "Connections to silent machines that were sent to another endpoint, or reset.",
)
