"""NetworkPolicies for clients: their kind, and the selector with which a node may read their peers."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api import registry
from controlplane.api.access.pod_peers import UNFINISHED
from controlplane.api.workloads import as_message
from controlplane.client.kinds import KindInfo
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["NETWORK_POLICIES", "UNFINISHED", "as_network_policy"]

#: The kind to pass to clients and caches. Its objects are ``Unstructured``.
NETWORK_POLICIES: Final[Any] = next(KindInfo.of(kind) for kind in registry.BUILT_IN if kind.kind == "NetworkPolicy")


def as_network_policy(obj: Unstructured) -> NetworkPolicy:
    """Convert a NetworkPolicy to its message. Raises ValueError if it is malformed or too large."""
    return as_message(obj, NetworkPolicy)
