"""NetworkPolicies for clients: their kind and their message."""

from __future__ import annotations

from typing import Any, Final

from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["NETWORK_POLICIES", "as_network_policy"]

#: The kind to pass to clients and caches. Its objects are ``Unstructured``.
NETWORK_POLICIES: Final[Any] = info_of(NetworkPolicy)


def as_network_policy(obj: Unstructured) -> NetworkPolicy:
    """Convert a NetworkPolicy to its message. Raises ValueError if it is malformed or too large."""
    return as_message(obj, NetworkPolicy)
