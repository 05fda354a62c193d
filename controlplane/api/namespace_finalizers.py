"""The subresource ``namespaces/finalize``: the only way to change the finalizers in the spec of a Namespace."""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind, invalid
from controlplane.api.rules.core.namespace import check_finalizer, default_namespace
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.validation import forgive_stored, validate_new_finalizers
from controlplane.pb.k8s.core_v1_pb2 import Namespace

__all__ = ["FINALIZE", "with_finalizers"]

#: The name of the subresource.
FINALIZE: Final = "finalize"


def with_finalizers(kind: Kind, wanted: Namespace, old: Namespace) -> Namespace:
    """Compute the next state of ``old``. The spec and the client's part of the metadata are taken from ``wanted``.

    Raises:
        InvalidError: a finalizer or the metadata is invalid.
    """
    new = Namespace()
    new.CopyFrom(old)
    new.spec.CopyFrom(wanted.spec)
    for name in ("labels", "annotations", "finalizers", "ownerReferences"):
        new.metadata.ClearField(name)
        getattr(new.metadata, name).MergeFrom(getattr(wanted.metadata, name))
    default_namespace(new)
    faults = FieldErrors()
    _validate(kind, new, faults)
    forgive_stored(faults, lambda before: _validate(kind, old, before))
    validate_new_finalizers(new.metadata, old.metadata, faults)
    if faults.causes:
        raise invalid(kind, old.metadata.name, faults)
    return new


def _validate(kind: Kind, namespace: Namespace, faults: FieldErrors) -> None:
    kind.validate_metadata(namespace, faults)
    for index, name in enumerate(namespace.spec.finalizers):
        faults.check(f"spec.finalizers[{index}]", name, check_finalizer(name))
