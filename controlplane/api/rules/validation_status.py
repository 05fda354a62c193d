"""Validate the parts of a status on which other components rely. This module does no I/O and reads no clock.

Node agents write these statuses. The scheduler calculates with the quantities of all nodes, and an EndpointSlice
contains the addresses of pods on many nodes. So one invalid value would affect the whole cluster.
"""

from __future__ import annotations

import ipaddress
from typing import Any

from controlplane.api.encoding.quantity import QuantityError, to_nano
from controlplane.api.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["validate_node_status", "validate_pod_status", "validate_replicas"]


def validate_node_status(node: Node, faults: FieldErrors) -> None:
    """Validate the quantities of a node's capacity."""
    for field, quantities in (("capacity", node.status.capacity), ("allocatable", node.status.allocatable)):
        for name in quantities:
            text = quantities[name].string
            try:
                problem = "must be greater than or equal to 0" if to_nano(text) < 0 else None
            except QuantityError as error:
                problem = str(error)
            faults.check(f"status.{field}[{name}]", text, problem)


def validate_pod_status(pod: Pod, faults: FieldErrors) -> None:
    """Validate the addresses of a pod."""
    status = pod.status
    listed = ((f"status.podIPs[{index}].ip", item.ip) for index, item in enumerate(status.podIPs))
    for path, address in (("status.podIP", status.podIP), *listed):
        try:
            if address:
                ipaddress.IPv4Address(address)
        except ValueError:
            faults.invalid(path, address, "must be a valid IPv4 address (e.g. 10.9.8.7)")


def validate_replicas(workload: Any, faults: FieldErrors) -> None:
    """Validate the pod counts in the status of a Deployment, ReplicaSet or StatefulSet."""
    status = workload.status
    counts = {field.name: value for field, value in status.ListFields() if field.name.endswith("eplicas")}
    for name, count in counts.items():
        faults.at_least(f"status.{name}", count, 0)
        if name not in _OTHER_PODS and count > status.replicas:
            faults.invalid(f"status.{name}", count, "cannot be greater than status.replicas")
    if status.availableReplicas > status.readyReplicas:
        faults.invalid("status.availableReplicas", status.availableReplicas, "cannot be greater than readyReplicas")


#: Pod counts that are not part of ``replicas``.
_OTHER_PODS = ("terminatingReplicas", "unavailableReplicas")
