"""The policies that admit the clients of a run."""

from __future__ import annotations

from chaos.app.policies import _companion
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy


def test_the_policy_for_clients_is_deleted_with_the_policy_of_the_application() -> None:
    """It stayed when an operator deleted that policy, and then isolated the pods from all but the clients."""
    companion = _companion(NetworkPolicy(metadata={"name": "db", "namespace": "shop", "uid": "1"}))
    assert companion is not None
    owner = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "name": "db", "uid": "1"}
    assert companion["metadata"]["ownerReferences"] == [owner]
