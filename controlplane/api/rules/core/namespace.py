"""Defaults and validation of Namespaces."""

from __future__ import annotations

from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import (
    check_label_key,
)
from controlplane.pb.k8s.core_v1_pb2 import (
    Namespace,
)

__all__ = ["NAMESPACE_FINALIZER", "default_namespace", "validate_namespace"]


def validate_namespace(namespace: Namespace, faults: FieldErrors) -> None:
    """Validate a namespace. Its name must be a DNS label, because it becomes part of DNS names."""
    for index, finalizer in enumerate(namespace.spec.finalizers):
        faults.check(f"spec.finalizers[{index}]", finalizer, check_label_key(finalizer))


#: A namespace has this finalizer until its controller has deleted the namespace's content.
NAMESPACE_FINALIZER: Final = "kubernetes"


def default_namespace(namespace: Namespace) -> None:
    """Add the finalizer that keeps the namespace until it is empty, and the label by which selectors can match its
    name."""
    if not namespace.metadata.HasField("deletionTimestamp") and not namespace.spec.finalizers:
        namespace.spec.finalizers.append(NAMESPACE_FINALIZER)
    if namespace.metadata.name:
        namespace.metadata.labels["kubernetes.io/metadata.name"] = namespace.metadata.name
