"""Which Ingresses and nodes belong to the built-in Ingress controller. This module does no I/O.

Replicas, managers and agents must agree on these rules. The functions accept objects of any shape, because an object
may have been written to the store without validation.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from controlplane.kube.encoding.messages import as_message
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressClass
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "CONTROLLER",
    "DEFAULT_CLASS",
    "EXCLUDED_LABEL",
    "HTTPS_PORT",
    "HTTP_PORT",
    "INGRESSES",
    "INGRESS_CLASSES",
    "MOVABLE_ANNOTATION",
    "NODES_ANNOTATION",
    "OLD_CLASS",
    "PROXY_ANNOTATION",
    "addresses_of",
    "as_ingress",
    "built_in_classes",
    "class_of",
    "serves_ingresses",
    "tls_secrets_of",
]


#: The ``spec.controller`` of the IngressClasses that the nodes serve.
CONTROLLER: Final = "quarterdeck.dev/ingress"
#: Annotation that marks an IngressClass as the default.
DEFAULT_CLASS: Final = "ingressclass.kubernetes.io/is-default-class"
#: Annotation that specified the class of an Ingress before IngressClasses existed.
OLD_CLASS: Final = "kubernetes.io/ingress.class"
#: Label of the nodes that get no traffic from outside the cluster.
EXCLUDED_LABEL: Final = "node.kubernetes.io/exclude-from-external-load-balancers"
#: Annotation of a Node: whether its agent serves Services and Ingresses, ``true`` or ``false``. Kubelets and agents of
#: earlier releases do not set it.
PROXY_ANNOTATION: Final = "quarterdeck.dev/proxy"
#: Annotations that the manager writes into the built-in IngressClasses, because the status of an Ingress has only the
#: published addresses: the addresses of all nodes that serve Ingresses, separated by commas, and their movable address.
NODES_ANNOTATION: Final = "quarterdeck.dev/node-addresses"
MOVABLE_ANNOTATION: Final = "quarterdeck.dev/movable-address"


def built_in_classes(classes: Iterable[Unstructured]) -> frozenset[str]:
    """Return the names of the IngressClasses that the nodes serve. If one of them is a default, the result also
    contains the empty name, which is the class of Ingresses without a class."""
    ours = [one.metadata for one in classes if at(fields_of(one), "spec", "controller") == CONTROLLER]
    has_default = any(meta.annotations.get(DEFAULT_CLASS) == "true" for meta in ours)
    return frozenset([meta.name for meta in ours] + [""] * has_default)


def class_of(ingress: Unstructured) -> str:
    """Return the name of an Ingress's class. Empty if it has none."""
    return str(at(fields_of(ingress), "spec", "ingressClassName") or ingress.metadata.annotations.get(OLD_CLASS, ""))


def addresses_of(ingress: Unstructured) -> list[str]:
    """Return the IP addresses in the status of an Ingress."""
    return _texts(at(fields_of(ingress), "status", "loadBalancer", "ingress"), "ip")


def tls_secrets_of(ingress: Unstructured) -> list[str]:
    """Return the names of the Secrets with the certificates of an Ingress."""
    return _texts(at(fields_of(ingress), "spec", "tls"), "secretName")


def serves_ingresses(node: Node) -> bool:
    """Return whether a node can and may serve Ingresses."""
    return node.metadata.annotations.get(PROXY_ANNOTATION) == "true" and EXCLUDED_LABEL not in node.metadata.labels


def _texts(entries: Any, name: str) -> list[str]:
    return [str(at(entry, name) or "") for entry in entries] if isinstance(entries, list) else []


#: The kinds to pass to clients and caches. Their objects are ``Unstructured``.
INGRESSES: Final[Any] = info_of(Ingress).as_type
INGRESS_CLASSES: Final[Any] = info_of(IngressClass).as_type
#: The ports of the nodes at which Ingresses are served.
HTTP_PORT: Final = 80
HTTPS_PORT: Final = 443


def as_ingress(obj: Unstructured) -> Ingress:
    """Convert an Ingress to its message. Raises ValueError if it is malformed or too large."""
    return as_message(obj, Ingress)
