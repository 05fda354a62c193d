"""The Service ``kubernetes`` in the namespace ``default``. It provides one address for all replicas, and every agent
serves that address.

The leader maintains the Service (``controllers.network.api_service``). Pods get its address in their environment, and
kubectl shows it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["LABELS", "NAME", "NAMESPACE", "REPLICA_HOSTS", "api_address", "replica_hosts"]

NAMESPACE: Final = "default"
NAME: Final = "kubernetes"
#: The labels that Kubernetes sets. A Service of that name without these labels belongs to a user and is not changed.
LABELS: Final = {"component": "apiserver", "provider": "kubernetes"}
#: This annotation of the Service's first EndpointSlice lists the names and addresses of all replicas, separated by
#: commas. Unlike the endpoints, it includes the replicas that are down or still joining.
REPLICA_HOSTS: Final = "quarterdeck.dev/replica-hosts"


def replica_hosts(slices: Iterable[EndpointSlice]) -> set[str] | None:
    """The names and addresses of the machines that have a replica. Slices of other Services are ignored.

    Returns None if the Service's slices lack the annotation, like those that releases up to 0.5.0 stored.
    """
    found, annotated = set[str](), []
    for one in slices:
        if (one.metadata.namespace, one.metadata.labels.get("kubernetes.io/service-name")) == (NAMESPACE, NAME):
            found.update(address for endpoint in one.endpoints for address in endpoint.addresses)
            found.update(filter(None, one.metadata.annotations.get(REPLICA_HOSTS, "").split(",")))
            annotated.append(REPLICA_HOSTS in one.metadata.annotations)
    return found if any(annotated) or not annotated else None


def api_address(service: Service) -> tuple[str, int] | None:
    """The address and port of the API, or None if the Service belongs to a user and only has the same name."""
    if any(service.metadata.labels.get(key) != value for key, value in LABELS.items()) or not service.spec.ports:
        return None
    return service.spec.clusterIP, service.spec.ports[0].port
