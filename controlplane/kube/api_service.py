"""The Service ``kubernetes`` in the namespace ``default``. It provides one address for all replicas, and every agent
serves that address.

The leader maintains the Service (``controllers.network.api_service``). Pods get its address in their environment, and
kubectl shows it.
"""

from __future__ import annotations

from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = ["LABELS", "NAME", "NAMESPACE", "api_address"]

NAMESPACE: Final = "default"
NAME: Final = "kubernetes"
#: The labels that Kubernetes sets. A Service of that name without these labels belongs to a user and is not changed.
LABELS: Final = {"component": "apiserver", "provider": "kubernetes"}


def api_address(service: Service) -> tuple[str, int] | None:
    """The address and port of the API, or None if the Service belongs to a user and only has the same name."""
    if any(service.metadata.labels.get(key) != value for key, value in LABELS.items()) or not service.spec.ports:
        return None
    return service.spec.clusterIP, service.spec.ports[0].port
