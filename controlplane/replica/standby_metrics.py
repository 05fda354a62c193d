"""Metrics of a replica whose manager is not appointed, with the same names as the metrics of the appointed manager."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from controlplane.api.registry import kind_of_resource

__all__ = ["standby_metrics"]

_COUNTED: Final = tuple(
    map(kind_of_resource, ("nodes", "pods", "replicasets", "deployments", "services", "endpointslices"))
)


def standby_metrics(counts: Mapping[str, int]) -> bytes:
    """Return metrics in Prometheus' text format: the number of stored objects, from the counts by resource, and the
    fact that no controllers run here."""
    registry = CollectorRegistry()
    master = Gauge(
        "leader_election_master_status", "1 if this replica runs the controllers.", ["name"], registry=registry
    )
    master.labels("quarterdeck").set(0)
    objects = Gauge(
        "apiserver_resource_objects", "Number of stored objects, by kind.", ["group", "resource"], registry=registry
    )
    for kind in _COUNTED:
        if kind.qualified in counts:
            objects.labels(kind.group, kind.resource).set(counts[kind.qualified])
    return generate_latest(registry)
