"""Helpers that ``test_cluster_names`` shares with other test files."""

from __future__ import annotations

from collections.abc import Sequence

from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice


class Known:
    """Services of the namespace ``default``."""

    def __init__(self, *services: Service, slices: Sequence[EndpointSlice] = ()) -> None:
        self.services = {one.metadata.name: one for one in services}
        self.of_all = slices

    def get(self, name: str, namespace: str) -> Service | None:
        return self.services.get(name) if namespace == "default" else None

    def slices(self, name: str, namespace: str) -> Sequence[EndpointSlice]:
        return [one for one in self.of_all if one.metadata.labels["kubernetes.io/service-name"] == name]

    def has_namespace(self, namespace: str) -> bool:
        return namespace == "default"

    def with_address(self, ip: str) -> Sequence[Service]:
        return [one for one in self.services.values() if one.spec.clusterIP == ip]

    def slices_with(self, ip: str) -> Sequence[EndpointSlice]:
        return [one for one in self.of_all if any(ip in its.addresses for its in one.endpoints)]
