"""How a Service of type LoadBalancer shows that its addresses are those of nodes."""

from __future__ import annotations

from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = ["ON_NODES", "is_on_nodes"]

#: The type of the Service's condition. If it is true, its message lists the addresses that the manager has written,
#: separated by commas. If it is false, its message says why there are none.
ON_NODES: Final = "quarterdeck.dev/OnNodes"


def is_on_nodes(service: Service) -> bool:
    """Return whether a Service has the addresses of nodes. This is false once another controller has changed them."""
    status = service.status
    return any(
        one.type == ON_NODES
        and one.status == "True"
        and one.message.split(",") == [entry.ip for entry in status.loadBalancer.ingress]
        for one in status.conditions
    )
