"""How a Service of type LoadBalancer shows that the nodes serve its addresses, and which clients it admits."""

from __future__ import annotations

import re
from typing import Final

from controlplane.kube.ingress_annotations import show_names
from controlplane.pb.k8s.core_v1_pb2 import Service

__all__ = [
    "NODE_ADDRESSES",
    "ON_NODES",
    "SOURCE_RANGES",
    "is_on_nodes",
    "node_addresses_of",
    "source_ranges_of",
    "unenforced_annotations",
    "why_refused",
]

#: The type of the Service's condition. If it is true, its message lists the addresses that the manager has written,
#: separated by commas. If it is false, its message says why there are none.
ON_NODES: Final = "quarterdeck.dev/OnNodes"
#: The type of a further condition, if the status does not publish exactly the nodes that serve the Service. Its message
#: lists their addresses, separated by commas.
NODE_ADDRESSES: Final = "quarterdeck.dev/NodeAddresses"
#: Kubernetes' older form of ``spec.loadBalancerSourceRanges``.
SOURCE_RANGES: Final = "service.beta.kubernetes.io/load-balancer-source-ranges"

#: Parts of the keys with which other providers' load balancers are configured.
_OF_BALANCERS: Final = re.compile(
    r"load-?balanc|lb\b|^service\.|cloud|gke\.io|azure|aws|openstack|kube-vip|cilium|civo|haproxy\.org"
)
#: Parts of the names of annotations that keep clients out, or that ask the load balancer to end TLS.
_RESTRICTS: Final = re.compile(
    r"internal|intranet|private|disable-public|firewall|security-(group|rule|polic)|prefix-lists|\bacls?\b|\bwaf"
    r"|(white|black|allow|deny|block)-?list|(allow|deny)-rules|allowed-|(source|src)-ranges|cidrs"
    r"|(ssl|tls)-(cert|ports|secret)|certificate|cert-id|tls-container"
)
#: Names that have such a part but restrict nobody, or whose default restricts nobody.
_HARMLESS: Final = re.compile(r"(use|disable)-private|private-ipv4|manage-backend|management-mode|hostname|dns")
#: The values of annotations such as ``load-balancer-type`` and ``scheme`` that ask for a private address.
_PRIVATE: Final = frozenset({"internal", "intranet", "private", "inner"})
_OFF: Final = frozenset({"", "false", "none", "off"})


def source_ranges_of(service: Service) -> tuple[str, ...]:
    """Return the networks whose clients may use a load balancer; empty: all. As in Kubernetes, the field overrides the
    annotation."""
    if service.spec.loadBalancerSourceRanges:
        return tuple(service.spec.loadBalancerSourceRanges)
    listed = service.metadata.annotations.get(SOURCE_RANGES, "").strip()
    return tuple(listed.split(",")) if listed else ()


def unenforced_annotations(service: Service) -> list[str]:
    """Return the annotations of other providers that protect a load balancer. Nodes do not implement them."""
    annotations = service.metadata.annotations
    return sorted(key for key in annotations if key != SOURCE_RANGES and _restricts(key.lower(), annotations[key]))


def _restricts(key: str, value: str) -> bool:
    name, value = key.rpartition("/")[2], value.strip().lower()
    if not _OF_BALANCERS.search(key) or _HARMLESS.search(name):
        return False
    if name == "src-ranges-policy":  # Cilium can invert the source ranges
        return value == "deny"
    return value in _PRIVATE or (value not in _OFF and _RESTRICTS.search(name) is not None)


def why_refused(service: Service) -> str:
    """Return why nodes must not be the load balancer of a Service. Empty if they may."""
    if found := unenforced_annotations(service):
        return (
            f"nodes cannot enforce annotations that restrict access ({show_names(found)}): remove them, and list the "
            "allowed clients in spec.loadBalancerSourceRanges"
        )
    return ""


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
