"""Helpers that ``test_table`` shares with other test files."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice


def service(name: str = "web", ip: str = "127.96.0.1", port: int = 80, created_s: int = 1, **spec: object) -> Service:
    made = Service()
    made.metadata.name = name
    made.metadata.namespace = "default"
    made.metadata.creationTimestamp.seconds = created_s
    made.spec.clusterIP = ip
    made.spec.ports.add(name="http", port=port)
    for key, value in spec.items():
        setattr(made.spec, key, value)
    return made


def endpoint_slice(*endpoints: tuple[str, bool | None], owner: str = "web", port: int = 8080) -> EndpointSlice:
    made = EndpointSlice()
    made.metadata.namespace = "default"
    made.metadata.labels["kubernetes.io/service-name"] = owner
    made.ports.add(name="http", port=port, protocol="TCP")
    for ip, ready in endpoints:
        endpoint = made.endpoints.add(addresses=[ip])
        if ready is not None:
            endpoint.conditions.ready = ready
    return made


def placed(*endpoints: tuple[str, str], **conditions: bool) -> EndpointSlice:
    """Endpoints as (ip, node), all with the same conditions."""
    made = endpoint_slice(*((ip, None) for ip, _ in endpoints))
    for endpoint, (_, node) in zip(made.endpoints, endpoints, strict=True):
        endpoint.nodeName = node
        for name, value in conditions.items():
            setattr(endpoint.conditions, name, value)
    return made
