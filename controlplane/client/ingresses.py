"""Ingresses and IngressClasses for clients: their kinds, and the rules of ``api.ingresses``."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api.ingresses import (
    EXCLUDED_LABEL,
    PROXY_ANNOTATION,
    addresses_of,
    built_in_classes,
    class_of,
    serves_ingresses,
)
from controlplane.api.workloads import as_message
from controlplane.client.kinds import info_of
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressClass
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "EXCLUDED_LABEL",
    "HTTPS_PORT",
    "HTTP_PORT",
    "INGRESSES",
    "INGRESS_CLASSES",
    "PROXY_ANNOTATION",
    "addresses_of",
    "as_ingress",
    "built_in_classes",
    "class_of",
    "serves_ingresses",
]

#: The kinds to pass to clients and caches. Their objects are ``Unstructured``.
INGRESSES: Final[Any] = info_of(Ingress).as_type
INGRESS_CLASSES: Final[Any] = info_of(IngressClass).as_type
#: The ports of the nodes at which Ingresses are served.
HTTP_PORT: Final = 80
HTTPS_PORT: Final = 443


def as_ingress(obj: Unstructured) -> Ingress:
    """Convert an Ingress to its message. Raises ValueError if it is malformed or too large."""
    return as_message(obj, Ingress)
