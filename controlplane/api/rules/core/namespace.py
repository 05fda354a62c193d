"""Rules for Namespaces."""

from __future__ import annotations

from typing import Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key
from controlplane.pb.k8s.core_v1_pb2 import Namespace

__all__ = [
    "carry_over_finalizers",
    "check_finalizer",
    "default_namespace",
    "prepare_namespace_status",
    "prepare_new_namespace",
    "validate_namespace_status",
    "validate_new_namespace",
]

#: A namespace has this finalizer until its controller has deleted the namespace's content.
_FINALIZER: Final = "kubernetes"


def default_namespace(namespace: Namespace) -> None:
    """Add the label by which selectors can match the name."""
    if namespace.metadata.name:
        namespace.metadata.labels["kubernetes.io/metadata.name"] = namespace.metadata.name


def prepare_new_namespace(namespace: Namespace) -> None:
    namespace.status.phase = "Active"
    if _FINALIZER not in namespace.spec.finalizers:
        namespace.spec.finalizers.append(_FINALIZER)


def carry_over_finalizers(new: Namespace, old: Namespace) -> None:
    """Keep the finalizers of the spec, which only the subresource ``finalize`` changes."""
    if new.spec.finalizers != old.spec.finalizers:
        new.spec.finalizers[:] = old.spec.finalizers


def prepare_namespace_status(new: Namespace, _old: Namespace) -> None:
    default_namespace(new)
    new.status.phase = new.status.phase or "Active"


def validate_new_namespace(namespace: Namespace, faults: FieldErrors) -> None:
    for finalizer in namespace.spec.finalizers:
        faults.check("spec.finalizers", finalizer, check_finalizer(finalizer))


def check_finalizer(name: str) -> str | None:
    """Check a finalizer in the spec of a Namespace."""
    if "/" not in name and name not in (_FINALIZER, "orphan", "foregroundDeletion"):
        return "name is neither a standard finalizer name nor is it fully qualified"
    return check_label_key(name)


def validate_namespace_status(namespace: Namespace, faults: FieldErrors) -> None:
    is_deleted, phase = namespace.metadata.HasField("deletionTimestamp"), namespace.status.phase
    if phase != (wanted := "Terminating" if is_deleted else "Active"):
        why = f"may only be '{wanted}' if `deletionTimestamp` is {'not empty' if is_deleted else 'empty'}"
        faults.invalid("status.Phase", phase, why)  # Kubernetes names the field of its Go type
