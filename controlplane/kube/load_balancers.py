"""How a Service of type LoadBalancer shows that the nodes serve its addresses."""

from __future__ import annotations

from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = ["NODE_ADDRESSES", "ON_NODES", "is_on_nodes", "node_addresses_of"]

#: The type of the Service's condition. If it is true, its message lists the addresses that the manager has written,
#: separated by commas. If it is false, its message says why there are none.
ON_NODES: Final = "quarterdeck.dev/OnNodes"
#: The type of a further condition, if the status does not publish exactly the nodes that serve the Service. Its message
#: lists their addresses, separated by commas.
NODE_ADDRESSES: Final = "quarterdeck.dev/NodeAddresses"


def is_on_nodes(service: Service) -> bool:
    """Return whether a Service has the addresses of nodes. This is false once another controller has changed them."""
    status = service.status
    return any(
        one.type == ON_NODES
        and one.status == "True"
        and one.message.split(",") == [entry.ip for entry in status.loadBalancer.ingress]
        for one in status.conditions
    )


def node_addresses_of(service: Service) -> list[str]:
    """Return the addresses at which nodes serve a Service for which :func:`is_on_nodes` holds. Its other published
    addresses are movable."""
    listed = next((one.message for one in service.status.conditions if one.type == NODE_ADDRESSES), None)
    return [entry.ip for entry in service.status.loadBalancer.ingress] if listed is None else listed.split(",")
