"""Helpers that ``test_plan`` shares with other test files."""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network

from controlplane.network.plan import ADDRESS_ANNOTATION, Uplink
from controlplane.pb.k8s.core_v1_pb2 import Node

CLUSTER = IPv4Network("240.42.0.0/16")
UPLINK = Uplink("eth0", IPv4Interface("10.0.1.1/24"), 1500)


def node(number: int, address: str, *, pods: str = "") -> Node:
    """Return a Ready node. An address without a subnet belongs to an agent of an earlier release."""
    made = Node(metadata={"name": f"m{number}"}, spec={"podCIDR": pods or f"240.42.{number}.0/24"})
    made.status.addresses.add(type="InternalIP", address=address.partition("/")[0])
    made.status.conditions.add(type="Ready", status="True")
    if "/" in address:
        made.metadata.annotations[ADDRESS_ANNOTATION] = address
    return made
