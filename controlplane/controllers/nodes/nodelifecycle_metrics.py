"""Metrics of the node lifecycle controller. Where kube-controller-manager has the same metric, the names are equal."""

from __future__ import annotations

from typing import Final

from prometheus_client import Counter, Gauge

__all__ = ["BRAKE", "EVICTIONS", "EVICTIONS_BY_REASON", "NODES", "NODES_DOWN", "NODE_DELETED", "ZONE_HEALTH"]

EVICTIONS = Counter("node_collector_evictions_total", "Pods deleted because their node died.", ["zone"])
EVICTIONS_BY_REASON = Counter(
    "quarterdeck_node_evictions_total",
    "Pods deleted because their node died, by reason: silent, session_broke, replica_gone, not_returned, never_heard, "
    "goodbye, drained, or node_deleted if the Node object no longer exists.",
    ["reason"],
)
#: The reason for pods whose Node object no longer exists.
NODE_DELETED: Final = "node_deleted"
NODES = Gauge("node_collector_zone_size", "Nodes registered in the zone.", ["zone"])
NODES_DOWN = Gauge("node_collector_unhealthy_nodes_in_zone", "Nodes of the zone that are not Ready.", ["zone"])
ZONE_HEALTH = Gauge("node_collector_zone_health", "Percentage of the zone's nodes that are Ready.", ["zone"])
BRAKE = Gauge(
    "quarterdeck_node_eviction_brake", "1 while no pods are evicted because too many nodes appear dead at once."
)
