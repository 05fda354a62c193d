"""Refuses administrative access to devices in namespaces whose labels do not allow it.

A claim with such access gets a device although other pods use it. Kubernetes checks this as a part of its validation,
so the answer is Invalid, and the step cannot be switched off.
"""

from __future__ import annotations

from typing import Final

from controlplane.api.admission.step import Write
from controlplane.api.kind import invalid
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored.objects import ObjectStore
from controlplane.kube.field_errors import FieldErrors

__all__ = ["WRITES", "check_admin_access"]

#: The writes that the step checks.
WRITES: Final = (
    "CREATE resourceclaims.resource.k8s.io",
    "CREATE resourceclaimtemplates.resource.k8s.io",
    "UPDATE resourceclaims.resource.k8s.io/status",
)
_LABEL: Final = "resource.kubernetes.io/admin-access"
_NAMESPACES: Final = kind_of_resource("namespaces")


async def check_admin_access(store: ObjectStore, write: Write) -> None:
    """Raise InvalidError if a new request or a new allocation has administrative access without permission."""
    new, meta = write.new, write.new.metadata
    if write.old is None:
        spec = new.spec if write.kind.kind == "ResourceClaim" else new.spec.spec
        path, items = "spec.devices.requests", [one.exactly for one in spec.devices.requests]
    elif not write.old.status.HasField("allocation"):
        path, items = "status.allocation.devices.results", new.status.allocation.devices.results
    else:
        return
    index = next((index for index, one in enumerate(items) if one.adminAccess), None)
    if index is None:
        return
    namespace = await store.require(_NAMESPACES, "", meta.namespace)
    if namespace.message().metadata.labels.get(_LABEL) != "true":
        faults = FieldErrors()
        why = f"admin access to devices requires the `{_LABEL}: true` label on the containing namespace"
        faults.forbidden(f"{path}[{index}].adminAccess", why)
        raise invalid(write.kind, meta.name, faults)
